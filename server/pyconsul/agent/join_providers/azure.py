"""``provider=azure``: finds the private addresses of Azure network interfaces.

Interfaces are selected by their own tag (``tag_name`` and ``tag_value``), or by their
virtual machine scale set (``resource_group`` and ``vm_scale_set``).
"""

from __future__ import annotations

import os
from urllib.parse import quote

import msgspec

from pyconsul.agent.join_providers import (
    DiscoverError,
    Settings,
    read_timeout_s,
    reject_unknown_settings,
    rest,
)

ENDPOINT = "https://management.azure.com"
LOGIN_ENDPOINT = "https://login.microsoftonline.com"
METADATA = "http://169.254.169.254"
_VARIABLES = {
    "tenant_id": "TENANT_ID",
    "client_id": "CLIENT_ID",
    "secret_access_key": "CLIENT_SECRET",
    "subscription_id": "SUBSCRIPTION_ID",
}
"""The environment variable of each setting, without its prefix ARM_ or AZURE_."""


class _Address(msgspec.Struct, frozen=True):
    private: str | None = msgspec.field(name="privateIPAddress", default=None)


class _IpConfiguration(msgspec.Struct, frozen=True):
    properties: _Address = _Address()


class _Properties(msgspec.Struct, frozen=True, rename="camel"):
    ip_configurations: tuple[_IpConfiguration, ...] = ()


class _Interface(msgspec.Struct):
    tags: dict[str, str | None] | None = None
    properties: _Properties = _Properties()


class _Page(msgspec.Struct, rename="camel"):
    value: tuple[_Interface, ...]
    next_link: str | None = None


def validate(settings: Settings) -> None:
    """Raise ``DiscoverError`` if the settings are invalid."""
    reject_unknown_settings(
        "azure",
        settings,
        *("tag_name", "tag_value", "resource_group", "vm_scale_set", *_VARIABLES),
        *("metadata", "endpoint", "login_endpoint", "timeout", "msft_telemetry_opt_in"),
    )
    rest.metadata_url("azure", settings, METADATA)
    names = ("tag_name", "tag_value", "resource_group", "vm_scale_set")
    given = tuple(name for name in names if settings.get(name))
    if given not in (names[:2], names[2:]):
        raise DiscoverError(
            "discover-azure: set either tag_name and tag_value, or resource_group and "
            "vm_scale_set"
        )


async def find(settings: Settings) -> list[str]:
    """Return the addresses of the matching interfaces; raises ``DiscoverError``."""
    settings = _with_environment(settings)
    endpoint = (settings.get("endpoint") or ENDPOINT).rstrip("/")
    url, tag = endpoint + _list_path(settings), settings.get("tag_name")
    addresses: list[str] = []
    async with (
        rest.time_limit("azure", read_timeout_s("azure", settings, rest.TIMEOUT_S)),
        rest.connect("azure") as api,
    ):
        token = await _log_in(api, settings, endpoint)
        while url:
            if not url.startswith((f"{endpoint}/", f"{endpoint}:443/")):
                text = "the next page is on another host, which must not get the token"
                raise DiscoverError(f"discover-azure: {text}")
            page = await api.fetch(url, _Page, headers=rest.bearer(token.access_token))
            addresses += (
                ip_config.properties.private
                for interface in page.value
                if not tag or (interface.tags or {}).get(tag) == settings["tag_value"]
                for ip_config in interface.properties.ip_configurations
                if ip_config.properties.private
            )
            url = page.next_link
    return addresses


def _with_environment(settings: Settings) -> Settings:
    return {
        **settings,
        **{
            name: os.environ.get(f"ARM_{suffix}")
            or os.environ.get(f"AZURE_{suffix}", "")
            for name, suffix in _VARIABLES.items()
            if not settings.get(name)
        },
    }


def _list_path(settings: Settings) -> str:
    """Return the path and query of the request that lists the network interfaces."""
    if not settings["subscription_id"]:
        raise DiscoverError("discover-azure: subscription_id is missing")
    path = f"/subscriptions/{quote(settings['subscription_id'], safe='')}"
    if settings.get("tag_name"):
        path += "/providers/Microsoft.Network"
        return f"{path}/networkInterfaces?api-version=2023-09-01"
    group = quote(settings["resource_group"], safe="")
    scale_set = quote(settings["vm_scale_set"], safe="")
    return (
        f"{path}/resourceGroups/{group}/providers/Microsoft.Compute"
        f"/virtualMachineScaleSets/{scale_set}/networkInterfaces?api-version=2018-10-01"
    )


async def _log_in(api: rest.Api, settings: Settings, endpoint: str) -> rest.Token:
    metadata = rest.metadata_url("azure", settings, METADATA)
    if settings["secret_access_key"]:
        for name in ("tenant_id", "client_id"):
            if not settings[name]:
                raise DiscoverError(f"discover-azure: {name} is missing")
        login = (settings.get("login_endpoint") or LOGIN_ENDPOINT).rstrip("/")
        url = f"{login}/{quote(settings['tenant_id'], safe='')}/oauth2/v2.0/token"
        form = {
            "grant_type": "client_credentials",
            "client_id": settings["client_id"],
            "client_secret": settings["secret_access_key"],
            "scope": f"{endpoint}/.default",
        }
        return await api.fetch(url, rest.Token, "POST", data=form)
    if not metadata:
        raise DiscoverError(
            "discover-azure: no credentials: set tenant_id, client_id and "
            "secret_access_key, or set metadata=true to use a managed identity"
        )
    query = {"api-version": "2018-02-01", "resource": f"{endpoint}/"}
    if settings["client_id"]:
        query["client_id"] = settings["client_id"]
    async with rest.connect("azure", proxies=False) as local:
        return await local.fetch(
            f"{metadata}/metadata/identity/oauth2/token",
            rest.Token,
            params=query,
            headers={"Metadata": "true"},
        )
