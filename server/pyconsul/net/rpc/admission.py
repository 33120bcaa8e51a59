"""Accept connections on the RPC port and limit their concurrent TLS handshakes.

After a server restarts, all agents of the datacenter reconnect at the same time. Each
handshake takes milliseconds of CPU, so all of them would time out if they ran
concurrently. The handshakes run in worker threads, because OpenSSL releases the GIL.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from pyconsul.lib.handshake_pool import Offload
from pyconsul.lib.operations import Operation
from pyconsul_support.keepalive import enable_keepalive
from pyconsul_support.limits import Limit

_log = logging.getLogger(__name__)

# The event loop admits handshakes between its other work, so the threads need a backlog
# that outlasts a busy iteration. This one takes a thread less than 0.2 s.
HANDSHAKES_MAX = Limit(64, "rpc_tls_handshakes")
"""TLS handshakes on the RPC port that use or wait for the CPU, counted separately for
servers and client agents; additional connections wait, and their handshake timeout
starts when they are admitted.
"""
_HELLO_BYTES_MAX = 1 << 16
_BACKLOG = 4096
_ACCEPTS_PER_ITERATION = 32
_ACCEPT_RETRY_S = 0.1

Spawn = Callable[[Coroutine[Any, Any, None]], "asyncio.Task[None]"]
"""Runs a coroutine in a task that is cancelled when the server stops."""


class Listener:
    """A listening socket that accepts many connections per event loop iteration.

    uvloop's own listener accepts only one connection per iteration. With that listener,
    a new Raft connection would wait in the kernel's backlog until all earlier
    connections had been served.
    """

    def __init__(
        self,
        host: str,
        port: int,
        make: Callable[[], asyncio.BaseProtocol],
        spawn: Spawn,
    ) -> None:
        """Start listening on ``host`` and ``port``, or raise ``OSError``.

        ``make`` creates the asyncio protocol for each accepted connection.
        """
        self._loop = asyncio.get_running_loop()
        self._make = make
        self._spawn = spawn
        self._socket = socket.create_server(
            (host, port),
            family=socket.AF_INET6 if ":" in host else socket.AF_INET,
            backlog=_BACKLOG,
            dualstack_ipv6=host == "::" and socket.has_dualstack_ipv6(),
        )
        self._socket.setblocking(False)
        self.address: tuple[str, int] = self._socket.getsockname()[:2]
        self._accepts = Operation(
            "rpc-accept",
            "rpc: cannot accept connections",
            lifetime="owner",
            log=_log,
            level=logging.ERROR,
            reveals="",
        )
        self._unattached: set[socket.socket] = set()
        self._listen()

    def close(self) -> None:
        """Stop listening. Connections that already have a transport stay open."""
        # A socket would leak if its task were cancelled before its first step.
        while self._unattached:
            self._unattached.pop().close()
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket.fileno())
            self._socket.close()

    def _listen(self) -> None:
        if self._socket.fileno() >= 0:
            self._loop.add_reader(self._socket.fileno(), self._accept)

    def _accept(self) -> None:
        for _ in range(_ACCEPTS_PER_ITERATION):
            try:
                accepted, _ = self._socket.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            except OSError as error:
                self._accepts.failed(error)
                self._loop.remove_reader(self._socket.fileno())
                self._loop.call_later(_ACCEPT_RETRY_S, self._listen)
                return
            if self._accepts.failures:
                self._accepts.succeeded()
            self._unattached.add(accepted)
            self._spawn(self._attach(accepted))

    async def _attach(self, accepted: socket.socket) -> None:
        self._unattached.discard(accepted)
        try:
            # asyncio sets this only on sockets that were created with IPPROTO_TCP.
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            enable_keepalive(accepted)
            await self._loop.connect_accepted_socket(self._make, accepted)
        except OSError:
            accepted.close()  # The peer has reset it, or this listener was closed.


Listen = Callable[[str, int, Callable[[], asyncio.BaseProtocol], Spawn], Listener]
"""Creates a listener from the arguments of ``Listener``."""


class HandshakeQueue:
    """A queue of connections that wait to start their TLS handshake.

    The queue limits the number of concurrent handshakes. A handshake does not count
    toward the limit while it waits for its peer, so slow peers do not delay other
    peers.

    The newest connection starts first. In a long queue, the oldest clients are about to
    time out, so almost no handshake would complete in arrival order.
    """

    def __init__(self, spawn: Spawn, threads: int = 1) -> None:
        self._spawn = spawn
        self._waiting: dict[PendingHandshake, None] = {}
        self._running = 0
        self._pool = ThreadPoolExecutor(threads, "tls-handshakes")

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, handshake: PendingHandshake) -> None:
        """Start a TLS handshake, or queue it if too many handshakes are running."""
        self._waiting[handshake] = None
        if not HANDSHAKES_MAX.is_full(self._running):
            self._admit()

    def discard(self, handshake: PendingHandshake) -> None:
        """Remove a closed connection from the queue."""
        self._waiting.pop(handshake, None)

    def close(self) -> None:
        """Discard the queued TLS handshakes and stop the worker threads."""
        self._waiting.clear()
        self._pool.shutdown(wait=False)

    def _admit(self) -> None:
        while self._waiting and self._running < HANDSHAKES_MAX:
            self._running += 1
            self._spawn(self._run(self._waiting.popitem()[0]))

    async def _run(self, handshake: PendingHandshake) -> None:
        # By the next iteration, the handshake's first step has taken over its slot.
        asyncio.get_running_loop().call_soon(self._release)
        await handshake.run(self._offload)

    def _offload(self, step: Callable[[], bool]) -> asyncio.Future[bool]:
        done = asyncio.get_running_loop().run_in_executor(self._pool, step)
        self._running += 1
        done.add_done_callback(self._release)
        return done

    def _release(self, _: object = None) -> None:
        self._running -= 1
        self._admit()


class PendingHandshake(asyncio.Protocol):
    """The asyncio protocol of a connection that waits to start its TLS handshake.

    The connection joins the ``HandshakeQueue`` when its ClientHello arrives. The socket
    is still read while it is queued, so that a client's disconnect is noticed.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        queue: HandshakeQueue,
        timeout_s: float,
        handshake: Callable[[bytes, Offload], Coroutine[Any, Any, None]],
        forget: Callable[[asyncio.Transport], None],
    ) -> None:
        """Wait up to ``timeout_s`` seconds for the client's TLS ClientHello.

        ``handshake`` is the function that later performs the TLS handshake. It is
        called with the bytes received so far. ``forget`` is called if the connection
        closes before the handshake starts.
        """
        self._transport = transport
        self._queue = queue
        self._handshake = handshake
        self._forget = forget
        self._hello = b""
        self._timer = asyncio.get_running_loop().call_later(timeout_s, transport.abort)

    def data_received(self, data: bytes) -> None:
        """Buffer the TLS ClientHello and add this connection to the handshake queue."""
        is_first = not self._hello
        self._hello += data
        if len(self._hello) > _HELLO_BYTES_MAX:
            self._transport.abort()
        elif is_first:
            self._timer.cancel()
            self._queue.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Remove the closed connection from the TLS handshake queue."""
        self._timer.cancel()
        self._queue.discard(self)
        self._forget(self._transport)

    async def run(self, offload: Offload) -> None:
        """Perform the TLS handshake, unless the connection has closed.

        ``offload`` runs one CPU-intensive step of the handshake in a worker thread.
        """
        if not self._transport.is_closing():
            await self._handshake(self._hello, offload)
