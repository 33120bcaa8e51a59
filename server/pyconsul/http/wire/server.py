"""The HTTP server: TCP, TLS and Unix listeners.

``connection.py`` and ``http2.py`` implement connections, and ``HttpApp`` produces the
responses.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
from collections.abc import Callable

from pyconsul.acl.resolver import Resolver
from pyconsul.http.options import HttpOptions
from pyconsul.http.routing import Routes
from pyconsul.http.wire.connection import Connection
from pyconsul.http.wire.context import ServerContext
from pyconsul.http.wire.http2 import Http2Connection
from pyconsul.http.wire.tls_listener import TlsListener
from pyconsul.types.messages import Caller
from pyconsul_support.system.listen import listen_arguments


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
                host, port, context, lambda: _AlpnSelector(self), handshake_s
            )
            self._tls.append(listener)
            return listener.address
        server = await self.loop.create_server(
            lambda: Connection(self), **listen_arguments(host, port), backlog=1024
        )
        self._servers.append(server)
        address = server.sockets[0].getsockname()
        return str(address[0]), int(address[1])

    async def start_unix(self, path: str, mode: int | None = None) -> None:
        """Listen on a Unix socket, replacing a stale file."""
        self.loop = asyncio.get_running_loop()
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        server = await self.loop.create_unix_server(lambda: Connection(self), path)
        if mode is not None:
            os.chmod(path, mode)
        self._servers.append(server)
        self._sockets.append(path)

    async def stop(self) -> None:
        """Close all listeners and connections, cancelling pending requests."""
        for listener in self._tls:
            await listener.close()
        self._tls.clear()
        for server in self._servers:
            server.close()
        for connection in list(self._connections):
            connection.abort()
        # Since Python 3.12, asyncio also waits for a client that it has just accepted.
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
