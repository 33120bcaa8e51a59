"""The HTTPS port: a look at the first byte, then a handshake or a 400.

Each connection gets the certificates of its moment, so that new ones need no new
listener and end no connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import ssl
from collections import Counter
from collections.abc import Callable

from pyconsul.http.wire.tls_connection import TlsConnection
from pyconsul.lib.tls_errors import describe_handshake_error
from pyconsul_client.limits import Limit
from pyconsul_client.system.listen import peer_address

log = logging.getLogger("agent")
HANDSHAKES = Limit(200, "https_handshakes_per_client")
"""Handshakes of one address at a time; one more connection is closed."""
PLAIN = (
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"
)
_HANDSHAKE = 0x16
_PAUSE_S = 1.0
_READ = 1 << 16


class TlsListener:
    """Takes connections; ``connection`` makes the protocol of what is inside."""

    def __init__(
        self,
        host: str,
        port: int,
        context: Callable[[], ssl.SSLContext],
        connection: Callable[[], asyncio.Protocol],
        handshake_s: float,
    ) -> None:
        """Listen; a taken port raises ``OSError``."""
        self._context = context
        self._connection = connection
        self._handshake_s = handshake_s
        self._socket = socket.create_server(
            (host, port),
            family=socket.AF_INET6 if ":" in host else socket.AF_INET,
            backlog=1024,
            dualstack_ipv6=host == "::" and socket.has_dualstack_ipv6(),
        )
        self._socket.setblocking(False)
        self.address = self._socket.getsockname()[:2]
        self._greeted: Counter[str] = Counter()
        self._tasks = {asyncio.get_running_loop().create_task(self._accept())}

    async def close(self) -> None:
        """Listen no more, and end handshakes; connections go on."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._socket.close()

    async def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                taken, peer = await loop.sock_accept(self._socket)
            except OSError as error:
                log.error('HTTPS takes no connections: error="%s"', error)
                await asyncio.sleep(_PAUSE_S)
                continue
            remote = peer_address(peer)
            if HANDSHAKES.is_full(self._greeted[remote]):
                taken.close()
                continue
            self._greeted[remote] += 1
            task = loop.create_task(self._greet(taken, remote))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _greet(self, taken: socket.socket, remote: str) -> None:
        try:
            async with asyncio.timeout(self._handshake_s):
                first = await _first_byte(taken)
                if first and first[0] != _HANDSHAKE:
                    await _refuse(taken)
            if not first or first[0] != _HANDSHAKE:
                taken.close()
                return
            secured = TlsConnection(self._context(), self._connection)
            loop = asyncio.get_running_loop()
            outside, _ = await loop.connect_accepted_socket(lambda: secured, taken)
            try:
                async with asyncio.timeout(self._handshake_s):
                    await secured.ready
            finally:
                if secured.ready.cancelled():  # nobody waits any more
                    outside.abort()
        except TimeoutError:
            taken.close()
        except OSError as error:
            reason = describe_handshake_error(error)
            log.warning('TLS handshake error: from=%s error="%s"', remote, reason)
        except asyncio.CancelledError:
            taken.close()
            raise
        finally:
            self._greeted[remote] -= 1
            if not self._greeted[remote]:
                del self._greeted[remote]


async def _first_byte(taken: socket.socket) -> bytes:
    """Return what comes first, and leave it where it is."""
    loop = asyncio.get_running_loop()
    while True:
        with contextlib.suppress(BlockingIOError):
            return taken.recv(1, socket.MSG_PEEK)
        ready = loop.create_future()
        loop.add_reader(taken, _done, ready)
        try:
            await ready
        finally:
            loop.remove_reader(taken)


def _done(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


async def _refuse(taken: socket.socket) -> None:
    """Answer in plain text; what is unread when it closes would undo the answer."""
    loop = asyncio.get_running_loop()
    await loop.sock_recv(taken, _READ)
    await loop.sock_sendall(taken, PLAIN)
    taken.shutdown(socket.SHUT_WR)
    while await loop.sock_recv(taken, _READ):
        pass
