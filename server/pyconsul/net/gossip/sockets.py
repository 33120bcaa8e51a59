"""The gossip transport interface, and its implementation on a UDP and TCP port."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Coroutine
from functools import cache, partial
from typing import Any, Protocol

from pyconsul.gossip.messages import STREAMS_MAX, Address
from pyconsul.net.gossip.addresses import join_host_port
from pyconsul.types.errors import StartError
from pyconsul_support.errors import system_reason
from pyconsul_support.keepalive import enable_keepalive
from pyconsul_support.platform.sockets import bind_listener
from pyconsul_support.runtime.udp import UdpEndpoint
from pyconsul_support.system.listen import Listener, ListeningSockets

_RECEIVE_BUFFER = 2 << 20
_RECEIVE_BUFFER_MIN = 64 << 10
_PORT_ATTEMPTS = 20


Receive = Callable[[bytes, Address], None]
"""A handler that receives a packet and its source address."""
Serve = Callable[
    [asyncio.StreamReader, asyncio.StreamWriter], Coroutine[Any, Any, None]
]
"""A handler that serves one inbound gossip TCP connection, such as a push/pull."""


class GossipTransport(Protocol):
    """The interface that sends and receives a gossip pool's packets and streams.

    Call ``bind``, ``open`` and ``close`` in that order. ``node`` is the name of the
    member at an address, or ``""`` if it is unknown.
    """

    def bind(self) -> int:
        """Bind and return the port that other members use; can raise ``StartError``."""
        ...

    async def open(self, receive: Receive, serve: Serve) -> None:
        """Start passing inbound packets to ``receive`` and streams to ``serve``."""
        ...

    def send(self, data: bytes, address: Address, node: str) -> None:
        """Send a packet, best effort; can raise ``OSError`` or ``ValueError``."""
        ...

    async def connect(
        self, host: str, port: int, node: str
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a stream for one exchange; can raise ``OSError`` or ``StreamError``."""
        ...

    def close(self) -> None:
        """Stop sending and receiving. This is idempotent."""
        ...


class SocketTransport:
    """A ``GossipTransport`` that listens on a dedicated UDP and TCP port."""

    def __init__(
        self, host: str, port: int, pool: str, source: ListeningSockets | None = None
    ) -> None:
        self._source = source or ListeningSockets()
        self._where = host, port, pool
        self._sockets: tuple[socket.socket, ...] = ()
        self._udp: asyncio.DatagramTransport | None = None
        self._server: asyncio.Server | None = None

    def bind(self) -> int:
        """Bind the UDP and TCP sockets and return their port."""
        host, port, _ = self._where
        pair = cache(partial(bind_pair, *self._where))
        self._sockets = (
            self._source.open(Listener("serf-udp", host, port), lambda: pair()[0]),
            self._source.open(Listener("serf", host, port), lambda: pair()[1]),
        )
        return self._sockets[0].getsockname()[1]

    async def open(self, receive: Receive, serve: Serve) -> None:
        """Start receiving packets and accepting streams on the bound sockets."""
        udp, tcp = self._sockets
        self._udp = await PacketProtocol(receive).open(sock=udp)

        async def accept(
            reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            enable_keepalive(writer.get_extra_info("socket"))
            await serve(reader, writer)

        self._server = await asyncio.start_server(accept, sock=tcp)

    def send(self, data: bytes, address: Address, node: str) -> None:
        """Send a datagram."""
        if self._udp is not None and not self._udp.is_closing():
            self._udp.sendto(data, address)

    async def connect(
        self, host: str, port: int, node: str
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a TCP connection to another member."""
        reader, writer = await asyncio.open_connection(host, port)
        enable_keepalive(writer.get_extra_info("socket"))
        return reader, writer

    def close(self) -> None:
        """Close the UDP and TCP sockets."""
        if self._udp is not None:
            self._udp.close()
        if self._server is not None:
            self._server.close()
            return
        for sock in self._sockets:
            sock.close()


class PacketProtocol(UdpEndpoint):
    """Passes received UDP packets to a callback and ignores socket errors.

    These include the ``ConnectionResetError`` that Windows raises after a packet to a
    closed port.
    """

    def __init__(self, receive: Receive) -> None:
        self._receive = receive

    def datagram_received(self, data: bytes, addr: tuple[str | Any, int]) -> None:
        """Pass a packet and its source address to the callback."""
        self._receive(data, (str(addr[0]), addr[1]))


def bind_pair(host: str, port: int, pool: str) -> tuple[socket.socket, socket.socket]:
    """Bind a UDP socket and a listening TCP socket to the same port.

    Port 0 picks a port that is free for both. ``pool`` (``LAN`` or ``WAN``) appears in
    the ``StartError`` raised on failure.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for attempt in range(_PORT_ATTEMPTS):
        protocol = "TCP"
        tcp = socket.socket(family, socket.SOCK_STREAM)
        udp = socket.socket(family, socket.SOCK_DGRAM)
        try:
            bind_listener(tcp, (host, port))
            tcp.listen(STREAMS_MAX)
            protocol = "UDP"
            _enlarge(udp)
            bind_listener(udp, (host, tcp.getsockname()[1]))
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
    """Close a stream and wait until it is closed, ignoring socket errors."""
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()


def _enlarge(sock: socket.socket) -> None:
    """Request a large receive buffer, so that ping acks survive a packet burst."""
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
    reason = system_reason(error) if error.errno else str(error)
    return StartError(
        f"Failed to start {pool} Serf: Failed to create memberlist: Could not set up "
        "network transport: failed to obtain an address: Failed to start "
        f'{protocol} listener on "{host}" port {port}: '
        f"listen {protocol.lower()} {join_host_port(host, port)}: bind: {reason}"
    )
