"""``provider=os tag_key=K tag_value=V ...``: finds OpenStack servers by metadata."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from typing import Any

import msgspec

from pyconsul.agent.join_providers import Settings, rest

_DEFAULT_DOMAIN = {"name": "Default"}


class _Endpoint(msgspec.Struct):
    interface: str
    url: str
    region: str | None = None


class _Service(msgspec.Struct):
    type: str
    endpoints: list[_Endpoint]


class _Catalog(msgspec.Struct):
    catalog: list[_Service] | None = None


class _Login(msgspec.Struct):
    token: _Catalog


class _Address(msgspec.Struct):
    addr: str
    type: str = msgspec.field(name="OS-EXT-IPS:type", default="fixed")


class _Server(msgspec.Struct):
    id: str
    metadata: dict[str, str]
    addresses: dict[str, list[_Address]]


class _Page(msgspec.Struct):
    servers: list[_Server]


@rest.provider(
    "os",
    required="tag_key tag_value auth_url",
    optional="project_id project_name user_name password token region insecure "
    "domain_id domain_name user_domain_id user_domain_name project_domain_id "
    "project_domain_name",
    environment={
        "auth_url": "OS_AUTH_URL",
        "user_name": "OS_USERNAME",
        "password": "OS_PASSWORD",
        "token": "OS_AUTH_TOKEN",
        "region": "OS_REGION_NAME",
    },
    insecure="insecure",
)
async def find(api: rest.Api, settings: Settings) -> AsyncIterator[str]:
    """Yield the fixed addresses of the active servers that have the metadata."""
    token, compute = await _log_in(api, settings)
    query = {"status": "ACTIVE", "limit": str(rest.PAGE_SIZE)}

    async def read(_: int) -> list[_Server]:
        url, headers = (
            f"{rest.endpoint(settings, compute)}/servers/detail",
            {"X-Auth-Token": token},
        )
        servers = (await api.fetch(url, _Page, params=query, headers=headers)).servers
        query["marker"] = servers[-1].id if servers else ""
        return servers

    async for server in rest.paged(read):
        if server.metadata.get(settings["tag_key"]) == settings["tag_value"]:
            for network in server.addresses.values():
                for address in network:
                    if address.type == "fixed":
                        yield address.addr


def _setting(settings: Settings, *keys: str) -> dict[str, str]:
    """Return Keystone's reference for the first of some ``*_id`` and ``*_name`` keys.

    Any of them in the entry overrides all of their ``OS_*`` variables.
    """
    variables = {key: os.environ.get(f"OS_{key.upper()}", "") for key in keys}
    for source in (settings, variables):
        for key in keys:
            if value := source.get(key):
                return {key.rpartition("_")[2]: value}
    return {}


def _domain(settings: Settings, prefix: str) -> dict[str, str]:
    keys = "domain_id", "domain_name"
    return _setting(settings, *(prefix + key for key in keys), *keys)


def _project(api: rest.Api, settings: Settings) -> dict[str, Any]:
    keys = "project_id", "project_name", "tenant_id", "tenant_name"
    project: dict[str, Any] = _setting(settings, *keys)
    if not project:
        raise api.error("project_id or project_name is missing")
    if "name" in project:  # A name is unique only within its domain.
        domain = _domain(settings, "project_") or _domain(settings, "user_")
        project["domain"] = domain or _DEFAULT_DOMAIN
    return project


async def _log_in(api: rest.Api, settings: Settings) -> tuple[str, str]:
    """Return a token of Keystone's API version 3, and the URL of the compute API."""
    identity: dict[str, Any]
    if settings["token"]:
        identity = {"methods": ["token"], "token": {"id": settings["token"]}}
    elif settings["user_name"] and settings["password"]:
        user = {
            "name": settings["user_name"],
            "password": settings["password"],
            "domain": _domain(settings, "user_") or _DEFAULT_DOMAIN,
        }
        identity = {"methods": ["password"], "password": {"user": user}}
    else:
        raise api.error("set token, or user_name and password")
    url = settings["auth_url"].rstrip("/").removesuffix("/v3") + "/v3/auth/tokens"
    scope = {"project": _project(api, settings)}
    body = {"auth": {"identity": identity, "scope": scope}}
    login = await api.fetch(url, _Login, "POST", json=body)
    for service in login.token.catalog or ():
        for endpoint in service.endpoints if service.type == "compute" else ():
            is_here = settings["region"] in ("", endpoint.region)
            if is_here and endpoint.interface == "public":
                token = api.last_headers.get("X-Subject-Token", "")
                return token, endpoint.url.rstrip("/")
    raise api.error("the service catalog has no public compute API in the region")


validate = find.validate
