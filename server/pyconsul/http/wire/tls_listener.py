"""The HTTPS listener, which starts a TLS handshake or rejects plain HTTP with a 400.

Each connection gets the current SSL context, so certificates can be reloaded without
restarting the listener or closing connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from functools import partial

from pyconsul.lib.handshake_pool import offload
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks
from pyconsul.lib.tls_connection import TlsConnection
from pyconsul.lib.tls_errors import describe_handshake_error
from pyconsul_support.limits import Limit
from pyconsul_support.system.listen import peer_address, tcp_listener

log = logging.getLogger("agent")
HANDSHAKES = Limit(200, "https_handshakes_per_client")
"""Concurrent TLS handshakes from one address; additional connections are closed."""
PLAIN = (
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"
)
_HANDSHAKE = 0x16
_PAUSE_S = 1.0
_READ = 1 << 16


class TlsListener:
    """A listening socket that accepts TLS connections."""

    def __init__(
        self,
        host: str,
        port: int,
        context: Callable[[], ssl.SSLContext],
        connection: Callable[[], asyncio.Protocol],
        handshake_s: float,
        *,
        bound: socket.socket | None = None,
        extra_handshakes: Callable[[], int] = int,
    ) -> None:
        """Start listening, or raise ``OSError`` if the port is in use.

        For each new connection, ``context()`` returns the SSL context, and
        ``connection()`` creates the asyncio protocol that runs over TLS.
        ``handshake_s`` is the handshake timeout in seconds. ``bound`` is a socket that
        already listens on the address, and ``extra_handshakes()``
        raises the limit for each address.
        """
        self._context = context
        self._connection = connection
        self._handshake_s = handshake_s
        self._extra_handshakes = extra_handshakes
        self._socket = bound or tcp_listener(host, port)
        self._socket.setblocking(False)
        self.address = self._socket.getsockname()[:2]
        self._handshakes: Counter[str] = Counter()
        self._tasks: set[asyncio.Task[None]] = set()
        self._accepting = Tasks()
        self.resume()

    @property
    def has_handshakes(self) -> bool:
        """Whether an accepted connection has not finished its handshake."""
        return bool(self._handshakes)

    def pause(self) -> None:
        """Leave new connections in the backlog."""
        self._accepting.cancel()

    def resume(self) -> None:
        """Accept connections after ``pause``."""
        self._accepting.start(self._accept())

    async def close(self) -> None:
        """Stop listening and cancel handshakes. Established connections stay open."""
        await self._accepting.stop()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._socket.close()

    async def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        accepts = Operation(
            "https-accept",
            "cannot accept HTTPS connections",
            log=log,
            level=logging.ERROR,
            reveals="",
        )
        while True:
            try:
                sock, peer = self._socket.accept()
                sock.setblocking(False)
            except BlockingIOError:
                # A cancelled ``sock_accept`` could lose the connection it has accepted.
                await _readable(self._socket)
                continue
            except OSError as error:
                accepts.failed(error)
                await asyncio.sleep(_PAUSE_S)
                continue
            if accepts.failures:
                accepts.succeeded()
            remote = peer_address(peer)
            if HANDSHAKES.is_full(self._handshakes[remote] - self._extra_handshakes()):
                sock.close()
                await asyncio.sleep(0)
                continue
            self._handshakes[remote] += 1
            task = loop.create_task(self._handshake(sock, remote))
            self._tasks.add(task)
            task.add_done_callback(partial(self._on_done, sock))
            await asyncio.sleep(0)

    def _on_done(self, sock: socket.socket, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if task.cancelled():  # The task might not have started.
            sock.close()

    async def _handshake(self, sock: socket.socket, remote: str) -> None:
        try:
            async with asyncio.timeout(self._handshake_s):
                first = await _first_byte(sock)
                if first and first[0] != _HANDSHAKE:
                    await _reject_plain_http(sock)
            if not first or first[0] != _HANDSHAKE:
                sock.close()
                return
            tls = TlsConnection(self._context(), self._connection, offload=offload)
            loop = asyncio.get_running_loop()
            transport, _ = await loop.connect_accepted_socket(lambda: tls, sock)
            try:
                async with asyncio.timeout(self._handshake_s):
                    await tls.ready
            finally:
                # the handshake timed out or was cancelled
                if tls.ready.cancelled():
                    transport.abort()
        except TimeoutError:
            sock.close()
        except OSError as error:
            reason = describe_handshake_error(error)
            log.warning('TLS handshake error: from=%s error="%s"', remote, reason)
        finally:
            self._handshakes[remote] -= 1
            if not self._handshakes[remote]:
                del self._handshakes[remote]


async def _first_byte(sock: socket.socket) -> bytes:
    """Wait for the first byte on a socket and return it without consuming it."""
    while True:
        with contextlib.suppress(BlockingIOError):
            return sock.recv(1, socket.MSG_PEEK)
        await _readable(sock)


async def _readable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    ready = loop.create_future()
    loop.add_reader(sock, _done, ready)
    try:
        await ready
    finally:
        loop.remove_reader(sock)


def _done(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


async def _reject_plain_http(sock: socket.socket) -> None:
    """Send a plain-HTTP 400, then drain the socket.

    Closing with unread data would reset the connection and discard the response.
    """
    loop = asyncio.get_running_loop()
    await loop.sock_recv(sock, _READ)
    await loop.sock_sendall(sock, PLAIN)
    sock.shutdown(socket.SHUT_WR)
    while await loop.sock_recv(sock, _READ):
        pass
