"""Count the requests that are served from a cache, which run no RPC handler.

A cache entry subscribes to the watch cells of its reply. One of those cells holds the
request and a ``HitObserver``. The observer thereby learns of the cache, and the hit
counters of the cache's entries can be read later. For the read of a KV key, a KV prefix
or a service, that cell is the read's own ``ReadCell``. Other replies get a ``HitCell``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from pyconsul.calls.cache import Cache, CacheEntry
from pyconsul.lib.timeslice import SlicedWork
from pyconsul.state.memdb.watch import ReadCell


# Without garbage collector support, an instance is cheaper to create.
class HitCell(msgspec.Struct, eq=False, gc=False):
    """A watch cell that never fires, and only tells ``observer`` of its subscribers."""

    observer: HitObserver
    request: Any

    def __repr__(self) -> str:
        return "<HitCell>"  # The request contains a token.

    def subscribe(self, waiter: Any) -> None:
        """Start counting the hits of ``waiter``, if it is a cache entry."""
        self.observer.on_subscribe(waiter)

    def unsubscribe(self, waiter: Any) -> None:
        """Stop counting the hits of ``waiter``."""
        self.observer.on_unsubscribe(self, waiter)


class HitObserver:
    """Passes the cache hits on one type of reply to ``record``.

    ``record`` receives the cell's ``request`` and the number of new hits.
    """

    __slots__ = ("hits", "record")

    def __init__(self, hits: CacheHits, record: Callable[[Any, int], None]) -> None:
        self.hits = hits
        self.record = record

    def on_subscribe(self, waiter: Any) -> None:
        """Remember the cache of ``waiter``, if ``waiter`` is a cache entry."""
        if isinstance(waiter, CacheEntry) and waiter.cache is not None:
            self.hits.caches.add(waiter.cache)

    def on_unsubscribe(self, cell: HitCell | ReadCell, waiter: Any) -> None:
        """Record the remaining hits of a cache entry that is being removed."""
        if isinstance(waiter, CacheEntry) and waiter.hits:
            count = waiter.hits - self.hits.counted.pop((cell, waiter), 0)
            if count:
                self.record(cell.request, count)


class CacheHits:
    """Finds the unrecorded hits in the caches that its observers have seen.

    It stores nothing for an entry without hits, so that filling a cache stays cheap.
    """

    def __init__(self) -> None:
        self.caches: set[Cache[Any]] = set()
        self.counted: dict[tuple[HitCell | ReadCell, CacheEntry], int] = {}
        """The hits of each cache entry that have been recorded so far."""

    def flush(self) -> SlicedWork[None]:
        """Record the hits since the last call."""
        # A reload can replace a cache, and the old one is then empty.
        self.caches = {cache for cache in self.caches if cache.entries}
        for cache in list(self.caches):
            for at, entry in enumerate(list(cache.entries.values())):
                if entry.hits and entry.cache is not None:
                    self._flush_entry(entry)
                if at % 64 == 63:
                    yield

    def _flush_entry(self, entry: CacheEntry) -> None:
        for cell in entry.cells:
            if isinstance(cell, (HitCell, ReadCell)):
                observer = cell.observer
                if isinstance(observer, HitObserver) and observer.hits is self:
                    count = entry.hits - self.counted.get((cell, entry), 0)
                    if count:
                        self.counted[cell, entry] = entry.hits
                        observer.record(cell.request, count)
