"""``provider=scaleway region=Z tag_name=T token=K``: finds instances by tag."""

from __future__ import annotations

from collections.abc import AsyncIterator
from urllib.parse import quote

import msgspec

from pyconsul.agent.join_providers import Settings, rest

ENDPOINT = "https://api.scaleway.com"
_OLD_ZONES = {"par1": "fr-par-1", "ams1": "nl-ams-1"}


class _Resource(msgspec.Struct):
    id: str


class _Ip(msgspec.Struct):
    address: str
    is_ipv6: bool = False


class _Ips(msgspec.Struct):
    ips: list[_Ip]


class _Server(msgspec.Struct):
    private_nics: list[_Resource] | None = None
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
    base = rest.endpoint(settings, ENDPOINT)
    url = f"{base}/instance/v1/zones/{zone}/servers"
    ipam = f"{base}/ipam/v1/regions/{zone.rpartition('-')[0]}/ips"
    headers = {"X-Auth-Token": settings["token"]}
    owner = (
        {"organization": settings["organization"]} if settings["organization"] else {}
    )

    async def read(number: int) -> list[_Server]:
        query = {"page": number, "per_page": rest.PAGE_SIZE, **owner}
        return (await api.fetch(url, _Page, params=query, headers=headers)).servers

    async for server in rest.paged(read):
        if settings["tag_name"] not in (server.tags or ()):
            continue
        if server.private_ip:
            yield server.private_ip
            continue
        # An instance with a routed IP has private addresses only in private networks.
        for nic in server.private_nics or ():
            query = {"resource_type": "instance_private_nic", "resource_id": nic.id}
            for ip in (await api.fetch(ipam, _Ips, params=query, headers=headers)).ips:
                if not ip.is_ipv6:
                    yield ip.address.partition("/")[0]


validate = find.validate
