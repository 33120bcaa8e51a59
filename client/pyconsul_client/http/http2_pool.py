"""Spreads requests over a few HTTP/2 connections, if the server supports HTTP/2.

With TLS, HTTP/2 is negotiated with ALPN. Without TLS, the pool sends the HTTP/2
preface, which a pyconsul agent accepts and Consul rejects with a 400. After a
rejection, the client uses HTTP/1.1 until a request fails with a connection error. The
server might then have been replaced, so the pool tries HTTP/2 again.

Each connection reserves 32 streams for initial reads, so blocking queries cannot occupy
every stream. A request whose connection closes is retried once.

Initial reads from a distant server use several connections. Each starts with a small
congestion window, and a lost packet delays all of its streams by at least a round trip.
Blocking queries fill the oldest connection, so that the others can close. These
connections are marked as optional. A pyconsul agent closes them if their address has
used half of its limit, which leaves the rest to other programs behind a NAT gateway.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from typing import TYPE_CHECKING

import anyio

from pyconsul_support.http2 import hpack

from ..errors import ConnectionRefusedByLimitError, TransportError, UnansweredError
from .asyncio_connection import encode_target
from .responses import Response

if TYPE_CHECKING:
    from .http2_connection import Connect, Http2Connection

FETCHES_MAX = 32
"""The maximum number of concurrent non-blocking requests.

Blocking queries leave this many streams free.
"""
DISTANT_S = 0.04
"""The round-trip time from which waiting, rather than CPU time, limits the client."""
DISTANT_FETCHES_MAX = 512
"""Replaces ``FETCHES_MAX`` if responses take at least ``DISTANT_S``."""
SPREAD_CONNECTIONS, SPREAD_STREAMS = 24, 12
"""A distant server gets up to this many connections, one per this many fetches."""
LATE_FACTOR = 1.3
"""A connection is late if it needs this many times as long as the fastest to open."""
STREAMS_MAX = 1000
"""The maximum concurrent requests per connection, even if the server allows more."""
RETRY_S = 60.0
"""Seconds to wait before opening another connection after a failed HTTP/2 handshake."""
_ASSUMED_STREAMS = 100  # RFC 9113, section 6.5.2 recommends at least this.


class Http2Pool:
    """The HTTP/2 connections to one server."""

    def __init__(
        self,
        connect: Connect,
        header_lines: Callable[[], bytes],
        *,
        is_tls: bool,
        max_connections: int,
        is_enabled: bool,
        is_local: bool = False,
        max_fetch_connections: int = SPREAD_CONNECTIONS,
    ) -> None:
        """Create an empty pool; ``header_lines`` returns HTTP/1.1 request headers."""
        self._connect = connect
        self._header_lines = header_lines
        scheme = b"https" if is_tls else b"http"
        self._start = hpack.encode([(b":method", b"GET"), (b":scheme", scheme)])
        self._encoded = (b"", b"")
        self._max_connections = max_connections
        self._max_fetch_connections = min(max_fetch_connections, SPREAD_CONNECTIONS)
        self._spreads_from = -math.inf
        """When optional connections can be opened again, after one was closed."""
        self._accepted = (0, -math.inf)
        """A temporary connection limit, and the monotonic time at which it expires.

        It is set when the server rejects an additional connection.
        """
        self._streams = _ASSUMED_STREAMS
        self._is_enabled = is_enabled
        self._http1_until = -math.inf if is_enabled else math.inf
        self._connections: list[Http2Connection] = []
        self._fetches = anyio.Semaphore(FETCHES_MAX, fast_acquire=True)
        self._distant_fetches = anyio.Semaphore(DISTANT_FETCHES_MAX, fast_acquire=True)
        self._round_trip_s = 0.0 if is_local else math.inf
        """The fastest handshake so far."""

    @property
    def is_active(self) -> bool:
        """Whether the pool uses HTTP/2, that is, it has not fallen back to HTTP/1.1."""
        return self._http1_until == -math.inf

    @property
    def capacity(self) -> int:
        """The maximum number of concurrent blocking queries in the pool."""
        return self._connection_limit() * self._room(is_blocking=True)

    def forget_server(self) -> None:
        """Forget that the server rejected HTTP/2, so the next request retries it."""
        if self._is_enabled:
            self._http1_until = min(self._http1_until, anyio.current_time())

    async def fetch(
        self, target: str, within: float, *, is_distant: bool = False
    ) -> Response | None:
        """Send a ``GET`` that is not a blocking query, and return the response.

        Return ``None`` if the caller must use HTTP/1.1 instead. ``within`` is the
        timeout in seconds. Raises the same errors as ``get``.
        """
        if self._is_http1():
            return None
        async with self._distant_fetches if is_distant else self._fetches:
            return await self.get(target, within, is_blocking=False)

    async def get(
        self, target: str, within: float, *, is_blocking: bool = True
    ) -> Response | None:
        """Send ``GET target``; return the response, or ``None`` if HTTP/1.1 must be
        used.

        A request that loses its connection is repeated once. Raises ``TransportError``,
        and ``ConnectionRefusedByLimitError`` if the pool is full.
        """
        can_retry, ready = True, None
        while not self._is_http1():
            connection, ready = ready or self._choose(is_blocking), None
            connection.load += 1
            connection.fetches += not is_blocking
            try:
                if not connection.settled.is_set():
                    if ready := await self._substitute(connection, is_blocking, within):
                        continue
                    was_distant = self._is_distant()
                    await self._wait_for(connection, within)
                    if self._is_distant() and not was_distant:
                        continue  # The requests can now be spread.
                if connection.has_free_stream:
                    self._http1_until = -math.inf
                    return await connection.get(self._block(target), within)
            except UnansweredError:
                if connection.connect_error is None and (
                    connection.is_optional or not connection.is_established
                ):
                    await self._fall_back(connection)
                elif can_retry:
                    can_retry = False
                else:
                    raise
            finally:
                connection.load -= 1
                connection.fetches -= not is_blocking
        return None

    async def aclose(self) -> None:
        """Close all connections. The pool remains usable."""
        while self._connections:
            await self._connections.pop().aclose()

    def _is_http1(self) -> bool:
        return not self.is_active and anyio.current_time() < self._http1_until

    def _connection_limit(self) -> int:
        accepted, until = self._accepted
        return accepted if anyio.current_time() < until else self._max_connections

    def _room(self, is_blocking: bool) -> int:
        streams = self._streams
        return streams - min(FETCHES_MAX, streams // 2) if is_blocking else streams

    def _choose(self, is_blocking: bool) -> Http2Connection:
        """Return a connection with a free stream, opening one if necessary.

        Raises ``ConnectionRefusedByLimitError`` if the pool has reached its connection
        limit.
        """
        room = self._room(is_blocking)
        # A pool without blocking queries has a limit of 0.
        limit = self._connection_limit() or self._max_fetch_connections
        candidates = self._connections
        spreads = self._is_distant() and not is_blocking
        if spreads:
            candidates = [each for each in candidates if each.fetches < SPREAD_STREAMS]
            is_full = self._count_usable() >= min(limit, SPREAD_CONNECTIONS)
            spreads = not is_full and anyio.current_time() >= self._spreads_from
            if not spreads:
                candidates += sorted(self._connections, key=lambda each: each.fetches)
        for connection in candidates:
            load = connection.load
            if load < room and load < connection.max_streams and connection.is_usable:
                return connection
        self._connections = [
            candidate for candidate in self._connections if not candidate.is_closed
        ]
        if self._count_usable() >= limit:
            raise ConnectionRefusedByLimitError("too many concurrent requests")
        # A program that uses only HTTP/1.1 starts faster without this module.
        from .http2_connection import Http2Connection

        connection = Http2Connection(
            self._connect, is_additional=self._is_connected(), is_optional=spreads
        )
        self._connections.append(connection)
        return connection

    def _is_distant(self) -> bool:
        return DISTANT_S <= self._round_trip_s < math.inf and self._is_connected()

    def _is_connected(self) -> bool:
        return any(each.is_established and each.is_usable for each in self._connections)

    def _count_usable(self) -> int:
        return sum(connection.is_usable for connection in self._connections)

    async def _substitute(
        self, connection: Http2Connection, is_blocking: bool, within: float
    ) -> Http2Connection | None:
        """Return an open connection instead of a distant one whose handshake is late.

        TCP needs about a second to repeat a lost packet of a handshake.
        """
        if not self._is_distant():
            return None
        fastest_s = min(each.connect_s for each in self._connections)
        with anyio.move_on_after(min(within, fastest_s * LATE_FACTOR)):
            await connection.settled.wait()
            return None
        room = self._room(is_blocking)
        ready = (
            each
            for each in self._connections
            if each.settled.is_set() and each.has_free_stream and each.load < room
        )
        return min(ready, key=lambda each: each.fetches, default=None)

    async def _wait_for(self, connection: Http2Connection, within: float) -> None:
        """Wait up to ``within`` seconds until a new connection accepts requests.

        After a handshake, the pool adopts the server's limit of concurrent streams.
        Raises ``TransportError`` on timeout.
        """
        with anyio.move_on_after(within):
            await connection.settled.wait()
        if not connection.settled.is_set():
            raise TransportError(f"no response within {within:g} s")
        if connection.connect_error is not None:
            # A shared exception would collect the tracebacks of all waiters.
            raise copy.copy(connection.connect_error)
        if not connection.is_usable:
            await self._fall_back(connection)
        elif connection.is_established:
            self._streams = min(connection.max_streams, STREAMS_MAX)
            self._round_trip_s = min(self._round_trip_s, connection.round_trip_s)

    async def _fall_back(self, connection: Http2Connection) -> None:
        """Handle a failed handshake.

        If the server supports only HTTP/1.1, the pool falls back to HTTP/1.1. Any other
        failure has an effect for ``RETRY_S`` seconds. During that time, a pool with a
        working connection opens no more connections, and one without uses HTTP/1.1.
        After the loss of an optional connection, it only opens no more of those.
        """
        await connection.aclose()
        retry_at = anyio.current_time() + RETRY_S
        if connection.is_http1_only:
            self._http1_until = math.inf
        elif connection.is_optional:
            self._spreads_from = retry_at
        elif self._is_connected():
            self._accepted = (self._count_usable(), retry_at)
        else:
            self._http1_until = retry_at

    def _block(self, target: str) -> bytes:
        lines = self._header_lines()
        if lines is not self._encoded[0]:
            parts = [line.partition(b":") for line in lines.splitlines()]
            fields = {name.lower(): value.strip() for name, _, value in parts}
            authority = (b":authority", fields.pop(b"host"))
            self._encoded = (lines, hpack.encode([authority, *fields.items()]))
        path = hpack.encode_field(b":path", encode_target(target))
        return self._start + path + self._encoded[1]
