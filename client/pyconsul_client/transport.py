"""The HTTP transport: ordinary requests, non-blocking fetches and blocking queries.

``request`` sends ordinary calls with httpx. Each blocking query has a dedicated
connection, called a *lane*, because one httpx pool takes 38 s for 500 one-second polls.
Non-blocking fetches share a small pool, so that 1,500 views can load within the agent's
limit of connections per client (200 by default). If the lanes reach that limit, the
remaining views poll through the pool.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Protocol, cast

import anyio

from .errors import (
    ConnectionRefusedByLimitError,
    ProtocolError,
    TransportError,
    UnansweredError,
)
from .http.asyncio_connection import (
    FastConnection,
    KeepAliveConnection,
    connector,
    header_lines,
)
from .http.fetch_pool import Fetch, FetchPool, FetchRequest
from .http.responses import MAX_BODY, MAX_REDIRECTS, Response, redirect_target
from .options import Options

if TYPE_CHECKING:
    import ssl

    import httpx

POOL_SIZE = 8
MAX_LANES = 80
"""The default maximum number of lanes (connections for blocking queries).

An agent accepts 200 connections per host, and Consul counts a closed connection until
its query finishes. This value leaves room for a restart of the same program, and for
other programs.
"""
RESERVED_MAX = 16
"""The maximum number of reserved lanes, which are granted even at ``max_lanes``."""
LIMIT_HINT = 100
"""Above this many lanes, a close without a response is blamed on the agent's limit."""
REQUEST_TIMEOUT = 60.0
USER_AGENT = "pyconsul-client"


class Lane(Protocol):
    """A dedicated connection for one view's blocking queries."""

    @property
    def surplus(self) -> bool:
        """Whether this lane must be closed because the lane limit has been lowered."""
        ...

    async def get(self, target: str, within: float) -> Response:
        """Send ``GET target`` and return the response; raises TransportError."""
        ...

    async def aclose(self) -> None:
        """Close the connection and free the lane."""
        ...


class Transport(Protocol):
    """The interface through which ``Client`` sends requests; tests can replace it."""

    async def request(
        self,
        method: str,
        target: str,
        *,
        body: bytes = b"",
        headers: Mapping[str, str] | None = None,
        within: float = REQUEST_TIMEOUT,
    ) -> Response:
        """Send any request and return the response; raises TransportError."""
        ...

    async def fetch(self, target: str, within: float) -> Response:
        """Send a non-blocking ``GET`` and return the response."""
        ...

    def lane(self) -> Lane | None:
        """Return a dedicated connection for blocking queries, or ``None`` if none is
        free.
        """
        ...

    async def aclose(self) -> None:
        """Close every connection."""
        ...


class HttpTransport:
    """The default transport: HTTP over TCP, TLS or a Unix socket."""

    def __init__(self, options: Options, max_lanes: int | None = None) -> None:
        self._options = options
        self._context: ssl.SSLContext | None = None
        self._httpx: httpx.AsyncClient | None = None
        # A low lane limit is meant to save connections, so it also caps the pool.
        pool = min(POOL_SIZE, max_lanes or POOL_SIZE)
        self._slots = anyio.Semaphore(pool, fast_acquire=True)
        self._fetch_pool = FetchPool(self._shared)
        self._idle: list[KeepAliveConnection] = []
        self._lanes: set[_HttpLane] = set()
        self.max_lanes: int = _lanes_by_files() if max_lanes is None else max_lanes
        """The lane limit; it is lowered when the agent rejects connections."""
        self.trims: int = 0
        """The number of times that ``max_lanes`` has been lowered."""
        self._headers = header_lines(options, USER_AGENT)

    async def request(
        self,
        method: str,
        target: str,
        *,
        body: bytes = b"",
        headers: Mapping[str, str] | None = None,
        within: float = REQUEST_TIMEOUT,
    ) -> Response:
        """Send any request and return the response; raises TransportError."""
        import httpx

        client = self._client()
        server_name = self._options.server_name
        extensions = {"sni_hostname": server_name} if server_name else None
        for _ in range(MAX_REDIRECTS):
            try:
                async with client.stream(
                    method,
                    self._options.url + target,
                    content=body or None,
                    headers={**self._options.headers(), **(headers or {})},
                    timeout=within,
                    extensions=extensions,
                ) as reply:
                    parts: list[bytes] = []
                    size = 0
                    async for part in reply.aiter_bytes():
                        size += len(part)
                        if size > MAX_BODY:
                            raise ProtocolError(
                                f"the response is larger than {MAX_BODY} bytes"
                            )
                        parts.append(part)
                    response = Response(
                        reply.status_code, dict(reply.headers), b"".join(parts)
                    )
            except (httpx.HTTPError, httpx.InvalidURL) as error:
                label = f'{method.capitalize()} "{self._options.url}{target}"'
                reason = _reason(error, self._options)
                raise TransportError(f"{label}: {reason}") from error
            next_target = redirect_target(response, self._options.url, target)
            if next_target is None or method not in ("GET", "HEAD"):
                return response
            target = next_target
        raise ProtocolError(f"stopped after {MAX_REDIRECTS} redirects")

    async def fetch(self, target: str, within: float) -> Response:
        """Send a non-blocking ``GET`` on a pooled connection and return the
        response.
        """
        async with self._shared() as fetch:
            return await fetch(target, within)

    def soon(self, question: FetchRequest) -> bool:
        """Queue a ``fetch`` for the worker pool; return ``False`` if not on asyncio."""
        if not _is_asyncio():
            return False
        self._fetch_pool.add(question)
        return True

    @asynccontextmanager
    async def _shared(self) -> AsyncGenerator[Fetch]:
        """Borrow a connection from the shared pool for the duration of the block."""
        async with self._slots:
            connection = self._idle.pop() if self._idle else self.connection()
            try:
                yield lambda target, within: self._fetch(connection, target, within)
            finally:
                if connection.is_open:
                    self._idle.append(connection)

    async def _fetch(
        self, connection: KeepAliveConnection, target: str, within: float
    ) -> Response:
        trims = self.trims
        try:
            return await self.follow(connection, target, within)
        except ConnectionRefusedByLimitError as error:
            raise self._limit_error(error, trims) from error
        except UnansweredError as error:
            if self.lanes > LIMIT_HINT:
                raise self._limit_error(error, trims) from error
            raise

    def lane(self) -> Lane | None:
        """Return a dedicated connection, or ``None`` if ``max_lanes`` are in use."""
        if len(self._lanes) >= self.max_lanes:
            return None
        lane = _HttpLane(self)
        self._lanes.add(lane)
        return lane

    def reserve(self) -> Lane | None:
        """Return a reserved lane, evicting an ordinary lane if ``max_lanes`` are in
        use.

        The eviction is immediate, because the evicted query could otherwise stay open
        for minutes and use a connection meant for other programs. Returns ``None`` if
        the quota of reserved lanes is used up.
        """
        reserved = sum(lane.is_reserved for lane in self._lanes)
        if reserved >= min(RESERVED_MAX, self.max_lanes // 4):
            return None
        lane = _HttpLane(self, is_reserved=True)
        if len(self._lanes) >= self.max_lanes:
            for one in self._lanes:
                if one.in_flight and not one.is_reserved:
                    one.give_up()
                    break
        self._lanes.add(lane)
        return lane

    def release(self, lane: _HttpLane) -> None:
        """Stop counting a lane that is closing."""
        self._lanes.discard(lane)

    @property
    def lanes(self) -> int:
        """The number of lanes (connections for blocking queries) in use."""
        return len(self._lanes)

    async def aclose(self) -> None:
        """Close every connection."""
        await self._fetch_pool.aclose()
        for lane in list(self._lanes):
            await lane.aclose()
        while self._idle:
            await self._idle.pop().aclose()
        if self._httpx is not None:
            client, self._httpx = self._httpx, None
            await client.aclose()

    def _client(self) -> httpx.AsyncClient:
        if self._httpx is None:
            import httpx

            options = self._options
            self._httpx = httpx.AsyncClient(
                headers={"User-Agent": USER_AGENT},
                transport=httpx.AsyncHTTPTransport(
                    uds=options.socket_path or None,
                    verify=self._tls() if options.tls else False,
                ),
                # A proxy configured in the environment must not see the token.
                trust_env=False,
            )
        return self._httpx

    def _tls(self) -> ssl.SSLContext:
        if self._context is None:
            self._context = self._options.ssl_context()
        return self._context

    def connection(self) -> KeepAliveConnection:
        """Create an unopened keep-alive connection for the running async library."""
        if _is_asyncio():
            return FastConnection(connector(self._options, self._tls), self._headers)
        # Imported late, because only trio needs it.
        from .http.anyio_connection import Connection, stream_connector

        return Connection(stream_connector(self._options, self._tls), self._headers)

    async def follow(
        self, connection: KeepAliveConnection, target: str, within: float
    ) -> Response:
        """Send a ``GET`` on a connection, following same-origin redirects."""
        options = self._options
        for _ in range(MAX_REDIRECTS):
            response = await connection.get(options.prefix + target, within)
            next_target = redirect_target(response, options.url, target)
            if next_target is None:
                return response
            target = next_target
        raise ProtocolError(f"stopped after {MAX_REDIRECTS} redirects")

    def _limit_error(self, error: TransportError, trims: int) -> TransportError:
        """Return the exception for a fetch that hit the agent's connection limit.

        If this transport's lanes caused it, some are closed and the error is benign.
        Otherwise, other programs hold the connections, and the error must be reported.
        """
        if sum(lane.is_open for lane in self._lanes) < 2:
            return TransportError(str(error))
        self.lower_lane_limit(trims)
        return ConnectionRefusedByLimitError(str(error))

    def lower_lane_limit(self, trims: int) -> None:
        """Lower ``max_lanes`` after a rejected connection, and close the excess lanes.

        ``trims`` is the value of ``self.trims`` from before that connection was opened.
        A connection that began before the last reduction is ignored.
        """
        if trims != self.trims:
            return
        self.trims += 1
        open_lanes = [lane for lane in self._lanes if lane.is_open]
        # Leave a tenth for other programs on this host and for our own pool.
        self.max_lanes = max(1, min(self.max_lanes, len(open_lanes) * 9 // 10))
        excess = len(open_lanes) - self.max_lanes
        for lane in [lane for lane in open_lanes if not lane.is_reserved][:excess]:
            lane.give_up()


def _is_asyncio() -> bool:
    """Return whether an asyncio event loop is running, including under anyio."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _reason(error: Exception, options: Options) -> str:
    """Describe a failed request in Go's words, consistently with ``oneshot``."""
    cause = system_error(error)
    if cause is None:
        return str(error) or type(error).__name__
    text = os.strerror(cause).lower()
    if type(error).__name__ != "ConnectError":
        return text
    if options.socket_path:
        return f"dial unix {options.socket_path}: connect: {text}"
    return f"dial tcp {options.authority}: connect: {text}"


def system_error(error: BaseException | None) -> int | None:
    """Return the errno of the OS error that caused an exception, or ``None``."""
    while error is not None:
        if isinstance(error, BaseExceptionGroup):
            # There is one failure per address tried; the first is sufficient.
            error = cast("BaseExceptionGroup[BaseException]", error).exceptions[0]
        # A TLS error's errno is OpenSSL's, not the system's.
        is_tls = hasattr(error, "library")
        if isinstance(error, OSError) and not is_tls and (error.errno or 0) > 0:
            return error.errno
        error = error.__cause__ or error.__context__
    return None


def _lanes_by_files() -> int:
    """Return the lane limit that fits the open-file limit, with room for other
    files.
    """
    try:
        import resource
    except ImportError:  # Windows has no such limit.
        return MAX_LANES
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if files == resource.RLIM_INFINITY:
        return MAX_LANES
    return max(1, min(MAX_LANES, files - max(files // 4, 32)))


class _HttpLane:
    """The ``Lane`` implementation of ``HttpTransport``."""

    __slots__ = ("_connection", "_scope", "_transport", "is_reserved")

    def __init__(self, transport: HttpTransport, *, is_reserved: bool = False) -> None:
        self.is_reserved = is_reserved
        self._transport = transport
        self._connection = transport.connection()
        self._scope: anyio.CancelScope | None = None

    @property
    def is_open(self) -> bool:
        return self._connection.is_open

    @property
    def surplus(self) -> bool:
        transport = self._transport
        return not self.is_reserved and transport.lanes > transport.max_lanes

    @property
    def in_flight(self) -> bool:
        """Whether a request is in flight and has not been cancelled."""
        return self._scope is not None and not self._scope.cancel_called

    def give_up(self) -> None:
        """Abort the request in flight with ConnectionRefusedByLimitError."""
        if self._scope is not None:
            self._scope.cancel()

    async def get(self, target: str, within: float) -> Response:
        transport = self._transport
        fresh = not self._connection.is_open
        trims = transport.trims
        try:
            with anyio.CancelScope() as self._scope:
                return await transport.follow(self._connection, target, within)
        except ConnectionRefusedByLimitError:
            transport.lower_lane_limit(trims)
            raise
        except UnansweredError as error:
            if fresh and transport.lanes > LIMIT_HINT:
                # The connection limiter's 429 is often lost in the reset that follows
                # it.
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
        await self._connection.aclose()
