"""``provider=scaleway region=Z tag_name=T token=K``: finds instances by tag."""

from __future__ import annotations

from collections.abc import AsyncIterator
from urllib.parse import quote

import msgspec

from pyconsul.agent.join_providers import Settings, rest

ENDPOINT = "https://api.scaleway.com"
_OLD_ZONES = {"par1": "fr-par-1", "ams1": "nl-ams-1"}


class _Server(msgspec.Struct):
    private_ip: str | None = None
    tags: list[str] | None = None


class _Page(msgspec.Struct):
    servers: list[_Server]


@rest.provider(
    "scaleway",
    required="region tag_name token",
    optional="organization",
    environment={"token": "SCW_SECRET_KEY"},
)
async def find(api: rest.Api, settings: Settings) -> AsyncIterator[str]:
    """Yield the private addresses of the instances that have the tag."""
    zone = quote(_OLD_ZONES.get(settings["region"], settings["region"]), safe="")
    url = f"{rest.endpoint(settings, ENDPOINT)}/instance/v1/zones/{zone}/servers"
    owner = (
        {"organization": settings["organization"]} if settings["organization"] else {}
    )

    async def read(number: int) -> list[_Server]:
        query = {"page": number, "per_page": rest.PAGE_SIZE, **owner}
        headers = {"X-Auth-Token": settings["token"]}
        return (await api.fetch(url, _Page, params=query, headers=headers)).servers

    async for server in rest.paged(read):
        if settings["tag_name"] in (server.tags or ()):
            yield server.private_ip or ""
