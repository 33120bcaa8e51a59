"""Client methods for the KV store, ``/v1/kv``."""

from __future__ import annotations

import builtins
from collections.abc import AsyncIterator, Callable
from typing import TypeVar

import msgspec

from ..arguments import given_text, key_to_read, key_to_write, payload, switch, text
from ..caller import PLAIN, Caller, Found, Page, Read, decode
from ..errors import ProtocolError
from ..records import KVPair
from .kv_history import KVHistoryApi

T = TypeVar("T")  # Earlier releases have offered this name.

_PAIRS = msgspec.json.Decoder(list[KVPair])
_KEYS = msgspec.json.Decoder(list[str])
_BOOL = msgspec.json.Decoder(bool)


class KVApi:
    """The KV store. Values are limited to 512 KiB by default, and a str is UTF-8."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self.history = KVHistoryApi(caller)

    async def get(self, key: str, how: Read = PLAIN) -> Found[KVPair | None]:
        """Return a key's entry; the result's value is ``None`` for a missing key."""
        result = await self._read(key, (), how)
        return result.with_value(result.value[0] if result.value else None)

    async def list(
        self, prefix: str = "", how: Read = PLAIN
    ) -> Found[builtins.list[KVPair]]:
        """Return the entries whose keys begin with ``prefix``, sorted by key."""
        return await self._read(prefix, (("recurse", ""),), how)

    async def keys(
        self, prefix: str = "", separator: str = "", how: Read = PLAIN
    ) -> Found[builtins.list[str]]:
        """Return the names of the keys that begin with ``prefix``.

        With ``separator``, each name is truncated after the first separator that
        follows the prefix.
        """
        params = [("keys", "")]
        if separator:
            params.append(("separator", separator))
        return await self._caller.read(
            key_to_read(prefix), _KEYS, params, how, missing=[]
        )

    async def list_page(
        self, prefix: str = "", how: Read = PLAIN, *, limit: int = 1000, after: str = ""
    ) -> Page[KVPair]:
        """Return at most ``limit`` entries under a prefix, after the key ``after``."""
        page = await self._page(prefix, _PAIRS, [("recurse", "")], limit, after, how)
        return _cut(page, lambda pair: pair.key, limit, after)

    async def keys_page(
        self,
        prefix: str = "",
        separator: str = "",
        how: Read = PLAIN,
        *,
        limit: int = 1000,
        after: str = "",
    ) -> Page[str]:
        """Return at most ``limit`` names like ``keys``, after the name ``after``."""
        params = [("keys", ""), ("separator", separator)]
        page = await self._page(prefix, _KEYS, params, limit, after, how)
        return _cut(page, str, limit, after)

    async def iterate(
        self, prefix: str = "", how: Read = PLAIN, *, page_size: int = 1000
    ) -> AsyncIterator[KVPair]:
        """Yield the entries under a prefix, reading one page at a time.

        Unlike ``list``, the entries can be from different moments.
        """
        params, after = [("recurse", "")], ""
        while True:
            page = await self._page(prefix, _PAIRS, params, page_size, after, how)
            for pair in page.items:
                yield pair
            if not (after := page.next):
                return
            how = msgspec.structs.replace(how, index=0)

    async def _page[T](
        self,
        prefix: str,
        decoder: msgspec.json.Decoder[builtins.list[T]],
        params: builtins.list[tuple[str, str]],
        limit: int,
        after: str,
        how: Read,
    ) -> Page[T]:
        params = [*params, ("limit", str(limit)), ("after", after)]
        path = key_to_read(prefix)
        return await self._caller.page(path, decoder, params, how, missing_ok=True)

    async def put(
        self,
        key: str,
        value: bytes | str,
        *,
        flags: int = 0,
        cas: int | None = None,
        acquire: str = "",
        release: str = "",
        ttl: float | None = None,
        dc: str = "",
    ) -> bool:
        """Write a key; return ``False`` if a check-and-set or lock operation failed.

        ``cas`` is the ModifyIndex that the key must have; 0 means that the key must not
        exist. ``acquire`` and ``release`` are the ID of the session that locks or
        unlocks the key. The servers delete the key ``ttl`` seconds after this write. If
        the agent ignores ``ttl``, as Consul does, ProtocolError is raised.
        """
        params: builtins.list[tuple[str, str]] = []
        if flags:
            params.append(("flags", str(flags)))
        if cas is not None:
            params.append(("cas", str(cas)))
        params += given_text(acquire=acquire, release=release)
        if ttl is not None:
            params.append(("ttl", f"{ttl:f}s"))
        path = key_to_write(key)
        response = await self._caller.send(
            "PUT", path, params, body=payload("value", value), dc=dc
        )
        is_written = decode(_BOOL, response)
        if (
            is_written
            and ttl is not None
            and "x-consul-ttl-supported" not in response.headers
        ):
            raise ProtocolError(f"the agent has no TTLs, and wrote {key!r} without one")
        return is_written

    async def delete(
        self, key: str, *, recurse: bool = False, cas: int | None = None, dc: str = ""
    ) -> bool:
        """Delete a key, or all keys with the prefix ``key`` if ``recurse`` is true.

        Returns ``False`` if ``cas`` is given and does not match the key's ModifyIndex.
        """
        params: builtins.list[tuple[str, str]] = []
        if switch("recurse", recurse):
            params.append(("recurse", ""))
        if cas is not None:
            params.append(("cas", str(cas)))
        # The prefix "tenants/./" must not delete every tenant.
        path = "/v1/kv/" + text("key", key) if recurse else key_to_write(key)
        return await self._caller.write("DELETE", path, _BOOL, params, dc=dc)

    async def _read(
        self, key: str, params: tuple[tuple[str, str], ...], how: Read
    ) -> Found[builtins.list[KVPair]]:
        return await self._caller.read(
            key_to_read(key), _PAIRS, params, how, missing=[]
        )


def _cut[T](
    page: Page[T], key_of: Callable[[T], str], limit: int, after: str
) -> Page[T]:
    """Apply the limit and the cursor, which a Consul agent ignores."""
    items = [item for item in page.items if key_of(item) > after]
    cursor = key_of(items[limit - 1]) if len(items) > limit else page.next
    return Page(items[:limit], page.index, cursor)
