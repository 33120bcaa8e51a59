"""``provider=vsphere category_name=C tag_name=T ...``: finds virtual machines by tag.

It uses the REST API of vSphere 7.0 Update 2 and later.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import quote

import msgspec

from pyconsul.agent.join_providers import DiscoverError, Settings, rest
from pyconsul.lib.ip_addresses import parse_ip


class _Named(msgspec.Struct):
    name: str


class _Attached(msgspec.Struct):
    type: str
    id: str


class _Address(msgspec.Struct):
    ip_address: str


class _Ip(msgspec.Struct):
    ip_addresses: list[_Address]


class _Interface(msgspec.Struct):
    ip: _Ip | None = None


class _Session:
    def __init__(self, api: rest.Api, base: str, session_id: str) -> None:
        self._api, self._base = api, base
        self._headers = {"vmware-api-session-id": session_id}

    async def call[T](
        self, path: str, kind: type[T], action: str = "", **more: Any
    ) -> T:
        url = f"{self._base}/{path}" + (f"?action={action}" if action else "")
        method = "POST" if action else "GET"
        return await self._api.fetch(url, kind, method, headers=self._headers, **more)

    async def named(self, kind: str, ids: list[str], name: str) -> str:
        for candidate in ids:
            path = f"cis/tagging/{kind}/{quote(candidate, safe=':')}"
            if (await self.call(path, _Named)).name == name:
                return candidate
        raise self._api.error(f"there is no {kind} {name!r}")

    async def aclose(self) -> None:
        # vCenter limits the number of sessions, and joins are retried.
        with contextlib.suppress(DiscoverError):
            url = f"{self._base}/session"
            await self._api.fetch_bytes(url, "DELETE", headers=self._headers, timeout=5)


@rest.provider(
    "vsphere",
    required="category_name tag_name host user password",
    optional="insecure_ssl",
    environment={
        "host": "VSPHERE_SERVER",
        "user": "VSPHERE_USER",
        "password": "VSPHERE_PASSWORD",
        "insecure_ssl": "VSPHERE_ALLOW_UNVERIFIED_SSL",
    },
    insecure="insecure_ssl",
)
async def find(api: rest.Api, settings: Settings) -> AsyncIterator[str]:
    """Yield the guest addresses of the virtual machines that have the tag."""
    base = rest.endpoint(settings, f"https://{settings['host']}") + "/api"
    login = settings["user"], settings["password"]
    session_id = await api.fetch(f"{base}/session", str, "POST", auth=login)
    async with contextlib.aclosing(_Session(api, base, session_id)) as session:
        addresses = await _addresses(session, settings)
    for address in addresses:
        if (ip := parse_ip(address)) and not ip.is_link_local:
            yield address


async def _addresses(session: _Session, settings: Settings) -> list[str]:
    ids = await session.call("cis/tagging/category", list[str])
    body = {
        "category_id": await session.named("category", ids, settings["category_name"])
    }
    ids = await session.call(
        "cis/tagging/tag", list[str], "list-tags-for-category", json=body
    )
    tag = quote(await session.named("tag", ids, settings["tag_name"]), safe=":")
    attached = await session.call(
        f"cis/tagging/tag-association/{tag}", list[_Attached], "list-attached-objects"
    )
    addresses: list[str] = []
    failure: DiscoverError | None = None
    for machine in (item.id for item in attached if item.type == "VirtualMachine"):
        path = f"vcenter/vm/{quote(machine, safe='')}/guest/networking/interfaces"
        try:
            for interface in await session.call(path, list[_Interface]):
                found = interface.ip.ip_addresses if interface.ip else ()
                addresses += (address.ip_address for address in found)
        except DiscoverError as error:  # A machine that is turned off has no guest.
            failure = error
    if failure and not addresses:
        raise failure
    return addresses


validate = find.validate
