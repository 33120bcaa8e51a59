"""Client methods for config entries, ``/v1/config``."""

from __future__ import annotations

import builtins
from collections.abc import Mapping
from typing import Any

from msgspec.json import Decoder

from ..arguments import name_in
from ..caller import PLAIN, Caller, Found, Read, encode, given
from ..errors import ProtocolError

_ENTRY = Decoder(dict[str, Any])
_ENTRIES = Decoder(list[dict[str, Any]] | None)
_ANY = Decoder(object)


class ConfigApi:
    """Config entries, including intentions, as dicts with the API's field names."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def get(
        self, kind: str, name: str, how: Read = PLAIN
    ) -> Found[dict[str, Any] | None]:
        """Return an entry; the result's value is ``None`` if it does not exist."""
        return await self._caller.find(_path(kind, name), _ENTRY, how)

    async def list(
        self, kind: str, how: Read = PLAIN
    ) -> Found[builtins.list[dict[str, Any]]]:
        """Return the entries of a kind, such as ``service-defaults``."""
        found = await self._caller.read(name_in("/v1/config/", kind), _ENTRIES, (), how)
        return found.with_value(found.value or [])

    async def put(
        self, entry: Mapping[str, Any], *, cas: int | None = None, dc: str = ""
    ) -> bool:
        """Create or replace an entry, which has a ``Kind`` and a ``Name``.

        Returns ``False`` if ``cas`` is given and does not match its ModifyIndex.
        """
        result = await self._caller.write(
            "PUT", "/v1/config", _ANY, given(cas=cas), body=encode(entry), dc=dc
        )
        return result is not False

    async def delete(
        self, kind: str, name: str, *, cas: int | None = None, dc: str = ""
    ) -> bool:
        """Delete an entry; return ``False`` if ``cas`` is not its ModifyIndex."""
        path = _path(kind, name)
        result = await self._caller.write("DELETE", path, _ANY, given(cas=cas), dc=dc)
        if cas is not None and not isinstance(result, bool):
            raise ProtocolError(f"the agent ignored cas, and deleted {kind}/{name}")
        return result is not False


def _path(kind: str, name: str) -> str:
    return name_in(name_in("/v1/config/", kind) + "/", name)
