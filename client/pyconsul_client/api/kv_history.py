"""Client methods for KV history, ``/v1/kv-history``."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import TypeVar

import msgspec

from ..arguments import switch, text
from ..caller import PLAIN, Caller, Found, Read, decode
from ..records import KVPair, Record

T = TypeVar("T")  # Earlier releases have offered this name.

Point = int | datetime | str
"""A Raft index, or a time as a ``datetime`` or in RFC 3339 format."""
_ROLLBACK_TIMEOUT = 600.0


class KVVersion(Record, frozen=True, kw_only=True):
    """A value and its write. ``time`` is ``None`` if the write preceded the history."""

    index: int = 0
    time: str | None = None
    accessor_id: str = msgspec.field(name="AccessorID", default="")
    flags: int = 0
    value: bytes | None = None
    ttl: str = msgspec.field(name="TTL", default="")
    """The TTL of a value in a ``KVDifference``."""


class KVChange(KVVersion, frozen=True, kw_only=True):
    """A ``set``, a ``delete``, or a ``delete-tree`` of ``count`` keys."""

    operation: str = ""
    key: str = ""
    count: int = 1


class KVDifference(Record, frozen=True, kw_only=True):
    """A key at two points. ``unknown`` means that one value is no longer kept."""

    key: str = ""
    old: KVVersion | None = None
    new: KVVersion | None = None
    unknown: bool = False


class KVRetention(Record, frozen=True, kw_only=True):
    """A prefix's bounds and, in a listing, its history's size and starting point."""

    prefix: str = ""
    max_versions: int = 0
    max_age: str = ""
    max_bytes: int = 0
    size: int = msgspec.field(name="Bytes", default=0)
    since_index: int = 0
    since_time: str = ""


class KVRollback(Record, frozen=True, kw_only=True):
    """The numbers of keys that a rollback wrote, deleted and skipped."""

    written: int = 0
    deleted: int = 0
    skipped: int = 0
    locked: int = 0
    """The keys that were left unchanged because a session holds them."""


_CHANGES = msgspec.json.Decoder(list[KVChange])
_DIFFERENCES = msgspec.json.Decoder(list[KVDifference])
_PAIRS = msgspec.json.Decoder(list[KVPair])
_RETENTION = msgspec.json.Decoder(KVRetention)
_RETENTIONS = msgspec.json.Decoder(list[KVRetention])
_ROLLBACK = msgspec.json.Decoder(KVRollback)
_COUNTS = msgspec.json.Decoder(dict[str, int])
_BOOL = msgspec.json.Decoder(bool)


def _text(point: Point) -> str:
    is_time = isinstance(point, datetime)
    return point.astimezone(UTC).isoformat() if is_time else str(point)


def _to_read(listing: str, key: str) -> str:
    return f"{listing}/" + text("key", key).removeprefix("/")


def _switches(**switches: bool) -> list[tuple[str, str]]:
    return [
        (name.replace("_", "-"), "")
        for name, is_on in switches.items()
        if switch(name, is_on)
    ]


class KVHistoryApi:
    """The earlier values of keys. With ``recurse``, ``key`` is a prefix."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def enable(
        self,
        prefix: str,
        *,
        max_versions: int | None = None,
        max_age: float | None = None,
        max_bytes: int | None = None,
        dc: str = "",
    ) -> KVRetention:
        """Start a prefix's history or change its bounds; ``max_age`` is in seconds."""
        age = None if max_age is None else f"{max_age:f}s"
        bounds = {"max-versions": max_versions, "max-age": age, "max-bytes": max_bytes}
        params = [(name, str(n)) for name, n in bounds.items() if n is not None]
        path = f"/v1/kv-history/prefix/{text('prefix', prefix)}"
        return await self._caller.write("PUT", path, _RETENTION, params, dc=dc)

    async def disable(self, prefix: str, *, dc: str = "") -> None:
        """Stop and delete a prefix's history."""
        path = f"/v1/kv-history/prefix/{text('prefix', prefix)}"
        await self._caller.write("DELETE", path, _BOOL, dc=dc)

    async def prefixes(self, how: Read = PLAIN) -> Found[list[KVRetention]]:
        """Return the prefixes that have a history."""
        return await self._caller.read("/v1/kv-history/prefixes", _RETENTIONS, (), how)

    def changes(
        self, key: str, how: Read = PLAIN, *, recurse: bool = False
    ) -> AsyncIterator[KVChange]:
        """Yield writes and deletions, newest first."""
        return self._iterate(
            _to_read("changes", key), _CHANGES, _switches(recurse=recurse), how
        )

    def entries(
        self, key: str, at: Point, how: Read = PLAIN, *, recurse: bool = False
    ) -> AsyncIterator[KVPair]:
        """Yield the entries that existed at a point."""
        params = [("at", _text(at)), *_switches(recurse=recurse)]
        return self._iterate(_to_read("entries", key), _PAIRS, params, how)

    def diff(
        self,
        key: str,
        old: Point,
        new: Point | None = None,
        how: Read = PLAIN,
        *,
        recurse: bool = False,
    ) -> AsyncIterator[KVDifference]:
        """Yield the keys that differ between ``old`` and ``new``, by default now."""
        params = [("from", _text(old)), *_switches(recurse=recurse)]
        if new is not None:
            params.append(("to", _text(new)))
        return self._iterate(_to_read("diff", key), _DIFFERENCES, params, how)

    async def rollback(
        self,
        key: str,
        at: Point,
        *,
        recurse: bool = False,
        skip_unknown: bool = False,
        force: bool = False,
        dc: str = "",
    ) -> KVRollback:
        """Restore the values of a point. Keys that a session holds need ``force``.

        A large rollback takes several transactions. After a TransportError, or an
        ApiError that says "incomplete", repeat the call with the same point.
        """
        switches = _switches(recurse=recurse, skip_unknown=skip_unknown, force=force)
        response = await self._caller.send(
            "PUT",
            f"/v1/kv-history/rollback/{text('key', key)}",
            [("at", _text(at)), *switches],
            dc=dc,
            within=_ROLLBACK_TIMEOUT,
        )
        return decode(_ROLLBACK, response)

    async def purge(self, key: str, *, recurse: bool = False, dc: str = "") -> int:
        """Delete earlier values, and return their number."""
        path, params = (
            f"/v1/kv-history/changes/{text('key', key)}",
            _switches(recurse=recurse),
        )
        return (await self._caller.write("DELETE", path, _COUNTS, params, dc=dc))[
            "Purged"
        ]

    async def _iterate[T](
        self,
        path: str,
        decoder: msgspec.json.Decoder[list[T]],
        params: list[tuple[str, str]],
        how: Read,
    ) -> AsyncIterator[T]:
        path, after = f"/v1/kv-history/{path}", ""
        while True:
            page = await self._caller.page(
                path, decoder, [*params, ("after", after)], how
            )
            for item in page.items:
                yield item
            if not (after := page.next):
                return
            how = msgspec.structs.replace(how, index=0)
