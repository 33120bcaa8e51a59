"""The HTTP server: TCP, TLS and Unix listeners.

``connection.py`` and ``http2.py`` implement connections, and ``HttpApp`` produces the
responses.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
import time
from collections.abc import Callable
from typing import Any

from pyconsul.acl.resolver import Resolver
from pyconsul.http.options import HttpOptions
from pyconsul.http.routing import Routes
from pyconsul.http.wire.connection import Connection
from pyconsul.http.wire.context import ServerContext
from pyconsul.http.wire.http2 import Http2Connection
from pyconsul.http.wire.tls_listener import TlsListener
from pyconsul.types.messages import Caller
from pyconsul_support.platform.sockets import unix_socket
from pyconsul_support.system.listen import (
    BACKLOG,
    Listener,
    ListeningSockets,
    tcp_listener,
)

BACKLOG_S = 5.0
"""Seconds after a pause during which the waiting connections can exceed the limits."""
_STEP_S = 0.02
# A server would delete its socket file whenever it pauses. The stubs lack this option.
_KEEP_FILE: dict[str, Any] = {"cleanup_socket": False}


class _AlpnSelector(asyncio.Protocol):
    """Chooses HTTP/2 or HTTP/1.1 for a new TLS connection, as negotiated with ALPN."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        selected = transport.get_extra_info("ssl_object").selected_alpn_protocol()
        kind = Http2Connection if selected == "h2" else Connection
        protocol = kind(self._server)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)


class HttpServer(ServerContext):
    """Serves one ``HttpApp`` on any number of TCP, TLS and Unix listeners.

    Call ``start`` in a running event loop, once per address. It raises ``OSError`` if
    the port is in use. ``stop`` closes all listeners and connections.
    """

    def __init__(
        self,
        caller: Caller,
        routes: Routes,
        options: HttpOptions,
        resolver: Resolver | None = None,
    ) -> None:
        super().__init__(caller, routes, options, resolver)
        self._servers: list[asyncio.Server] = []
        self._tls: list[TlsListener] = []
        self._sockets: list[str] = []
        self._plain: list[Listener] = []
        self.sockets = ListeningSockets()
        """The source of the listening sockets, which must keep them for a pause."""

    def bind(self, key: Listener) -> socket.socket:
        """Return the socket of an ``http``, ``https`` or ``unix`` listener."""

        def bind() -> socket.socket:
            if key.role == "unix":
                return _unix_listener(key.host)
            return tcp_listener(key.host, key.port)

        return self.sockets.open(key, bind)

    async def start(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | Callable[[], ssl.SSLContext] | None = None,
        handshake_s: float = 5.0,
    ) -> tuple[str, int]:
        """Listen on a TCP address and return the bound address.

        For HTTPS, ``tls`` is an SSL context, or a function that returns one for each
        new connection. ``handshake_s`` is the TLS handshake timeout in seconds.
        """
        self.loop = asyncio.get_running_loop()
        if tls is not None:
            context = (lambda: tls) if isinstance(tls, ssl.SSLContext) else tls
            listener = TlsListener(
                host,
                port,
                context,
                lambda: _AlpnSelector(self),
                handshake_s,
                bound=self.bind(Listener("https", host, port)),
                extra_handshakes=self.extra_connections,
            )
            self._tls.append(listener)
            return listener.address
        server = await self._listen(Listener("http", host, port))
        address = server.sockets[0].getsockname()
        return str(address[0]), int(address[1])

    async def start_unix(self, path: str, mode: int | None = None) -> None:
        """Listen on a Unix socket, replacing a stale file."""
        self.loop = asyncio.get_running_loop()
        await self._listen(Listener("unix", path, 0))
        if mode is not None:
            os.chmod(path, mode)
        self._sockets.append(path)

    async def _listen(self, key: Listener) -> asyncio.Server:
        loop, sock = self.loop, self.bind(key)
        if key.role == "unix":
            server = await loop.create_unix_server(
                lambda: Connection(self), sock=sock, backlog=BACKLOG, **_KEEP_FILE
            )
        else:
            server = await loop.create_server(
                lambda: Connection(self), sock=sock, backlog=BACKLOG
            )
        self._servers.append(server)
        if key not in self._plain:
            self._plain.append(key)
        return server

    # --- restarts

    def expect_restart(self, is_expected: bool) -> None:
        """Start or stop closing each HTTPS/1.1 connection after its next response."""
        self.ends_tls_connections = is_expected
        for connection in self._connections:
            if isinstance(connection, Connection):
                connection.expect_restart(is_expected)

    def pause_tls(self) -> None:
        """Leave new TLS connections in the backlog."""
        for listener in self._tls:
            listener.pause()

    def pause_plain(self) -> None:
        """Leave the other new connections in the backlog."""
        while self._servers:
            self._servers.pop().close()

    def _open_connections(self) -> list[Connection | Http2Connection]:
        kinds = (Connection, Http2Connection)
        return [one for one in self._connections if isinstance(one, kinds)]

    def has_new_connections(self, limit_s: float) -> bool:
        """Return whether a handshake or a first request is expected.

        A connection counts for ``limit_s`` seconds after its handshake.
        """
        return any(listener.has_handshakes for listener in self._tls) or any(
            one.awaits_first_request(limit_s)
            for one in reversed(self._open_connections())
        )

    def follow_requests(self) -> Callable[[], bool]:
        """Return a function that reports whether a request of this moment still runs.

        Blocking queries and streams do not count. The last request's connection is held
        until ``resume_reading``, so that its client cannot begin another slow one.
        """
        connections = self._open_connections()
        # A connection is the exchange of all its requests, so ``began`` identifies one.
        http1 = {c: c.began for c in connections if isinstance(c, Connection)}
        http2 = {
            c: {*c.running()} for c in connections if not isinstance(c, Connection)
        }

        def is_any_running() -> bool:
            for one, began in list(http1.items()):
                if not (
                    one in self._connections and one.is_busy and one.began == began
                ):
                    del http1[one]
            for other, requests in list(http2.items()):
                if not requests or requests.isdisjoint(other.running()):
                    del http2[other]
            if len(http1) == 1 and not http2:
                next(iter(http1)).hold()
            return bool(http1 or http2)

        return is_any_running

    def wind_down(self, *, plain: bool) -> bool:
        """Take a step toward having only blocking queries; return whether more are
        needed.

        This concerns the connections with TLS, and with ``plain`` also the others.
        """
        is_busy = any(listener.has_handshakes for listener in self._tls)
        for connection in self._open_connections():
            is_busy |= (plain or connection.is_tls) and connection.wind_down()
        return is_busy

    def finish_all(self) -> bool:
        """Take a step toward having no request; return whether more are needed.

        This ends the blocking queries, and closes the connections with TLS or HTTP/2.
        """
        is_busy = any(listener.has_handshakes for listener in self._tls)
        deadline = time.perf_counter() + _STEP_S
        for connection in self._open_connections():
            # Ending a wait is the only expensive step, so a later call continues.
            is_waiting = isinstance(connection, Connection) and connection.is_waiting
            is_postponed = is_waiting and time.perf_counter() > deadline
            is_busy |= is_postponed or connection.finish_all()
        return is_busy

    def idle_connections(self) -> list[int]:
        """Return the descriptors to transfer, once ``finish_all`` is done."""
        return [
            connection.transport.get_extra_info("socket").fileno()
            for connection in self._connections
            if isinstance(connection, Connection) and connection.is_transferable
        ]

    def expect_backlog(self) -> None:
        """Let the connections that have waited during a pause exceed the limits."""
        self._backlog_until = asyncio.get_running_loop().time() + BACKLOG_S

    def resume_reading(self) -> None:
        """Read from the connections that are held."""
        for connection in self._connections:
            if isinstance(connection, Connection):
                connection.resume()

    async def resume(self) -> None:
        """Undo ``pause_tls``, ``pause_plain`` and ``wind_down``."""
        self.expect_backlog()
        for listener in self._tls:
            listener.resume()
        self.resume_reading()
        for key in () if self._servers else self._plain:
            await self._listen(key)

    async def adopt(self, sock: socket.socket) -> None:
        """Serve another process's idle connection, if its listener still exists."""
        if any(key.has_accepted(sock) for key in self._plain):
            await self.loop.connect_accepted_socket(lambda: Connection(self), sock)
        else:
            sock.close()

    async def stop(self) -> None:
        """Close all listeners and connections, cancelling pending requests."""
        for listener in self._tls:
            await listener.close()
        self._tls.clear()
        for server in self._servers:
            server.close()
        for connection in list(self._connections):
            connection.abort()
        # asyncio also waits for a client that it has just accepted.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1):
                for server in self._servers:
                    await server.wait_closed()
        self._servers.clear()
        for path in self._sockets:
            with contextlib.suppress(OSError):
                os.unlink(path)
        self._sockets.clear()
        self.app.agent_cache.clear()
        self.app.response_cache.clear()


def _unix_listener(path: str) -> socket.socket:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
    sock = unix_socket()
    try:
        sock.bind(path)
        sock.listen(BACKLOG)
    except OSError:
        sock.close()
        raise
    return sock
