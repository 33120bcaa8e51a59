"""How a pool's packets and streams travel: by UDP and TCP of a port of its own."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from pyconsul.gossip.messages import STREAMS_MAX, Address
from pyconsul.net.gossip.addresses import join_host_port
from pyconsul.types.errors import StartError

_RECEIVE_BUFFER = 2 << 20
_RECEIVE_BUFFER_MIN = 64 << 10
_PORT_ATTEMPTS = 20


Receive = Callable[[bytes, Address], None]
"""Takes a packet and where it came from."""
Serve = Callable[
    [asyncio.StreamReader, asyncio.StreamWriter], Coroutine[Any, Any, None]
]
"""Serves one exchange that another member began."""


class GossipTransport(Protocol):
    """What carries a pool: ``bind``, then ``open``, in the end ``close``."""

    def bind(self) -> int:
        """Return the port at which others reach the pool; ``StartError``."""
        ...

    async def open(self, receive: Receive, serve: Serve) -> None:
        """Begin to take what others send."""
        ...

    def send(self, data: bytes, address: Address) -> None:
        """Send a packet. It may be lost; ``OSError`` or ``ValueError``."""
        ...

    async def connect(
        self, host: str, port: int
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Return a stream for one exchange; ``OSError`` or ``StreamError``."""
        ...

    def close(self) -> None:
        """Carry nothing more; also twice."""
        ...


class OwnPort:
    """The ``GossipTransport`` of a port that is the pool's alone."""

    def __init__(self, host: str, port: int, pool: str) -> None:
        self._where = host, port, pool
        self._sockets: tuple[socket.socket, ...] = ()
        self._udp: asyncio.DatagramTransport | None = None
        self._server: asyncio.Server | None = None

    def bind(self) -> int:
        """Bind both sockets."""
        self._sockets = bind_pair(*self._where)
        return self._sockets[0].getsockname()[1]

    async def open(self, receive: Receive, serve: Serve) -> None:
        """Listen."""
        udp, tcp = self._sockets
        loop = asyncio.get_running_loop()
        self._udp, _ = await loop.create_datagram_endpoint(
            lambda: Packets(receive), sock=udp
        )
        self._server = await asyncio.start_server(serve, sock=tcp)

    def send(self, data: bytes, address: Address) -> None:
        """Send a datagram."""
        if self._udp is not None and not self._udp.is_closing():
            self._udp.sendto(data, address)

    async def connect(
        self, host: str, port: int
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Dial."""
        return await asyncio.open_connection(host, port)

    def close(self) -> None:
        """Close both sockets."""
        if self._udp is not None:
            self._udp.close()
        if self._server is not None:
            self._server.close()
            return
        for one in self._sockets:
            one.close()


class Packets(asyncio.DatagramProtocol):
    """Hands packets over; errors of a send concern nobody."""

    def __init__(self, receive: Receive) -> None:
        self._receive = receive

    def datagram_received(self, data: bytes, addr: tuple[str | Any, int]) -> None:
        """Take one packet of the loop."""
        self._receive(data, (str(addr[0]), addr[1]))


def bind_pair(host: str, port: int, pool: str) -> tuple[socket.socket, socket.socket]:
    """Return a UDP and a listening TCP socket of one port; ``StartError``.

    ``port`` 0 takes any that is free for both; ``pool`` is ``LAN`` or ``WAN``.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for attempt in range(_PORT_ATTEMPTS):
        protocol = "TCP"
        tcp = socket.socket(family, socket.SOCK_STREAM)
        udp = socket.socket(family, socket.SOCK_DGRAM)
        try:
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            tcp.bind((host, port))
            tcp.listen(STREAMS_MAX)
            protocol = "UDP"
            _enlarge(udp)
            udp.bind((host, tcp.getsockname()[1]))
        except OSError as error:
            tcp.close()
            udp.close()
            if port == 0 and protocol == "UDP" and attempt < _PORT_ATTEMPTS - 1:
                continue
            raise _bind_error(host, port, pool, protocol, error) from error
        tcp.setblocking(False)
        udp.setblocking(False)
        return udp, tcp
    raise StartError(f"no port is free for both UDP and TCP on {host}")


async def close_stream(writer: asyncio.StreamWriter) -> None:
    """Close a stream and wait for it; what the peer does about it is ignored."""
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()


def _enlarge(sock: socket.socket) -> None:
    """Ask for a large receive buffer: a burst must not drown the acks."""
    size = _RECEIVE_BUFFER
    while size >= _RECEIVE_BUFFER_MIN:
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size)
        except OSError:
            size //= 2
        else:
            return


def _bind_error(
    host: str, port: int, pool: str, protocol: str, error: OSError
) -> StartError:
    reason = os.strerror(error.errno).lower() if error.errno else str(error)
    return StartError(
        f"Failed to start {pool} Serf: Failed to create memberlist: Could not set up "
        "network transport: failed to obtain an address: Failed to start "
        f'{protocol} listener on "{host}" port {port}: '
        f"listen {protocol.lower()} {join_host_port(host, port)}: bind: {reason}"
    )
