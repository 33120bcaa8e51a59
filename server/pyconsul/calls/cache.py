"""The cache that holds HTTP responses, DNS responses, RPC replies and UI pages.

Each entry subscribes to change notifications (``Cell`` objects) for the data that it
was built from and for the request's ACL token (see ``token_cell.py``). The entry is
removed when the data changes, the token's permissions change, or the token expires. No
other invalidation rule exists. A cache hit therefore costs one dict lookup, plus one
clock read if the token has an expiration time, because timers run late on a busy agent.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable
from typing import Any, Protocol

import msgspec

from pyconsul.types.messages import Cell
from pyconsul_support.limits import Limit


class Expiration(msgspec.Struct):
    """The Unix time at which an ACL token expires, and the clock that measures it."""

    expires_at: float
    unix_time: Callable[[], float]

    def has_expired(self) -> bool:
        """Read the clock and return whether the expiration time has passed."""
        return self.expires_at <= self.unix_time()


class Signal:
    """A one-shot notification that a value outside the state store has changed.

    It has the same interface as ``Cell``, the state store's change notification. A
    waiter that subscribes after the change is notified immediately, so a signal can be
    held across an ``await``.
    """

    __slots__ = ("expiring", "fired", "waiters")

    def __init__(self) -> None:
        self.expiring: Expiration | None = None
        """The token whose expiry fires this signal, if there is one."""
        self.fired = False
        self.waiters: dict[Any, None] = {}

    def subscribe(self, waiter: Any) -> None:
        """Call ``waiter.fire()`` when the value changes, or now if it already has."""
        if self.fired:
            waiter.fire()
            return
        is_first = not self.waiters
        self.waiters[waiter] = None
        if is_first:
            self._activate()

    def unsubscribe(self, waiter: Any) -> None:
        """Remove a subscriber, so that it is not notified when the value changes."""
        if waiter in self.waiters:
            del self.waiters[waiter]
            if not self.waiters:
                self._deactivate()

    def fire(self) -> None:
        """Record that the value has changed, then notify and remove all subscribers."""
        self.fired = True
        waiters, self.waiters = self.waiters, {}
        if waiters:
            self._deactivate()
        for waiter in waiters:
            waiter.fire()

    def _activate(self) -> None:
        """Do nothing; this hook is called when the signal gets its first subscriber.

        A subclass overrides it to start watching the value for changes.
        """

    def _deactivate(self) -> None:
        """Do nothing; this hook is called when the signal loses its last subscriber.

        A subclass overrides it to stop watching the value for changes.
        """


def _first_to_expire(known: Expiration | None, other: Expiration) -> Expiration:
    if known is not None and known.expires_at <= other.expires_at:
        return known
    return other


class Version(Signal):
    """A one-shot notification that one cached result has become outdated.

    The object notifies its subscribers as soon as any data that the result depends on
    changes. A cache entry uses this object to learn that it is outdated without being
    removed from the cache. The entry can then be refreshed, or served during an outage.
    """

    __slots__ = ("_on_fire", "_sources")

    def __init__(
        self, cells: Iterable[Cell] = (), on_fire: Callable[[], object] | None = None
    ) -> None:
        super().__init__()
        self._on_fire = on_fire
        self._sources: list[Cell] = []
        self.watch(cells)

    def watch(self, cells: Iterable[Cell]) -> None:
        """Subscribe to change notifications that mark the cached result as outdated."""
        for cell in cells:
            if self.fired:
                return
            self._sources.append(cell)
            if isinstance(cell, Signal) and cell.expiring is not None:
                self.expiring = _first_to_expire(self.expiring, cell.expiring)
            cell.subscribe(self)

    def release(self) -> None:
        """Mark a cached result as outdated, and stop watching the data behind it.

        Subscribers are notified, but the ``on_fire`` callback that was passed to the
        constructor is not called.
        """
        self._on_fire = None
        self.fire()

    def fire(self) -> None:
        """Mark a cached result as outdated, because the data behind it has changed.

        Subscribers are notified, and the owner's ``on_fire`` callback is called once.
        This object then stops watching for data changes.
        """
        sources, self._sources = self._sources, []
        on_fire, self._on_fire = self._on_fire, None
        for cell in sources:
            cell.unsubscribe(self)
        super().fire()
        if on_fire is not None:
            on_fire()


class HitCounter(Protocol):
    """A metrics sink that receives the hit counts of cache entries in batches."""

    def add_many(self, count: int, value: float) -> None:
        """Add ``count`` requests that took ``value`` milliseconds each."""
        ...


class CacheEntry:
    """The base class of cached values.

    An entry has a key, a size in bytes, and the change notifications that invalidate
    it.

    The code that serves an entry increments the attribute ``hits``, and can store the
    duration of one hit in the attribute ``seconds``. The entry reports the hit count
    and duration to its metrics sink, at the latest when the entry is removed.
    """

    __slots__ = (
        "_reported_hits",
        "cache",
        "cells",
        "counter",
        "expiring",
        "hits",
        "key",
        "seconds",
        "size",
    )

    def __init__(
        self, key: Hashable, size: int, counter: HitCounter | None = None
    ) -> None:
        self.key = key
        self.size = size
        self.counter = counter
        self.cache: Cache[Any] | None = None
        """The cache that holds this entry, or ``None`` if it is not cached."""
        self.cells: list[Cell] = []
        self.expiring: Expiration | None = None
        """The token with which this entry expires; check it before serving a hit."""
        self.hits = self._reported_hits = 0
        self.seconds = 0.0

    def watch(self, cells: Iterable[Cell]) -> None:
        """Subscribe to more change notifications that invalidate this entry."""
        for cell in cells:
            if self.cache is None:
                return  # A signal that had already fired removed the entry.
            self.cells.append(cell)
            if isinstance(cell, Signal) and cell.expiring is not None:
                self.expiring = _first_to_expire(self.expiring, cell.expiring)
            cell.subscribe(self)

    def fire(self) -> None:
        """Remove the entry from its cache, because data that it depends on changed."""
        if self.cache is not None:
            self.cache.drop(self)

    def on_drop(self) -> None:
        """Release the entry's resources after it was removed from the cache."""

    def report_hits(self) -> None:
        """Add the hits since the last report to the metrics sink ``counter``."""
        count = self.hits - self._reported_hits
        if count and self.counter is not None:
            self._reported_hits = self.hits
            self.counter.add_many(count, self.seconds * 1000)


class Cache[E: CacheEntry]:
    """A cache that evicts its oldest entries to limit their number and total size."""

    def __init__(self, *, max_bytes: int, max_entries: float = math.inf) -> None:
        self.entries: dict[Any, E] = {}
        """The valid cache entries by key.

        Performance-critical code reads this dict directly.
        """
        self.size_bytes: int = 0
        self.max_bytes = max_bytes
        self._max_entries = max_entries

    def __len__(self) -> int:
        return len(self.entries)

    def add(self, entry: E, cells: Iterable[Cell]) -> None:
        """Cache an entry until a change notification in ``cells`` invalidates it.

        The state store does not report earlier changes to a new subscriber, so call
        this method in the same event loop iteration as the read that returned
        ``cells``.
        """
        if entry.size > self.max_bytes:
            return
        entries = self.entries
        if (old := entries.get(entry.key)) is not None:
            self.drop(old)
        while len(entries) >= self._max_entries or self._is_over(entry.size):
            self.drop(next(iter(entries.values())))
        entries[entry.key] = entry
        entry.cache = self
        self.size_bytes += entry.size
        entry.watch(cells)

    def resize(self, entry: E, size: int) -> None:
        """Change the size of a cached entry, and remove it if it no longer fits.

        Other entries stay, because their readers would at once add them again.
        """
        if entry.cache is self:
            self.size_bytes += size - entry.size
            entry.size = size
            if self._is_over(0):
                self.drop(entry)

    def _is_over(self, added_bytes: int) -> bool:
        if self.size_bytes + added_bytes <= self.max_bytes:
            return False
        if isinstance(self.max_bytes, Limit):
            self.max_bytes.reached()
        return True

    def drop(self, entry: E) -> None:
        """Remove an entry, if it is still cached, and stop watching its data."""
        if entry.cache is not self:
            return
        entry.cache = None
        del self.entries[entry.key]
        self.size_bytes -= entry.size
        for cell in entry.cells:
            cell.unsubscribe(entry)
        entry.report_hits()
        entry.on_drop()

    def clear(self) -> None:
        """Remove all cache entries.

        Call this method after a change that entries are not notified of, such as a
        config reload.
        """
        for entry in list(self.entries.values()):
            self.drop(entry)

    def report_hits(self) -> None:
        """Report the hit counts of all cache entries to their metrics sinks.

        This method is called once per metrics interval.
        """
        for entry in self.entries.values():
            entry.report_hits()
