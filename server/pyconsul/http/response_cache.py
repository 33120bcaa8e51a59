"""Caches of HTTP responses, invalidated when the data that they read changes.

``ResponseCache`` maps the bytes of a whole request to the bytes of its response, so a
repeated request costs one lookup and one write. A response is cached the second time
its request is seen, and dropped when one of its watch cells fires. Changes that cells
do not cover (leadership, ACLs, reloads) must call ``clear()``. Each hit checks the
leader lease for a default read, or fills in the last-contact time for a stale read.

``AgentCache`` is the agent cache behind ``?cached``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Protocol

from pyconsul.types.messages import Cell, Reply

MAX_REQUEST = 2048
"""Size in bytes above which a request bypasses the cache."""

MAX_RESPONSE = 1 << 20
"""Size in bytes above which a response is not cached."""

ANY_CONTACT = 1 << 62
"""The ``max_contact_ms`` of a stale read that has no staleness limit."""

TIMED_HITS = 256
"""One in this many cache hits is timed. The others report the same duration."""

_CONTACT = b"X-Consul-Lastcontact: "
_MAX_SEEN = 8192
_OVERHEAD = 512  # estimated bytes of Python objects per entry
_MAX_JOINED_BODY = 4096  # bodies up to this size are stored joined to the head


class RequestCounter(Protocol):
    """A metric that counts one kind of request and its duration."""

    def add_many(self, count: int, value: float) -> None:
        """Add ``count`` requests that took ``value`` milliseconds each."""
        ...


class CachedResponse:
    """A cached response: the headers after the status and date lines, and the body.

    A small body is appended to ``head``, and ``body`` is then ``None``. For a stale
    read, ``head`` ends before the value of ``X-Consul-LastContact`` and ``tail`` is the
    rest. For a default read, ``tail`` is ``None``.
    """

    __slots__ = (
        "_counter",
        "_owner",
        "_reported_hits",
        "body",
        "cells",
        "head",
        "hits",
        "key",
        "max_contact_ms",
        "seconds",
        "size",
        "status",
        "tail",
    )

    def __init__(
        self,
        owner: ResponseCache,
        key: bytes,
        status: int,
        head: bytes,
        body: bytes,
        cells: Sequence[Cell],
        max_contact_ms: int = -1,
        tally: RequestCounter | None = None,
    ) -> None:
        self._owner = owner
        self._counter = tally
        self._reported_hits = 0
        self.hits = 0
        self.seconds = 0.0
        self.key = key
        self.status = status
        self.cells = cells
        self.size = len(key) + len(head) + len(body) + _OVERHEAD
        self.max_contact_ms = max_contact_ms
        self.body: bytes | None = body
        if len(body) <= _MAX_JOINED_BODY:
            head += body
            self.body = None
        self.tail: bytes | None = None
        if max_contact_ms >= 0:
            before, name, after = head.partition(_CONTACT)
            value, _, rest = after.partition(b"\r\n")
            assert value.isdigit()
            head, self.tail = before + name, b"\r\n" + rest
        self.head = head

    def fire(self) -> None:
        """Drop this response from the cache because a watched cell changed."""
        self._owner.drop(self)

    def report_hits(self) -> None:
        """Report the hits since the last report to the request counter."""
        count = self.hits - self._reported_hits
        if count and self._counter is not None:
            self._reported_hits = self.hits
            self._counter.add_many(count, self.seconds * 1000)


class ResponseCache:
    """Cached responses by request bytes, limited in size and evicted oldest first."""

    def __init__(self, max_bytes: int = 32 << 20) -> None:
        self.entries: dict[bytes, CachedResponse] = {}
        """The entries. Connections read this dict directly, for speed."""
        self._seen: set[int] = set()
        self._bytes = 0
        self._max_bytes = max_bytes

    def offer(
        self,
        key: bytes,
        status: int,
        head: bytes,
        body: bytes,
        cells: Sequence[Cell],
        max_contact_ms: int = -1,
        tally: RequestCounter | None = None,
    ) -> None:
        """Cache a response if its request has been seen before."""
        if len(body) > MAX_RESPONSE or key in self.entries:
            return
        if max_contact_ms >= 0 and _CONTACT not in head:
            # A stale response without a last-contact header cannot report its age.
            return
        mark = hash(key)
        if mark not in self._seen:
            # Avoid the cost of subscriptions for requests that occur only once.
            if len(self._seen) >= _MAX_SEEN:
                self._seen.clear()
            self._seen.add(mark)
            return
        response = CachedResponse(
            self, key, status, head, body, cells, max_contact_ms, tally
        )
        if response.size > self._max_bytes:
            return
        while self._bytes + response.size > self._max_bytes:
            self.drop(next(iter(self.entries.values())))
        self.entries[key] = response
        self._bytes += response.size
        for cell in cells:
            cell.subscribe(response)

    def drop(self, response: CachedResponse) -> None:
        """Remove a cached response and unsubscribe it from its cells."""
        if self.entries.get(response.key) is not response:
            return
        del self.entries[response.key]
        response.report_hits()
        self._bytes -= response.size
        for cell in response.cells:
            cell.unsubscribe(response)

    def clear(self) -> None:
        """Remove all cached responses, after a leader change, ACL change or reload."""
        for response in list(self.entries.values()):
            self.drop(response)

    def report_hits(self) -> None:
        """Report all cache hits to the metrics. Called once per metrics interval."""
        for response in self.entries.values():
            response.report_hits()

    @property
    def size_bytes(self) -> int:
        """The current size of the cache in bytes."""
        return self._bytes

    @property
    def max_bytes(self) -> int:
        """The size limit of the cache in bytes."""
        return self._max_bytes


class AgentCacheEntry:
    """The latest reply to a ``?cached`` request.

    ``at`` is the fetch time in monotonic seconds, and ``tokens`` is the rate limiter's
    remaining fetches at that time.
    """

    __slots__ = ("_reply", "at", "fresh", "tokens")

    def __init__(self, reply: Reply, at: float, tokens: float) -> None:
        self._reply = reply
        self.at = at
        self.tokens = tokens
        self.fresh = bool(reply.cells)
        for cell in reply.cells:
            cell.subscribe(self)

    @property
    def reply(self) -> Reply:
        """The cached RPC reply."""
        return self._reply

    def fire(self) -> None:
        """Mark the entry as stale because a watched cell changed."""
        self.fresh = False
        self.release()

    def release(self) -> None:
        """Unsubscribe from the reply's watch cells."""
        for cell in self._reply.cells:
            cell.unsubscribe(self)


class AgentCache:
    """The agent cache: the latest reply per request, evicted oldest first.

    ``rate`` (fetches per second) and ``burst`` limit the refreshes of each entry. They
    come from ``cache.entry_fetch_rate`` and ``cache.entry_fetch_max_burst``.
    """

    def __init__(
        self,
        clock: Callable[[], float],
        max_entries: int = 1024,
        rate: float = math.inf,
        burst: int = 2,
    ) -> None:
        self._clock = clock
        self._entries: dict[object, AgentCacheEntry] = {}
        self._max_entries = max_entries
        self.limit(rate, burst)

    def limit(self, rate: float, burst: int) -> None:
        """Set the rate limit for refreshing each entry."""
        self._rate = rate
        self._burst = float(burst)

    def may_fetch(self, entry: AgentCacheEntry) -> bool:
        """Return whether the rate limit allows refreshing an entry now."""
        return self._tokens(entry) >= 1.0

    def _tokens(self, entry: AgentCacheEntry) -> float:
        if math.isinf(self._rate):
            return self._burst
        earned = (self._clock() - entry.at) * self._rate
        return min(entry.tokens + earned, self._burst)

    def get(self, key: object) -> AgentCacheEntry | None:
        """Return the cache entry for a request key, or ``None``."""
        return self._entries.get(key)

    def put(self, key: object, reply: Reply) -> None:
        """Store a reply, using one token of the entry's rate limit."""
        old = self._entries.pop(key, None)
        tokens = self._burst
        if old is not None:
            tokens = self._tokens(old)
            old.release()
        elif len(self._entries) >= self._max_entries:
            self._entries.pop(next(iter(self._entries))).release()
        self._entries[key] = AgentCacheEntry(
            reply, self._clock(), max(tokens - 1.0, 0.0)
        )

    def age(self, entry: AgentCacheEntry) -> int:
        """Return an entry's age in whole seconds, or 0 if it is known to be current."""
        return 0 if entry.fresh else int(self._clock() - entry.at)
