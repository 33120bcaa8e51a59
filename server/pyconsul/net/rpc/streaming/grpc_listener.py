"""Accept the connections of the gRPC ports, within a limit for each address."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable
from threading import Lock

from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks
from pyconsul_support.keepalive import enable_keepalive
from pyconsul_support.limits import Limit
from pyconsul_support.platform.host import open_files_limit
from pyconsul_support.system.listen import peer_address

CLIENT_CONNECTIONS = Limit(1024, "grpc_conns_per_client")
"""Connections from one IP address to the gRPC ports that have had no authorized xDS or
peering stream (`limits.grpc_max_conns_per_client`), and at most a quarter of the
agent's limit on open files; additional connections are closed.

Authorized proxies do not count, because many can share the address of a host.
"""
CONNECTIONS = Limit(16_384, "grpc_unauthorized_conns")
"""The same connections as in `grpc_conns_per_client` from all addresses, and at most
half of the agent's limit on open files; additional connections are closed.

The other ports and Raft need the remaining file descriptors.
"""
_ACCEPT_RETRY_S = 0.1
_ACCEPTS_PER_STEP = 32
_RECOUNT_S = 0.1


class GrpcListener:
    """Accepts connections on the agent's event loop, and counts the unauthorized ones.

    A socket passes through TLS detection, a handshake and another thread. None of them
    has to report that it has closed, because its descriptor shows that.
    """

    def __init__(self, max_per_client: int = 0) -> None:
        self._max_per_client = max(max_per_client, 0)
        self._tasks = Tasks()
        self._lock = Lock()
        self._addresses: dict[socket.socket, str] = {}
        self._by_address: dict[str, set[socket.socket]] = {}
        self._recount_at = 0.0

    def listen(
        self, listener: socket.socket, serve: Callable[[socket.socket], None]
    ) -> None:
        """Take over a listening socket, and pass its connections to ``serve``."""
        task = self._tasks.start(self._accept(listener, serve))
        task.add_done_callback(lambda _: listener.close())

    async def stop(self) -> None:
        """Close the listening sockets."""
        await self._tasks.stop()

    def close_unauthorized(self) -> None:
        """Close the sockets whose tasks were cancelled before they could start."""
        with self._lock:
            for sock in [*self._addresses]:
                self._forget(sock)
                sock.close()

    def release(self, sock: socket.socket) -> None:
        """Stop counting an authorized connection; any thread can call this."""
        with self._lock:
            self._forget(sock)

    async def _accept(
        self, listener: socket.socket, serve: Callable[[socket.socket], None]
    ) -> None:
        loop = asyncio.get_running_loop()
        accepts = Operation("grpc-accept", "", reveals="")
        while True:
            try:
                accepted = [await loop.sock_accept(listener)]
            except OSError as error:  # For example, no file descriptor is left.
                accepts.failed(error)
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            if accepts.failures:
                accepts.succeeded()
            with contextlib.suppress(OSError):
                while len(accepted) < _ACCEPTS_PER_STEP:
                    accepted.append(listener.accept())
            for sock, peer in accepted:
                with self._lock:
                    is_allowed = self._add(sock, peer_address(peer), loop.time())
                if not is_allowed:
                    sock.close()
                    continue
                with contextlib.suppress(OSError):
                    sock.setblocking(False)
                    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                enable_keepalive(sock)
                serve(sock)
            await asyncio.sleep(0)

    def _add(self, sock: socket.socket, address: str, now: float) -> bool:
        if now >= self._recount_at:
            self._recount_at = now + _RECOUNT_S
            for closed in [one for one in self._addresses if one.fileno() < 0]:
                self._forget(closed)
        files = open_files_limit()
        own, total = len(self._by_address.get(address, ())), len(self._addresses)
        if own >= (self._max_per_client or CLIENT_CONNECTIONS) or 0 < files <= 4 * own:
            CLIENT_CONNECTIONS.reached()
            return False
        if total >= CONNECTIONS or 0 < files <= 2 * total:
            CONNECTIONS.reached()
            return False
        self._addresses[sock] = address
        self._by_address.setdefault(address, set()).add(sock)
        return True

    def _forget(self, sock: socket.socket) -> None:
        if (address := self._addresses.pop(sock, None)) is not None:
            self._by_address[address].remove(sock)
            if not self._by_address[address]:
                del self._by_address[address]
