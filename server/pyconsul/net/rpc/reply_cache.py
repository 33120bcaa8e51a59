"""The cache of encoded RPC replies on a server.

The key is the encoded request, which includes the ACL token, and the value is the
encoded reply. A cached reply is always the same as a freshly computed reply, because
the cache follows the rules of the HTTP response cache:

- ``calls/cache.py`` removes a reply when its data or token changes.
- A read in the default consistency mode is served from the cache only while this server
  holds the leader lease.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any

from pyconsul.calls.cache import Cache, CacheEntry
from pyconsul.calls.repeats import RepeatFilter
from pyconsul.types.messages import Reply
from pyconsul_support.limits import Limit

CACHED_REPLIES_BYTES = Limit(32 << 20, "rpc_cached_replies_bytes")
"""Encoded RPC replies that a server caches; the oldest reply is evicted."""
MAX_REQUEST = 2048
"""Size in bytes above which a request bypasses the cache."""
MAX_REPLY = 256 << 10
"""Size in bytes above which a reply is not cached."""

_CACHED_METHODS = ("KVS.", "Catalog.", "Health.")
"""Prefixes of the RPC methods whose replies can be cached.

For these methods, the state store reports every change that could affect a reply.
"""
_OVERHEAD = 700  # Estimated bytes of Python objects per entry.


class _CachedReply(CacheEntry):
    """A cached, encoded reply.

    For a stale read, ``stale_reply`` also holds the reply as an object, so that its
    ``LastContact`` can be updated.
    """

    __slots__ = ("body", "stale_reply")

    def __init__(
        self, key: Hashable, size: int, body: bytes, stale_reply: Reply | None
    ) -> None:
        super().__init__(key, size)
        self.body = body
        self.stale_reply = stale_reply


class ReplyCache(Cache[_CachedReply]):
    """A size-limited cache of replies. A reply is cached when its request repeats."""

    def __init__(self) -> None:
        super().__init__(max_bytes=CACHED_REPLIES_BYTES)
        self.has_lease: Callable[[], bool] = lambda: False
        """Returns whether reads in the default consistency mode can use the cache."""
        self.contact_ms: Callable[[], int] = lambda: -1
        """Returns the milliseconds since the last contact with the leader, or -1 if
        stale reads cannot use the cache.
        """
        self._repeats = RepeatFilter()

    def find(self, method: str, request: bytes) -> bytes | Reply | None:
        """Return the cached, encoded reply to an RPC request.

        Return ``None`` if no reply is cached or it cannot be served now. A cached reply
        to a stale read can have an outdated ``LastContact``. In that case, return an
        updated ``Reply`` object, which the caller must encode.
        """
        entry = self.entries.get((method, request))
        if entry is None or (entry.expiring and entry.expiring.has_expired()):
            return None
        reply = entry.stale_reply
        if reply is None:
            if not self.has_lease():
                return None
            entry.hits += 1
            return entry.body
        contact_ms = self.contact_ms()
        if contact_ms < 0:
            return None
        entry.hits += 1
        if contact_ms == reply.last_contact_ms:
            return entry.body
        return Reply(
            reply.value,
            reply.index,
            last_contact_ms=contact_ms,
            filtered=reply.filtered,
            permissions=reply.permissions,
        )

    def offer(
        self, method: str, request: bytes, args: Any, reply: Reply, body: bytes
    ) -> None:
        """Cache the encoded reply ``body`` if it is cacheable and its request recurs.

        The reply must have been read from the state store in the current event loop
        iteration.
        """
        key = method, request
        if (
            reply.cells
            and reply.cacheable
            and reply.known_leader
            and method.startswith(_CACHED_METHODS)
            and not args.min_query_index
            and not args.require_consistent
            and len(body) <= MAX_REPLY
            and self._repeats.is_repeat(key)
        ):
            size = len(request) + len(body) + _OVERHEAD
            stale_reply = reply if args.allow_stale else None
            cells = *reply.cells, *reply.index_cells
            self.add(_CachedReply(key, size, body, stale_reply), cells)
