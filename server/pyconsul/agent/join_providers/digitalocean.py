"""``provider=digitalocean tag_name=T api_token=K``: finds droplets by tag."""

from __future__ import annotations

from collections.abc import AsyncIterator

import msgspec

from pyconsul.agent.join_providers import Settings, rest

ENDPOINT = "https://api.digitalocean.com"


class _Address(msgspec.Struct):
    ip_address: str
    type: str = ""


class _Networks(msgspec.Struct):
    v4: list[_Address] | None = None


class _Region(msgspec.Struct):
    slug: str = ""


class _Droplet(msgspec.Struct):
    region: _Region | None = None
    networks: _Networks | None = None


class _Page(msgspec.Struct):
    droplets: list[_Droplet]


@rest.provider(
    "digitalocean",
    required="tag_name api_token",
    optional="region",
    environment={"api_token": "DIGITALOCEAN_TOKEN"},
)
async def find(api: rest.Api, settings: Settings) -> AsyncIterator[str]:
    """Yield the private IPv4 addresses of the droplets that have the tag."""
    url = f"{rest.endpoint(settings, ENDPOINT)}/v2/droplets"

    async def read(number: int) -> list[_Droplet]:
        query = {"tag_name": settings["tag_name"], "page": number}
        query["per_page"] = rest.PAGE_SIZE
        headers = rest.bearer(settings["api_token"])
        return (await api.fetch(url, _Page, params=query, headers=headers)).droplets

    async for droplet in rest.paged(read):
        region = droplet.region.slug if droplet.region else ""
        if droplet.networks and settings["region"] in ("", region):
            for address in droplet.networks.v4 or ():
                if address.type == "private":
                    yield address.ip_address


validate = find.validate
