"""Bounded storage for the changes of one category, and for the latest KV writes."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from pyconsul.types.timeline.records import Change
from pyconsul_support.limits import Limit
from pyconsul_support.strings import common_prefix

HEALTH_BYTES = Limit(16 << 20, "history_health_bytes")
"""Estimated memory of the check status changes in a server's history; the oldest are
dropped.

This is enough for about 25,000 changes. Each category has its own limit, so that a
flood of one cannot evict another.
"""
DEPLOYMENT_BYTES = Limit(8 << 20, "history_deployment_bytes")
"""Estimated memory of the registrations in a server's history; the oldest are
dropped.
"""
KV_BYTES = Limit(8 << 20, "history_kv_bytes")
"""Estimated memory of the KV changes in a server's history; the oldest are dropped."""
ELECTION_BYTES = Limit(1 << 20, "history_election_bytes")
"""Estimated memory of the elections in a server's history; the oldest are dropped."""
LIMITS = {
    "health": HEALTH_BYTES,
    "deployments": DEPLOYMENT_BYTES,
    "kv": KV_BYTES,
    "elections": ELECTION_BYTES,
}

NAMED_KEYS_MAX = 50
"""The most keys that the history names per minute; it counts the others by prefix."""
_PREFIXES_MAX = 10
_ENTRY_BYTES = 620  # The record, its numbers, its empty strings and its table slot.


def size_of(change: Change) -> int:
    """Estimate the memory of an entry, as if it shared no string with the state."""
    text = (
        f"{change.name}{change.node}{change.service}"
        f"{change.check_id}{change.previous}{change.version}"
    )
    return _ENTRY_BYTES + len(text) * (1 if text.isascii() else 4)


class ChangeLog:
    """The changes of one category, oldest first, within a limit in bytes."""

    def __init__(self, limit: Limit, horizon: int = 0) -> None:
        self._limit = limit
        self.entries: OrderedDict[int, Change] = OrderedDict()
        """The changes by their time, which is unique."""
        self.size = 0
        self.horizon = horizon
        """The time of the newest change that was dropped, or 0."""

    def add(self, change: Change) -> None:
        """Append a change, and drop the oldest ones if the log is full."""
        if change.at in self.entries:
            self.discard(change)
        self.entries[change.at] = change
        self.size += size_of(change)
        while self._limit.is_below(self.size):
            self._drop_oldest()

    def discard(self, change: Change) -> None:
        """Remove a change if it is in the log."""
        if (stored := self.entries.pop(change.at, None)) is not None:
            self.size -= size_of(stored)

    def expire(self, before: int) -> bool:
        """Drop the changes before a time, and return whether there were any."""
        count = len(self.entries)
        while self.entries and next(iter(self.entries)) < before:
            self._drop_oldest()
        return len(self.entries) < count

    def relabel(self, changes: Iterable[Change], horizon: int) -> None:
        """Replace the changes with copies that differ only in their times."""
        self.entries = OrderedDict((change.at, change) for change in changes)
        self.horizon = horizon

    def _drop_oldest(self) -> None:
        at, change = self.entries.popitem(last=False)
        self.size -= size_of(change)
        self.horizon = max(self.horizon, at)


class _Writes:
    """Writes that become one entry of the history."""

    __slots__ = ("count", "first_at", "last", "name")

    def __init__(self, change: Change) -> None:
        self.count = 0
        self.first_at = change.at
        self.last = change
        self.name = change.name


class KeyBatch:
    """The KV changes of one minute, in a bounded number of entries."""

    def __init__(self) -> None:
        self._named: dict[tuple[str, str], _Writes] = {}
        self._prefixes: dict[str, _Writes] = {}

    def add(self, change: Change) -> None:
        """Count a change. This runs for every KV write."""
        key = change.name
        writes = self._named.get((key, change.state))
        if writes is None:
            if len(self._named) < NAMED_KEYS_MAX:
                writes = self._named[key, change.state] = _Writes(change)
            else:
                folder = key.partition("/")[0]
                writes = self._prefixes.get(folder) or self._add_prefix(folder, change)
                if not key.startswith(writes.name):
                    writes.name = common_prefix(writes.name, key)
        writes.count += 1
        writes.last = change

    def _add_prefix(self, folder: str, change: Change) -> _Writes:
        if len(self._prefixes) >= _PREFIXES_MAX:
            folder = "/"  # No folder has this name.
        return self._prefixes.setdefault(folder, _Writes(change))

    def changes(self) -> list[Change]:
        """Return the entries, oldest first."""
        return sorted(self._entries(), key=lambda change: change.at)

    def _entries(self) -> Iterator[Change]:
        for writes in self._named.values():
            first_at = writes.first_at if writes.count > 1 else 0
            yield replace(writes.last, count=writes.count, first_at=first_at)
        for writes in self._prefixes.values():
            if writes.count == 1:
                yield writes.last
                continue
            yield Change(
                at=writes.last.at,
                index=writes.last.index,
                kind="key",
                state="changed",
                name=writes.name[: writes.name.rfind("/") + 1],
                count=writes.count,
                first_at=writes.first_at,
                is_prefix=True,
            )
