"""The cache of encoded HTTP responses.

The cache maps the bytes of a whole request to the bytes of its response, so a repeated
request costs one lookup and one socket write. A response is cached the second time that
its request is seen.

A cached response to a read in the default consistency mode is served only while this
server holds the leader lease. A cached response to a stale read is served with an
up-to-date ``X-Consul-LastContact`` header. ``calls/cache.py`` removes responses whose
data has changed.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul.calls.cache import Cache, CacheEntry, HitCounter
from pyconsul.calls.repeats import RepeatFilter
from pyconsul.types.messages import Cell

RequestCounter = HitCounter
"""A metric that counts one kind of request and its duration."""

AuditFields = tuple[bytes, bytes]
"""The text for a request's start and completion events in the audit log.

An item is empty if a filter excludes that event.
"""
NO_AUDIT: AuditFields = (b"", b"")

MAX_REQUEST = 2048
"""Size in bytes above which a request bypasses the cache."""

MAX_RESPONSE = 1 << 20
"""Size in bytes above which a response is not cached."""

ANY_CONTACT = 1 << 62
"""The value of ``max_contact_ms`` for a stale read that accepts any staleness."""

FROM_AGENT_CACHE = -2
"""The value of ``max_contact_ms`` that marks the response to a ``?cached`` request.

Such a response can be served without a leader.
"""

TIMED_HITS = 256
"""Sampling interval for timing cache hits. One in this many hits is timed, and the
metrics reuse that duration for the hits in between.
"""

_CONTACT = b"X-Consul-Lastcontact: "
_OVERHEAD = 512  # estimated bytes of Python objects per entry
_MAX_JOINED_BODY = 4096  # bodies up to this size are stored joined to the head


class CachedResponse(CacheEntry):
    """A cached HTTP response, without its status line and ``Date`` header.

    - ``head`` holds the other headers, followed by the body if the body is small.
    - ``body`` holds a large body, and is otherwise ``None``.
    - ``tail`` is set only for a stale read, whose ``X-Consul-LastContact`` value
      changes each time that it is served. The response is then ``head``, the current
      value, and ``tail``.
    - ``hpack`` caches the HTTP/2 encoding of the headers, except for a stale read.
    - ``audit`` holds the request's audit event fields if the audit log is enabled.
    """

    __slots__ = ("audit", "body", "head", "hpack", "max_contact_ms", "status", "tail")

    def __init__(
        self,
        key: bytes,
        status: int,
        head: bytes,
        body: bytes,
        max_contact_ms: int = -1,
        tally: RequestCounter | None = None,
        audit: AuditFields = NO_AUDIT,
    ) -> None:
        size = len(key) + len(head) + len(body) + max(map(len, audit)) + _OVERHEAD
        super().__init__(key, size, tally)
        self.audit = audit
        self.status = status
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
        self.hpack = b""


class ResponseCache(Cache[CachedResponse]):
    """A size-limited cache of responses, keyed by the raw bytes of the request.

    The oldest entry is evicted first.
    """

    def __init__(self, max_bytes: int = 32 << 20) -> None:
        super().__init__(max_bytes=max_bytes)
        self._repeats = RepeatFilter()

    def store_hpack(self, entry: CachedResponse, block: bytes) -> None:
        """Store ``block``, the HTTP/2 (HPACK) encoding of a cached response's headers.

        The block's length is added to the cache's total size.
        """
        entry.hpack = block
        entry.size += len(block)
        self.size_bytes += len(block)

    def offer(
        self,
        key: bytes,
        status: int,
        head: bytes,
        body: bytes,
        cells: Sequence[Cell],
        max_contact_ms: int = -1,
        tally: RequestCounter | None = None,
        audit: AuditFields = NO_AUDIT,
    ) -> None:
        """Cache a response if the same request has been seen before.

        ``key`` is the raw request, and ``head`` holds the response headers. ``cells``
        are the state store's change notifiers for the data in the response; a change to
        any of them invalidates the entry. For a stale read, ``max_contact_ms`` is the
        longest time since leader contact at which the response can be served. ``tally``
        is the metrics counter for cache hits, and ``audit`` is logged for each hit.
        """
        if len(body) > MAX_RESPONSE or key in self.entries:
            return
        if max_contact_ms >= 0 and _CONTACT not in head:
            # A stale response without a last-contact header cannot report its age.
            return
        if self._repeats.is_repeat(key):
            entry = CachedResponse(
                key, status, head, body, max_contact_ms, tally, audit
            )
            self.add(entry, cells)
