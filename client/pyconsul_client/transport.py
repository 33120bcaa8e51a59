"""The client's HTTP transport, for ordinary requests and for live queries.

A live query (a ``View``) keeps a result up to date by repeating a blocking query.
Each blocking query reserves its own connection or stream, which is called a *lane*.
``fetch`` sends the non-blocking requests of live queries. ``request`` sends API calls
on a pool of HTTP/1.1 connections, with a separate queue for session renewals. It does
not use httpx, whose pool needs quadratic time for concurrent requests.

- If the agent supports HTTP/2, lanes and fetches are streams on a few connections.
- Otherwise, each lane is an HTTP/1.1 connection, and fetches share a small pool. The
  lanes stay a little below the agent's limit of connections per client.

A live query that cannot get a lane polls instead, and the transport then logs one
warning.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import cached_property, partial
from typing import TYPE_CHECKING, Protocol

import anyio
import anyio.lowlevel

from pyconsul_support.timeouts import IdleTimeout, for_target, names_datacenter

from .caller import Requester
from .errors import (
    ConnectionRefusedByLimitError,
    ProtocolError,
    TransportError,
    UnansweredError,
    system_error,
)
from .http import not_found
from .http.anyio_connection import Connection, stream_connector
from .http.asyncio_connection import (
    FastConnection,
    KeepAliveConnection,
    connector,
    encode_headers,
    header_lines,
    is_asyncio,
)
from .http.connection_limit import (
    CROWDED_WAIT_S,
    HEADROOM,
    MODEST,
    agent_limit,
    allowed_by_open_files,
    share_of,
)
from .http.fetch_pool import FetchPool, FetchRequest
from .http.http1_pool import IdleConnections, Slots
from .http.http2_pool import (
    DISTANT_FETCHES_MAX,
    DISTANT_S,
    FETCHES_MAX,
    SPREAD_CONNECTIONS,
    Http2Pool,
)
from .http.local_datacenter import LocalDatacenter
from .http.responses import MAX_REDIRECTS, REDIRECTS, Response, redirect_target
from .http.responses import REQUEST_TIMEOUT as REQUEST_TIMEOUT
from .options import Options

if TYPE_CHECKING:
    import ssl

    from .blocking.overflow import OverflowPolls

_log = logging.getLogger("pyconsul_client")

POOL_SIZE = 8
DISTANT_POOL_SIZE = 64
"""Replaces ``POOL_SIZE`` for fetches that cross a slow link.

Blocking queries take these connections over. A transport without any opens fewer.
"""
CALLS_MAX = 32
"""The maximum number of concurrent API calls that do not block; others are queued."""
YIELD_S = 0.25
"""Seconds for which another request pauses while session renewals are queued."""
_RENEWAL = "/v1/session/renew/"
_BLOCKING = re.compile(r"[?&](?:index=0*[1-9]|hash=\w)").search
LIMIT_CHECK_S = 15.0
"""The initial interval in seconds between checks of the agent's connection limit.

The limit is checked while some queries are polled for lack of a free connection.
"""
LIMIT_CHECK_MAX_S = 3600.0
_LIMIT_TIMEOUT_S = 10.0
LIMIT_HINT = 100
"""The number of open blocking-query connections that counts as near the agent's limit.

Above it, a connection that closes without a response is assumed to have hit that limit.
"""
USER_AGENT = "pyconsul-client"


class Lane(Protocol):
    """A connection or HTTP/2 stream reserved for one loop of blocking queries."""

    @property
    def surplus(self) -> bool:
        """Whether this connection must close because of a lowered connection limit."""
        ...

    async def get(self, target: str, within: float) -> Response:
        """Send a GET request for the URL path ``target`` and return the response.

        ``within`` is the timeout in seconds. Raises TransportError if the request
        fails.
        """
        ...

    async def aclose(self) -> None:
        """Close the connection or stream, so another live query can reserve one."""
        ...


class Transport(Requester, Protocol):
    """The interface through which ``Client`` sends requests; tests can replace it."""

    async def fetch(self, target: str, within: float) -> Response:
        """Send a GET request that is not a blocking query, and return the response.

        ``target`` is the URL path with its query string, and ``within`` is the timeout
        in seconds.
        """
        ...

    def lane(self) -> Lane | None:
        """Reserve a blocking query connection or stream; ``None`` if none is free."""
        ...

    async def aclose(self) -> None:
        """Close every connection."""
        ...


class HttpTransport:
    """The default transport: HTTP over TCP, TLS or a Unix socket."""

    def __init__(
        self,
        options: Options,
        max_lanes: int | None = None,
        *,
        http2: bool = True,
        warn: Callable[[str], None] = _log.warning,
        max_fetch_connections: int | None = None,
    ) -> None:
        """Create the transport, with up to ``max_lanes`` blocking-query connections.

        By default, that limit is derived from the agent's connection limit. ``warn`` is
        called once if some queries must be polled because no connection is free.

        ``max_fetch_connections`` limits the connections if ``max_lanes`` is 0.
        """
        self._options = options
        self._warn: Callable[[str], None] | None = warn
        self._contexts: dict[str, ssl.SSLContext] = {}
        self._loop: object = None
        self._headers = header_lines(options, USER_AGENT)
        # A low lane limit is meant to save connections, so it also caps the pool.
        most = max_lanes or DISTANT_POOL_SIZE
        if max_lanes == 0:
            most = min(max_fetch_connections or SPREAD_CONNECTIONS, SPREAD_CONNECTIONS)
        self._slots = anyio.Semaphore(min(POOL_SIZE, most), fast_acquire=True)
        self._all_slots = anyio.Semaphore(most, fast_acquire=True)
        self._datacenter = LocalDatacenter(partial(self.follow, self._fetch))
        self._is_local = options.is_local
        self._fastest_s = math.inf
        """The fastest fetch from another host or datacenter."""
        self._is_distant = False
        self._fetch_pool = FetchPool()
        self._calls = Slots(CALLS_MAX)
        self._crowded_calls = Slots(POOL_SIZE // 2)
        self._renewals = Slots(POOL_SIZE)
        self._idle = IdleConnections(self.connection)
        self._lanes: set[_HttpLane] = set()
        self._configured_lanes = max_lanes
        self._agent_limit: int | None = None
        self._limit_lock = anyio.Lock(fast_acquire=True)
        self._limit_check_at = -float("inf")
        self._limit_check_s = LIMIT_CHECK_S
        self.max_lanes: int = (
            min(MODEST, allowed_by_open_files()) if max_lanes is None else max_lanes
        )
        """The current limit of connections for blocking queries."""
        self.trims: int = 0
        """The number of times that rejected connections have lowered ``max_lanes``."""
        self.http2 = Http2Pool(
            stream_connector(options, lambda: self._tls("h2")),
            self._headers,
            is_tls=options.tls,
            max_connections=self.max_lanes,
            is_enabled=http2,
            is_local=self._is_local,
            max_fetch_connections=most,
        )

    @cached_property
    def overflow(self) -> OverflowPolls:
        """Polls for the queries that get no lane; most programs never need it."""
        from .blocking.overflow import OverflowPolls

        return OverflowPolls(self.fetch)

    async def request(
        self,
        method: str,
        target: str,
        *,
        body: bytes = b"",
        headers: Mapping[str, str] | None = None,
        within: float = REQUEST_TIMEOUT,
    ) -> Response:
        """Send an HTTP request to the agent and return the response.

        ``target`` is the URL path with its query string, and ``within`` is the timeout
        in seconds. Raises TransportError if the request fails.
        """
        self._check_loop()
        is_read = method in ("GET", "HEAD")
        try:
            if method == "GET" and not headers and _BLOCKING(target):
                return await self._block(target, within)
            if target.startswith(_RENEWAL):
                slots = self._renewals
            elif len(self._lanes) > MODEST and not self.http2.is_active:
                # The lanes leave only a few of the agent's connections.
                slots = self._crowded_calls
            else:
                slots = self._calls
            send = partial(self._call, method, body, headers)
            return await slots.run(
                partial(self._exchange, send, target, redirects=is_read), within
            )
        except TransportError as error:
            label = f'{method.capitalize()} "{self._options.url}{target}"'
            kind = ProtocolError if isinstance(error, ProtocolError) else TransportError
            raise kind(f"{label}: {_reason(error, self._options)}") from error

    def _check_loop(self) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            loop = anyio.lowlevel.current_token()
        if loop != self._loop:
            if self._loop is not None and (self._idle or self._calls.requests):
                raise RuntimeError(
                    "this Client has connections on another event loop; create one "
                    "Client for each loop, or use SyncClient in synchronous code"
                )
            self._loop = loop

    async def _call(
        self,
        method: str,
        body: bytes,
        headers: Mapping[str, str] | None,
        target: str,
        within: float,
    ) -> Response:
        if self._renewals.has_backlog and _RENEWAL not in target:
            await self._yield_to_renewals()
        lines = b""
        if headers:
            lines = encode_headers(self._options, {"User-Agent": USER_AGENT, **headers})
        is_read = method in ("GET", "HEAD")
        connection = await self._idle.take()
        try:
            return await connection.ask(
                *(method, target, within, None if is_read and not body else body),
                headers=lines,
                may_repeat=is_read,
                decompresses=not (
                    headers and "accept-encoding" in map(str.lower, headers)
                ),
            )
        finally:
            await self._idle.put(connection)

    async def _yield_to_renewals(self) -> None:
        """Let queued renewals go first, because they also compete for CPU time."""
        for _ in range(5):
            if self._renewals.has_backlog:
                await anyio.sleep(YIELD_S / 5)

    async def _block(self, target: str, within: float) -> Response:
        """Send one blocking query on a lane, or poll if no lane is free."""
        started_at = anyio.current_time()
        if len(self._lanes) < self.lane_limit:
            lane = _HttpLane(self, self._idle.take)
            self._lanes.add(lane)
            try:
                with contextlib.suppress(ConnectionRefusedByLimitError):
                    return await lane.get(target, within)
            finally:
                self.release(lane)
                if lane.connection is not None:
                    await self._idle.put(lane.connection)
        return await self.overflow.block(target, started_at, within)

    async def fetch(self, target: str, within: float) -> Response:
        """Send a GET request that is not a blocking query, and return the response.

        The request uses a shared connection. ``target`` is the URL path with its query
        string, and ``within`` is the timeout in seconds.
        """
        started_at = anyio.current_time()
        response = await self.follow(self._fetch, target, within)
        if not self._is_local or names_datacenter(target):
            self._note_latency(anyio.current_time() - started_at)
        return response

    def _note_latency(self, seconds: float) -> None:
        """Send more fetches at once if even the fastest one was slow."""
        if seconds < self._fastest_s and not self._configured_lanes:
            self._fastest_s, self._is_distant = seconds, seconds >= DISTANT_S
            workers = DISTANT_FETCHES_MAX if self._is_distant else FETCHES_MAX
            self._fetch_pool.resize(workers)

    def soon(self, question: FetchRequest) -> bool:
        """Queue the non-blocking ``GET`` request ``question`` for a background worker.

        Return ``True`` if it was queued. Return ``False`` if the event loop is not
        asyncio, which the workers require.
        """
        if not is_asyncio():
            return False
        self._fetch_pool.add(question)
        return True

    async def _fetch(self, target: str, within: float) -> Response:
        response = await self.http2.fetch(target, within, is_distant=self._is_distant)
        if response is not None:
            return response
        # The larger pool must stay well below the agent's connection limit.
        has_room = self._is_distant and len(self._lanes) < MODEST and not self.trims
        small_pool = contextlib.nullcontext() if has_room else self._slots
        async with small_pool, self._all_slots:
            if self._renewals.has_backlog:
                await self._yield_to_renewals()
            connection = await self._idle.take()
            trims = self.trims
            try:
                return await connection.get(target, within)
            except ConnectionRefusedByLimitError as error:
                raise self._limit_error(error, trims) from error
            except TransportError as error:
                if isinstance(error, UnansweredError) and self.is_near_limit:
                    raise self._limit_error(error, trims) from error
                self.http2.forget_server()
                raise
            finally:
                await self._idle.put(connection)

    @property
    def lane_limit(self) -> int:
        """The current maximum number of concurrent blocking queries."""
        return self.http2.capacity if self.http2.is_active else self.max_lanes

    @property
    def max_wait(self) -> float:
        """The seconds for which a blocking query should last at most."""
        if len(self._lanes) <= MODEST or self.http2.is_active:
            return math.inf
        is_crowded = len(self._lanes) * 2 > share_of(self._agent_limit) - HEADROOM
        return CROWDED_WAIT_S if is_crowded else math.inf

    def lane(self) -> Lane | None:
        """Reserve a connection or HTTP/2 stream for blocking queries, and return it.

        Return ``None`` if the maximum number of them is already reserved.
        """
        if len(self._lanes) >= self.lane_limit:
            return None
        lane = _HttpLane(self, self._spare_connection)
        self._lanes.add(lane)
        return lane

    async def _spare_connection(self) -> KeepAliveConnection:
        # Idle connections also count toward the agent's limit.
        return await self._idle.take(leave=POOL_SIZE)

    async def extra_lane(self) -> Lane | None:
        """Reserve a connection or HTTP/2 stream for blocking queries, and return it.

        Return ``None`` if none is free, and log a warning the first time that happens.
        On HTTP/1.1, this method periodically asks the agent for its connection limit
        before it reserves a connection. ``HttpTransport.lane`` never sends that
        request.
        """
        if self._configured_lanes == 0:
            return None
        if not self.http2.is_active and anyio.current_time() >= self._limit_check_at:
            async with self._limit_lock:
                if anyio.current_time() >= self._limit_check_at:
                    await self._check_limit()
        lane = self.lane()
        if lane is None and self._warn is not None:
            self._warn(
                f"only {self.lane_limit} lookups can use blocking queries, so the "
                f"others are polled and show changes late; {self._remedy()}"
            )
            self._warn = None
        return lane

    async def _check_limit(self) -> None:
        if self._configured_lanes is None:
            with contextlib.suppress(TransportError):
                response = await self.fetch("/v1/agent/self", _LIMIT_TIMEOUT_S)
                self._agent_limit = agent_limit(response)
        self.max_lanes = self._allowed_connections()
        self._limit_check_at = anyio.current_time() + self._limit_check_s
        self._limit_check_s = min(self._limit_check_s * 2, LIMIT_CHECK_MAX_S)

    def _allowed_connections(self) -> int:
        if self._configured_lanes is not None:
            return self._configured_lanes
        return min(share_of(self._agent_limit), allowed_by_open_files())

    def _remedy(self) -> str:
        """Say which setting to change so that all queries can block instead of poll."""
        if self.max_lanes == self._configured_lanes:
            return "raise max_conns_per_host (max_lanes in the client library)"
        if self.max_lanes == allowed_by_open_files():
            return "raise the limit of open files (ulimit -n)"
        remedy = "raise limits.http_max_conns_per_client on the agent"
        if self.http2.is_active:
            return remedy
        if self._agent_limit is None:
            remedy += " and give the token agent:read so that it can read the limit"
        return remedy if self._options.tls else f"{remedy}, or use HTTPS"

    def release(self, lane: _HttpLane) -> None:
        """Stop counting ``lane`` as reserved for blocking queries."""
        self._lanes.discard(lane)

    @property
    def lanes(self) -> int:
        """The number of connections or streams reserved for blocking queries."""
        return len(self._lanes)

    async def aclose(self) -> None:
        """Close every connection."""
        await self._fetch_pool.aclose()
        for lane in list(self._lanes):
            await lane.aclose()
        await self.http2.aclose()
        await self._idle.aclose()

    def _tls(self, protocol: str = "http/1.1") -> ssl.SSLContext:
        """Return the TLS context for connections that prefer ``protocol``."""
        if protocol not in self._contexts:
            context = self._contexts[protocol] = self._options.ssl_context()
            if protocol == "h2":
                context.set_alpn_protocols(["h2", "http/1.1"])
        return self._contexts[protocol]

    def connection(self) -> KeepAliveConnection:
        """Create a keep-alive HTTP connection to the agent, without opening it yet.

        A faster implementation is used if the event loop is asyncio.
        """
        if is_asyncio():
            return FastConnection(connector(self._options, self._tls), self._headers)
        return Connection(stream_connector(self._options, self._tls), self._headers)

    async def follow(
        self,
        get: Callable[[str, float], Awaitable[Response]],
        target: str,
        within: float,
    ) -> Response:
        """Request ``target`` with ``get``, following same-origin redirects."""
        send = partial(self._exchange, get, target, within, redirects=True)
        if isinstance(within, IdleTimeout) and names_datacenter(target):
            return await self._datacenter.look_up(send, within)
        return await send()

    async def _exchange(
        self,
        get: Callable[[str, float], Awaitable[Response]],
        target: str,
        within: float,
        waits_for_relay: bool = True,
        *,
        redirects: bool,
    ) -> Response:
        """Send a request, and repeat it if it was denied with a replaced token."""
        options = self._options
        if waits_for_relay:
            within = for_target(within, target, self._datacenter.name)
        for _ in range(MAX_REDIRECTS):
            token = options.issued_token()
            response = await get(options.prefix + target, within)
            if response.status == 403 and await options.should_repeat(
                response.status, response.body, token
            ):
                continue
            if (
                redirects
                and options.confirms_not_found
                and not_found.is_unconfirmed(target, response.status, response.headers)
            ):
                return await _confirm(get, options.prefix + target, within)
            if not (redirects and response.status in REDIRECTS):
                return response
            next_target = redirect_target(response, options.url, target)
            if next_target is None:
                return response
            target = next_target
        raise ProtocolError(f"stopped after {MAX_REDIRECTS} redirects")

    @property
    def is_near_limit(self) -> bool:
        """Whether this client is probably close to the agent's connection limit.

        The result is true if the number of open HTTP/1.1 connections for blocking
        queries exceeds the threshold ``LIMIT_HINT``. It is false after the agent has
        stopped, because a stopping agent closes all connections.
        """
        return sum(lane.is_open for lane in self._lanes) > LIMIT_HINT

    async def serves_open_connections(self) -> bool:
        """Return whether the agent still responds on a connection that is open.

        Older versions of Consul close a connection beyond their limit without a
        response. This tells that apart from an agent or a proxy that is failing.
        """
        async with self._slots:
            connection = await self._idle.take()
            if not connection.is_open:
                return False
            try:
                target = f"{self._options.prefix}/v1/status/leader"
                return (await connection.get(target, _LIMIT_TIMEOUT_S)).status == 200
            except TransportError:
                return False
            finally:
                await self._idle.put(connection)

    def _limit_error(self, error: TransportError, trims: int) -> TransportError:
        """Return the exception for a request that hit the agent's connection limit.

        If two or more of this transport's blocking-query connections are open, the
        transport lowers its own limit for them. The result is then a
        ``ConnectionRefusedByLimitError``, which callers treat as harmless. With fewer
        open connections, other programs must have used up the agent's limit. The result
        is then a plain ``TransportError``, which callers report.

        ``trims`` is the value that the counter ``self.trims`` had before the request
        was sent. It ensures that concurrent failures lower the limit only once.
        """
        self._fastest_s, self._is_distant = 0.0, False  # Retries use the small pool.
        if sum(lane.is_open for lane in self._lanes) < 2:
            self.http2.forget_server()  # The limit might also have rejected HTTP/2.
            return TransportError(str(error))
        self.lower_lane_limit(trims)
        return ConnectionRefusedByLimitError(str(error))

    def lower_lane_limit(self, trims: int) -> None:
        """Allow fewer blocking-query connections, because the agent has rejected one.

        The limit drops to at most 90% of the open connections, and the excess
        connections are closed.

        The counter ``self.trims`` counts these reductions. Pass as ``trims`` the value
        that it had before the rejected connection was opened. If the counter has
        changed, another request has already lowered the limit, and this method does
        nothing.
        """
        if trims != self.trims:
            return
        self.trims += 1
        open_lanes = [lane for lane in self._lanes if lane.is_open]
        # Leave a tenth for other programs on this host and for our own pool.
        self.max_lanes = max(1, min(self.max_lanes, len(open_lanes) * 9 // 10))
        self._limit_check_at = anyio.current_time() + self._limit_check_s
        for lane in open_lanes[self.max_lanes :]:
            lane.give_up()


async def _confirm(
    get: Callable[[str, float], Awaitable[Response]], target: str, within: float
) -> Response:
    """Repeat a read whose 404 had no index, if the agent responds to a probe."""
    if _BLOCKING(target):
        await anyio.sleep(not_found.POLL_S)
        # The second 404 has no probe after it, so it must follow immediately.
        target = re.sub(r"(?<=[?&]index=)\d+", "0", target)
    probe = await get(not_found.probe_for(target), within)
    not_found.check_probe(probe.status, probe.headers)
    return await get(target, within)


def _reason(error: Exception, options: Options) -> str:
    """Describe why a request failed, in the words that Go's HTTP client would use.

    The synchronous client in the ``oneshot`` module reports the same messages.
    """
    text = str(error).removeprefix("cannot connect: ")
    if text == str(error) or system_error(error) is None:
        return str(error)
    if options.socket_path:
        return f"dial unix {options.socket_path}: connect: {text}"
    return f"dial tcp {options.authority}: connect: {text}"


class _HttpLane:
    """A connection or HTTP/2 stream reserved for one loop of blocking queries.

    This class is ``HttpTransport``'s implementation of the ``Lane`` protocol.
    """

    __slots__ = ("_connect", "_scope", "_transport", "connection")

    def __init__(
        self,
        transport: HttpTransport,
        connect: Callable[[], Awaitable[KeepAliveConnection]],
    ) -> None:
        self._connect = connect
        self._transport = transport
        self.connection: KeepAliveConnection | None = None
        self._scope: anyio.CancelScope | None = None

    @property
    def is_open(self) -> bool:
        """Whether this blocking query reservation has an open HTTP/1.1 connection."""
        return self.connection is not None and self.connection.is_open

    @property
    def surplus(self) -> bool:
        return self._transport.lanes > self._transport.lane_limit

    def give_up(self) -> None:
        """Abort the blocking query that is running on this connection, if there is one.

        The caller that is waiting for the response gets ConnectionRefusedByLimitError.
        """
        if self._scope is not None:
            self._scope.cancel()

    async def get(self, target: str, within: float) -> Response:
        return await self._transport.follow(self._get, target, within)

    async def _get(self, target: str, within: float) -> Response:
        if self.connection is not None and self._transport.http2.is_active:
            await self._close_connection()
        response = await self._transport.http2.get(target, within)
        return await self._get_http1(target, within) if response is None else response

    async def _get_http1(self, target: str, within: float) -> Response:
        transport = self._transport
        fresh = not self.is_open
        if fresh and self.surplus:
            raise ConnectionRefusedByLimitError("too many concurrent connections")
        if self.connection is None:
            self.connection = await self._connect()
        trims = transport.trims
        try:
            with anyio.CancelScope() as self._scope:
                return await self.connection.get(target, within)
        except ConnectionRefusedByLimitError:
            transport.lower_lane_limit(trims)
            raise
        except UnansweredError as error:
            if fresh and (
                transport.is_near_limit or await transport.serves_open_connections()
            ):
                # The limiter's 429 is often lost in the reset that follows it.
                transport.lower_lane_limit(trims)
                raise ConnectionRefusedByLimitError(str(error)) from error
            raise
        finally:
            self._scope = None
        raise ConnectionRefusedByLimitError(
            "closed to stay within the agent's connection limit"
        )

    async def aclose(self) -> None:
        self._transport.release(self)
        await self._close_connection()

    async def _close_connection(self) -> None:
        connection, self.connection = self.connection, None
        if connection is not None:
            await connection.aclose()
