"""``provider=os tag_key=K tag_value=V ...``: finds OpenStack servers by metadata."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import msgspec

from pyconsul.agent.join_providers import Settings, rest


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
    required="tag_key tag_value auth_url project_id",
    optional="user_name password token domain_name region insecure",
    environment={
        "auth_url": "OS_AUTH_URL",
        "project_id": "OS_PROJECT_ID",
        "user_name": "OS_USERNAME",
        "password": "OS_PASSWORD",
        "token": "OS_AUTH_TOKEN",
        "domain_name": "OS_USER_DOMAIN_NAME",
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


async def _log_in(api: rest.Api, settings: Settings) -> tuple[str, str]:
    """Return a token of Keystone's API version 3, and the URL of the compute API."""
    identity: dict[str, Any]
    if settings["token"]:
        identity = {"methods": ["token"], "token": {"id": settings["token"]}}
    elif settings["user_name"] and settings["password"]:
        user = {
            "name": settings["user_name"],
            "password": settings["password"],
            "domain": {"name": settings["domain_name"] or "Default"},
        }
        identity = {"methods": ["password"], "password": {"user": user}}
    else:
        raise api.error("set token, or user_name and password")
    url = settings["auth_url"].rstrip("/").removesuffix("/v3") + "/v3/auth/tokens"
    scope = {"project": {"id": settings["project_id"]}}
    body = {"auth": {"identity": identity, "scope": scope}}
    login = await api.fetch(url, _Login, "POST", json=body)
    for service in login.token.catalog or ():
        for endpoint in service.endpoints if service.type == "compute" else ():
            is_here = settings["region"] in ("", endpoint.region)
            if is_here and endpoint.interface == "public":
                token = api.last_headers.get("X-Subject-Token", "")
                return token, endpoint.url.rstrip("/")
    raise api.error("the service catalog has no public compute API in the region")
