"""``provider=softlayer tag_value=T ...``: finds IBM Cloud classic servers by tag."""

from __future__ import annotations

from collections.abc import AsyncIterator

import msgspec

from pyconsul.agent.join_providers import Settings, rest

ENDPOINT = "https://api.softlayer.com"
_MASK = "mask[primaryBackendIpAddress,datacenter[name],tagReferences[tag[name]]]"


class _Named(msgspec.Struct, frozen=True):
    name: str = ""


class _Reference(msgspec.Struct):
    tag: _Named


class _Guest(msgspec.Struct, rename="camel"):
    primary_backend_ip_address: str = ""
    datacenter: _Named = _Named()
    tag_references: list[_Reference] | None = None


@rest.provider(
    "softlayer",
    required="tag_value username api_key",
    optional="datacenter",
    environment={"username": "SL_USERNAME", "api_key": "SL_API_KEY"},
)
async def find(api: rest.Api, settings: Settings) -> AsyncIterator[str]:
    """Yield the private addresses of the virtual servers that have the tag."""
    base = rest.endpoint(settings, ENDPOINT)
    url = f"{base}/rest/v3.1/SoftLayer_Account/getVirtualGuests.json"

    async def read(number: int) -> list[_Guest]:
        limit = f"{(number - 1) * rest.PAGE_SIZE},{rest.PAGE_SIZE}"
        query = {"objectMask": _MASK, "resultLimit": limit}
        login = settings["username"], settings["api_key"]
        return await api.fetch(url, list[_Guest], params=query, auth=login)

    async for guest in rest.paged(read):
        tags = [reference.tag.name for reference in guest.tag_references or ()]
        is_here = settings["datacenter"] in ("", guest.datacenter.name)
        if is_here and settings["tag_value"] in tags:
            yield guest.primary_backend_ip_address


validate = find.validate
