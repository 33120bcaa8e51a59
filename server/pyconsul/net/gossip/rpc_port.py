"""Gossip transport for network areas, over TCP on the servers' RPC port.

A connection, with or without TLS, starts with the byte 6 and a ``Hello``, to which the
server replies with a ``HelloResponse``. Then either the dialer sends packets, or the
two sides run one stream exchange. The ``Hello``, the ``HelloResponse`` and each packet
have a four-byte length prefix. Only pyconsul implements this protocol, because Consul's
network areas are proprietary.
"""

from __future__ import annotations

import asyncio

import msgspec

from pyconsul.gossip.messages import Address
from pyconsul.gossip.stream import StreamError
from pyconsul.net.gossip.packet_links import PacketLinks, framed, read_frame
from pyconsul.net.gossip.sockets import Receive, Serve
from pyconsul.net.tls import OutgoingTls, connect_streams

TAG_GOSSIP = 6
DIAL_S = 10.0
HELLO_S = 5.0
NO_AREAS = "the server has no network areas"


class Hello(msgspec.Struct, frozen=True):
    """The first message on a connection, which names the area's two datacenters."""

    from_: str = msgspec.field(name="From")
    to: str = msgspec.field(name="To")
    packets: bool = msgspec.field(name="Packets", default=False)


class HelloResponse(msgspec.Struct, frozen=True):
    """The response to a ``Hello``. If ``error`` is set, the connection is closed."""

    error: str = msgspec.field(name="Error", default="")


async def read_hello(reader: asyncio.StreamReader) -> Hello:
    """Read a connection's ``Hello``; raise ``EOFError`` or ``OSError`` on failure."""
    try:
        async with asyncio.timeout(HELLO_S):
            return msgspec.msgpack.decode(await read_frame(reader), type=Hello)
    except msgspec.MsgspecError as error:
        raise ConnectionAbortedError(f"malformed hello: {error}") from None


def reject_hello(writer: asyncio.StreamWriter, reason: str) -> None:
    """Reject a ``Hello`` by sending a ``HelloResponse`` with the reason."""
    _respond(writer, HelloResponse(reason))


def _respond(writer: asyncio.StreamWriter, response: HelloResponse) -> None:
    # uvloop raises RuntimeError for a write to a connection that has been closed.
    if not writer.is_closing():
        writer.write(framed(msgspec.msgpack.encode(response)))


class RpcPortTransport:
    """The ``GossipTransport`` of a network area, over the servers' RPC port."""

    def __init__(
        self, datacenter: str, peer: str, port: int, tls: OutgoingTls | None = None
    ) -> None:
        self._hello = Hello(datacenter, peer)
        self._tls = tls
        self._port = port
        self._receive: Receive | None = None
        self._serve: Serve | None = None
        self._links = PacketLinks[Address](
            lambda address: self.connect(*address, packets=True)
        )

    @property
    def outgoing(self) -> int:
        """The number of outbound TCP connections that carry gossip packets."""
        return len(self._links)

    def bind(self) -> int:
        """Return the server's RPC port; the RPC listener owns the socket."""
        return self._port

    async def open(self, receive: Receive, serve: Serve) -> None:
        """Register the handlers for inbound packets and streams."""
        self._receive, self._serve = receive, serve

    async def accept(
        self, hello: Hello, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Serve an inbound connection until it closes."""
        if self._receive is None or self._serve is None:
            reject_hello(writer, "the network area is being closed")
            return
        _respond(writer, HelloResponse())
        if not hello.packets:
            await self._serve(reader, writer)
            return
        await self._links.serve((reader, writer), self._receive)

    def send(self, data: bytes, address: Address, node: str) -> None:
        """Send a packet, opening a connection to ``address`` if needed."""
        self._links.send(data, address)

    async def connect(
        self, host: str, port: int, node: str = "", *, packets: bool = False
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to a server, send the ``Hello``, and return the reader and writer.

        With ``packets``, the connection carries gossip packets instead of one stream
        exchange. Raises ``StreamError`` if the server rejects the ``Hello``.
        """
        async with asyncio.timeout(DIAL_S):
            reader, writer = await connect_streams(host, port, self._tls)
            try:
                hello = msgspec.structs.replace(self._hello, packets=packets)
                encoded = msgspec.msgpack.encode(hello)
                writer.write(bytes((TAG_GOSSIP,)) + framed(encoded))
                response = await read_frame(reader)
                verdict = msgspec.msgpack.decode(response, type=HelloResponse)
                if verdict.error:
                    raise StreamError(verdict.error)
            except EOFError, ConnectionResetError, msgspec.MsgspecError:
                writer.close()
                raise StreamError(NO_AREAS) from None
            except BaseException:
                writer.close()
                raise
        return reader, writer

    def close(self) -> None:
        """Close all inbound and outbound packet connections."""
        self._receive = self._serve = None
        self._links.close()
