"""Serve dialing peers on the gRPC TLS port, which they share with Envoy proxies.

The server name (SNI) of a connection tells them apart. It is read without consuming
any input, so another thread can serve the connections of proxies.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import ssl
from collections.abc import Callable
from functools import partial

from pyconsul.endpoints.server import Server
from pyconsul.lib.futures import succeed
from pyconsul.lib.handshake_pool import offload
from pyconsul.lib.tasks import Tasks
from pyconsul.lib.tls_connection import start_tls
from pyconsul.net.peering.certificate import ServerCertificate
from pyconsul.net.rpc.streaming import agent_calls
from pyconsul.net.rpc.streaming.grpc_server import (
    IDLE_S,
    BidiHandler,
    Call,
    GrpcConnection,
)
from pyconsul.peering.messages import EXCHANGE_PATH, STREAM_PATH
from pyconsul.peering.tokens import trust_domain_of
from pyconsul.types.errors import ConsulError
from pyconsul_support.limits import Limit

HANDSHAKES_MAX = Limit(1024, "peering_handshakes")
"""Connections to a server's gRPC TLS port that have not finished their TLS handshake;
the oldest one is closed.
"""
_log = logging.getLogger("server.peering")
_HANDSHAKE_TIMEOUT_S = 10.0
_HELLO_BYTES_MAX = 16 << 10
_HELLO_POLL_S = 0.02


class PeerAcceptor:
    """Accepts the connections of a server's gRPC TLS port."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._certificate = ServerCertificate(server.ca, server.options.datacenter)
        self.methods = {EXCHANGE_PATH: agent_calls.methods(server)[EXCHANGE_PATH]}
        self.streams = {STREAM_PATH: self._start_stream}
        self._tasks = Tasks()
        self._handshakes: dict[asyncio.Task[None], None] = {}
        self._connections: set[GrpcConnection] = set()
        self._probe: ssl.SSLContext | None = None
        self._probed_name: str | None = None

    def accept(
        self,
        serve_other: Callable[[socket.socket], None],
        on_admit: Callable[[socket.socket], None],
        sock: socket.socket,
    ) -> None:
        """Take over a connection; ``serve_other`` gets it unless it is from a peer.

        ``on_admit`` is called when the peer has authenticated itself.
        """
        if HANDSHAKES_MAX.is_full(len(self._handshakes)):
            oldest = next(iter(self._handshakes))
            del self._handshakes[oldest]
            oldest.cancel()
        task = self._tasks.start(self._route(sock, serve_other, on_admit))
        self._handshakes[task] = None
        task.add_done_callback(lambda _: self._handshakes.pop(task, None))

    async def stop(self) -> None:
        """Close the connections of peers."""
        await self._tasks.stop()
        for connection in [*self._connections]:
            connection.abort()

    async def _route(
        self,
        sock: socket.socket,
        serve_other: Callable[[socket.socket], None],
        on_admit: Callable[[socket.socket], None],
    ) -> None:
        with contextlib.ExitStack() as closing:
            closing.enter_context(sock)
            try:
                async with asyncio.timeout(_HANDSHAKE_TIMEOUT_S):
                    if not trust_domain_of(await self._server_name(sock)):
                        closing.pop_all()
                        serve_other(sock)
                        return
                    context = await self._certificate.context()
                    closing.pop_all()
                    await self._serve_peer(sock, context, partial(on_admit, sock))
            except OSError as error:
                _log.debug('TLS handshake with a peer failed: error="%s"', error)
            except ConsulError as error:
                _log.warning('no certificate for peering: error="%s"', error)

    async def _server_name(self, sock: socket.socket) -> str:
        """Return the SNI of a new connection, or ``""`` if it has none."""
        loop = asyncio.get_running_loop()
        readable: asyncio.Future[None] = loop.create_future()
        loop.add_reader(sock.fileno(), succeed, readable, None)
        try:
            await readable
        finally:
            loop.remove_reader(sock.fileno())
        seen = 0
        while hello := sock.recv(_HELLO_BYTES_MAX, socket.MSG_PEEK):
            if len(hello) > seen and (name := self._read_hello(hello)) is not None:
                return name
            seen = len(hello)
            await asyncio.sleep(_HELLO_POLL_S)  # Peeked data stays readable.
        raise ConnectionResetError("EOF")

    def _read_hello(self, data: bytes) -> str | None:
        """Let OpenSSL parse a ``ClientHello``; return ``None`` if it is incomplete."""
        if self._probe is None:
            self._probe = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            self._probe.sni_callback = self._on_name
        received, self._probed_name = ssl.MemoryBIO(), None
        received.write(data)
        try:
            self._probe.wrap_bio(received, ssl.MemoryBIO(), True).do_handshake()
        except ssl.SSLWantReadError:
            return None if len(data) < _HELLO_BYTES_MAX else ""
        except ssl.SSLError:
            pass
        return self._probed_name or ""

    def _on_name(self, connection: object, name: str | None, context: object) -> int:
        self._probed_name = name
        return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME

    async def _serve_peer(
        self, sock: socket.socket, context: ssl.SSLContext, on_admit: Callable[[], None]
    ) -> None:
        connection = GrpcConnection(
            streaming_methods=self.methods,
            bidi_methods=self.streams,
            idle_s=IDLE_S,
            on_admit=on_admit,
            on_close=lambda: self._connections.discard(connection),
        )
        loop = asyncio.get_running_loop()
        plain, early = await loop.connect_accepted_socket(_EarlyData, sock)
        secured = await start_tls(
            plain,
            connection,
            context,
            server_side=True,
            received=early.data,
            offload=offload,
        )
        self._connections.add(connection)
        connection.connection_made(secured)

    def _start_stream(self, call: Call) -> BidiHandler:
        call.is_raw = True
        return self._server.peering.accept(call)


class _EarlyData(asyncio.Protocol):
    """Keeps what arrives before the TLS layer is installed."""

    data = b""

    def data_received(self, data: bytes) -> None:
        self.data += data
