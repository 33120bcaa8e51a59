"""The state that all HTTP connections share: limits, caches and coalesced reads."""

from __future__ import annotations

import asyncio
import time
from functools import cached_property
from typing import TYPE_CHECKING, Protocol, cast
from wsgiref.handlers import format_date_time

from pyconsul.acl.resolver import Resolver
from pyconsul.http.app import STATUS_LINES, HttpApp
from pyconsul.http.options import HttpOptions
from pyconsul.http.response_cache import (
    FROM_AGENT_CACHE,
    CachedResponse,
    RequestCounter,
)
from pyconsul.http.routing import Request, Routes
from pyconsul.http.server_errors import ServerErrors
from pyconsul.http.wire.blocking_coalescing import CoalescedBlockingRead
from pyconsul.http.wire.coalescing import SLOW_S, CoalescedRead, RequestCoalescer
from pyconsul.http.wire.header_cache import HeaderCache
from pyconsul.http.wire.http2_format import HeadEncoder
from pyconsul.http.wire.request_log import log_cache_hit
from pyconsul.http.wire.slow_clients import SlowClient, WriteBacklog
from pyconsul.lib.request_queue import RequestQueue, request_queue
from pyconsul.types.messages import Caller
from pyconsul_support.keepalive import enable_keepalive
from pyconsul_support.limits import Limit
from pyconsul_support.system.listen import BACKLOG, peer_address

if TYPE_CHECKING:
    from pyconsul.http.audit.log import AuditLog

ROLE_SECONDS = 0.001
"""Seconds for which cache hits reuse the last check of the leader lease and of the time
since leader contact. This is safe because the lease expires long before another server
can become the leader.
"""

CLIENT_CONNECTIONS = Limit(200, "http_conns_per_client")
"""HTTP connections from one address (`limits.http_max_conns_per_client`); more get
status 429.
"""

FIRST_REQUEST_S = 1.0
"""Seconds for which a restart waits for the first request of a TLS connection."""


class RequestMetrics(Protocol):
    """Records the number and duration of HTTP requests."""

    def __call__(self, request: Request, began: float) -> None:
        """Record a finished request that started at ``perf_counter`` time ``began``."""
        ...

    def tally(self, request: Request) -> RequestCounter:
        """Return the counter for cache hits on requests like ``request``."""
        ...


class ServerContext:
    """The part of an ``HttpServer`` that its connections use."""

    def __init__(
        self,
        caller: Caller,
        routes: Routes,
        options: HttpOptions,
        resolver: Resolver | None = None,
    ) -> None:
        self.app = HttpApp(caller, routes, options, resolver)
        self.loop: asyncio.AbstractEventLoop = cast("asyncio.AbstractEventLoop", None)
        self.coalescer = RequestCoalescer()
        self.app.on_invalidate = self._release_waits
        self.head_encoder = HeadEncoder()
        self.header_cache = HeaderCache()
        self.write_backlog = WriteBacklog()
        self._watching_flights = False
        self._connections: dict[SlowClient, str] = {}  # with their remote addresses
        self._clients: dict[str, int] = {}
        self._status_prefixes: dict[int, bytes] = {}
        self._date_until = 0.0
        self._role_until = 0.0
        self._has_lease = False
        self._contact_ms = -1
        self.errors = ServerErrors()
        self.ends_tls_connections = False
        """Whether each HTTPS/1.1 response closes its connection, because no other
        process can continue a TLS session.
        """
        self._backlog_until = 0.0
        self.logs_requests = False
        """Whether a log has the debug level. A flag is cheaper than asking a logger."""
        self.audit: AuditLog | None = None
        """The audit log, which must be set before the first listener starts."""
        self.measure: RequestMetrics | None = None
        """Records each request when its response is sent. Cache hits are reported in
        batches by ``ResponseCache.report_hits``.
        """

    @cached_property
    def requests(self) -> RequestQueue:
        """The queue in which work waits while the agent is overloaded."""
        return request_queue(self.loop)

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self._connections)

    @property
    def most_connections(self) -> int:
        """The highest number of connections from a single client address."""
        return max(self._clients.values(), default=0)

    def admit(
        self, connection: SlowClient, transport: asyncio.BaseTransport
    ) -> tuple[str, bytes] | None:
        """Register a connection, and return its IP address and its audit log address.

        Return ``None`` if the IP address has reached its connection limit.
        """
        peer = transport.get_extra_info("peername")
        is_tcp = isinstance(peer, tuple)
        remote = peer_address(cast("tuple[object, ...]", peer)) if is_tcp else ""
        if remote:
            count = self._clients.get(remote, 0)
            limit = self.app.options.max_conns_per_client
            if limit and count >= limit and count >= limit + self.extra_connections():
                CLIENT_CONNECTIONS.reached()
                return None
            self._clients[remote] = count + 1
            enable_keepalive(transport.get_extra_info("socket"))
        self._connections[connection] = remote
        return remote, b"" if self.audit is None else self.audit.peer(transport)

    def extra_connections(self) -> int:
        """Return by how much a client can exceed its limits just after a pause.

        The connections that have waited arrive together, through no fault of theirs.
        """
        return BACKLOG if self.loop.time() < self._backlog_until else 0

    def is_crowded(self, remote: str) -> bool:
        """Return whether an IP address has more than half of its connection limit."""
        return (
            0 < self.app.options.max_conns_per_client < 2 * self._clients.get(remote, 0)
        )

    def leave(self, connection: SlowClient) -> None:
        """Unregister a closed connection."""
        self.write_backlog.remove(connection)
        if remote := self._connections.pop(connection, ""):
            count = self._clients[remote] - 1
            if count:
                self._clients[remote] = count
            else:
                del self._clients[remote]

    def begin_coalescing(
        self, key: bytes, request: Request
    ) -> CoalescedRead | CoalescedBlockingRead | None:
        """Register a running request so that identical requests can share its response.

        ``key`` holds the raw bytes by which identical requests are recognized.
        """
        if request.coalesce_s:
            # Another server's reply could predate requests that subscribe later.
            leads = self.app.has_lease()
            return self.coalescer.begin_wait(key, request, self.loop) if leads else None
        flight = self.coalescer.begin(key, request, self.loop.time())
        if flight is not None and not self._watching_flights:
            self._watching_flights = True
            self.loop.call_later(SLOW_S, self._watch_flights)
        return flight

    def _release_waits(self) -> None:
        if self.coalescer.subscribers:
            self.loop.call_soon(self.coalescer.release_waits)

    def _watch_flights(self) -> None:
        self.coalescer.release_slow(self.loop.time())
        self._watching_flights = bool(self.coalescer)
        if self._watching_flights:
            self.loop.call_later(SLOW_S, self._watch_flights)

    def use_cached(
        self, cached: CachedResponse, peer: bytes, transport: asyncio.BaseTransport
    ) -> bytes | None:
        """Count and log a cache hit, and return its head and any small body.

        Return ``None`` if the response cannot be served now, because this server lacks
        the leader lease, its data is too stale or the request's token has expired.
        """
        if cached.expiring is not None and cached.expiring.has_expired():
            return None
        now = self.loop.time()
        if now >= self._role_until:
            self._role_until = now + ROLE_SECONDS
            self._has_lease = self.app.has_lease()
            self._contact_ms = self.app.contact_ms()
            self.status_prefix(cached.status)  # Renews the date.
        lead = self._status_prefixes.get(cached.status)
        if lead is None:
            lead = self.status_prefix(cached.status)
        if cached.tail is None:
            if not (self._has_lease or cached.max_contact_ms == FROM_AGENT_CACHE):
                return None
            head = lead + cached.head
        elif 0 <= self._contact_ms <= cached.max_contact_ms:
            head = b"%b%b%d%b" % (lead, cached.head, self._contact_ms, cached.tail)
        else:
            return None
        cached.hits += 1
        if self.audit is not None:
            self.audit.record_hit(cached.audit, peer, cached.status)
        if self.logs_requests:
            log_cache_hit(self.app, cast("bytes", cached.key), cached.status, transport)
        return head

    def status_prefix(self, status: int) -> bytes:
        """Return the status line and ``Date`` header, cached for the current second."""
        now = self.loop.time()
        if now >= self._date_until:
            self._date_until = now + 1.0 - time.time() % 1.0
            self._status_prefixes.clear()
        lead = self._status_prefixes.get(status)
        if lead is None:
            date = format_date_time(None).encode()
            lead = STATUS_LINES[status] + b"Date: " + date + b"\r\n"
            self._status_prefixes[status] = lead
        return lead
