"""``provider=linode tag_name=T api_token=K``: finds Linode instances by tag."""

from __future__ import annotations

from collections.abc import AsyncIterator

import msgspec

from pyconsul.agent.join_providers import DiscoverError, Settings, rest

ENDPOINT = "https://api.linode.com"


class _Instance(msgspec.Struct):
    id: int
    region: str = ""
    tags: list[str] | None = None


class _Page(msgspec.Struct):
    data: list[_Instance]
    pages: int = 1


class _Address(msgspec.Struct):
    address: str | None = None


class _V4(msgspec.Struct):
    private: list[_Address] | None = None
    public: list[_Address] | None = None
    vpc: list[_Address] | None = None


class _V6(msgspec.Struct):
    link_local: _Address | None = None
    slaac: _Address | None = None


class _Addresses(msgspec.Struct):
    ipv4: _V4
    ipv6: _V6 | None = None

    def first(self, kind: str) -> str:
        v4, v6 = self.ipv4, self.ipv6 or _V6()
        found = {
            "private_v4": v4.private,
            "public_v4": v4.public,
            "vpc_v4": v4.vpc,
            "private_v6": [v6.link_local],
            "public_v6": [v6.slaac],
        }[kind]
        return next((item.address for item in found or () if item and item.address), "")


@rest.provider(
    "linode",
    required="api_token",
    optional="region tag_name address_type",
    environment={"api_token": "LINODE_TOKEN"},
)
async def find(api: rest.Api, settings: Settings) -> AsyncIterator[str]:
    """Yield one address of each instance in the region that has the tag."""
    kind = settings["address_type"] or "private_v4"
    url = f"{rest.endpoint(settings, ENDPOINT)}/v4/linode/instances"
    headers, last = rest.bearer(settings["api_token"]), 1

    async def read(number: int) -> list[_Instance]:
        nonlocal last
        if number > last:  # Linode would return the last page again.
            return []
        query = {"page": number, "page_size": rest.PAGE_SIZE}
        page = await api.fetch(url, _Page, params=query, headers=headers)
        last = page.pages
        return page.data

    async for instance in rest.paged(read):
        has_tag = settings["tag_name"] in ("", *(instance.tags or ()))
        if has_tag and settings["region"] in ("", instance.region):
            ips = f"{url}/{instance.id}/ips"
            yield (await api.fetch(ips, _Addresses, headers=headers)).first(kind)


def validate(settings: Settings) -> None:
    """Raise ``DiscoverError`` if the settings are invalid."""
    find.validate(settings)
    kind = settings.get("address_type") or "private_v4"
    if kind not in ("private_v4", "public_v4", "vpc_v4", "private_v6", "public_v6"):
        raise DiscoverError(f"discover-linode: invalid address_type: {kind}")
