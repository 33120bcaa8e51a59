"""Gossip of a network area, over the servers' RPC port: TCP alone.

A connection, by TLS or not, begins with the byte 6 and a ``Hello``; a ``Verdict``
comes back. Then the side that dialed sends packets, or the two have one exchange.
Hello, verdict and packets each have their length before them, four bytes. No program
but pyconsul speaks this: Consul's areas are not open.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import deque

import msgspec

from pyconsul.gossip.messages import Address
from pyconsul.gossip.stream import StreamError
from pyconsul.net.gossip.sockets import Receive, Serve, close_stream
from pyconsul.net.tls import OutgoingTls, connect_streams
from pyconsul_client.limits import Limit

_log = logging.getLogger(__name__)
TAG_GOSSIP = 6
DIAL_S = 10.0
HELLO_S = 5.0
SILENCE_S = 10.0
"""After so long without a confirmation a connection is dead: packets for a link that
was cut must not wait until TCP tries again, which may be minutes later."""
IDLE_S = 60.0
FRAME_BYTES_MAX = Limit(64 << 10, "area_packet_bytes")
"""A packet between servers of a network area; a longer one ends the connection."""
LINKS_MAX = Limit(1024, "area_connections")
"""Servers of an area to which packets are sent; those for further ones are dropped."""
WAITING_MAX = 256
"""Packets for a server that is being dialed; the oldest are dropped."""


NO_AREAS = "the server has no network areas"


class Hello(msgspec.Struct, frozen=True):
    """The two datacenters of the area; the side that dials is in the first."""

    from_: str = msgspec.field(name="From")
    to: str = msgspec.field(name="To")
    packets: bool = msgspec.field(name="Packets", default=False)


class Verdict(msgspec.Struct, frozen=True):
    """The answer; an error is the reason why the connection is closed."""

    error: str = msgspec.field(name="Error", default="")


def framed(data: bytes) -> bytes:
    """Return data with its length before it."""
    return len(data).to_bytes(4, "big") + data


async def read_frame(reader: asyncio.StreamReader) -> bytes:
    """Return the data of a frame; ``EOFError``, or ``OSError`` if it is too long."""
    size = int.from_bytes(await reader.readexactly(4), "big")
    if FRAME_BYTES_MAX.is_below(size):
        raise ConnectionAbortedError(f"a packet of {size} bytes")
    return await reader.readexactly(size)


async def read_hello(reader: asyncio.StreamReader) -> Hello:
    """Return how a connection begins; ``EOFError`` or ``OSError`` if it does not."""
    try:
        async with asyncio.timeout(HELLO_S):
            return msgspec.msgpack.decode(await read_frame(reader), type=Hello)
    except msgspec.MsgspecError as error:
        raise ConnectionAbortedError(f"malformed hello: {error}") from None


def refuse(writer: asyncio.StreamWriter, reason: str) -> None:
    """Answer a hello with an error."""
    writer.write(framed(msgspec.msgpack.encode(Verdict(reason))))


class RpcPort:
    """The ``Carrier`` of one area's pool; ``accept`` gets what others dialed."""

    def __init__(
        self, datacenter: str, peer: str, port: int, tls: OutgoingTls | None = None
    ) -> None:
        self._hello = Hello(datacenter, peer)
        self._tls = tls
        self._port = port
        self._receive: Receive | None = None
        self._serve: Serve | None = None
        self._links: dict[Address, _Link] = {}
        self._accepted: set[asyncio.StreamWriter] = set()

    @property
    def outgoing(self) -> int:
        """How many connections it has for its packets."""
        return len(self._links)

    def bind(self) -> int:
        """Return the port of RPC, which others listen at."""
        return self._port

    async def open(self, receive: Receive, serve: Serve) -> None:
        """Begin to take what ``accept`` gets."""
        self._receive, self._serve = receive, serve

    async def accept(
        self, hello: Hello, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Serve a connection until it ends."""
        if self._receive is None or self._serve is None:
            refuse(writer, "the network area is being closed")
            return
        writer.write(framed(msgspec.msgpack.encode(Verdict())))
        if not hello.packets:
            await self._serve(reader, writer)
            return
        source: Address = writer.get_extra_info("peername")[:2]
        self._accepted.add(writer)
        try:
            while self._receive is not None:
                self._receive(await read_frame(reader), source)
        finally:
            self._accepted.discard(writer)

    def send(self, data: bytes, address: Address) -> None:
        """Send a packet, by a new connection if there is none."""
        link = self._links.get(address)
        if link is None or link.is_broken:
            if link is None and LINKS_MAX.is_full(len(self._links)):
                return
            link = self._links[address] = _Link(self, address)
        link.send(data)

    def forget(self, link: _Link) -> None:
        """Count out a connection that ended."""
        if self._links.get(link.address) is link:
            del self._links[link.address]

    async def connect(
        self, host: str, port: int, *, packets: bool = False
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Dial a server; ``StreamError`` has its reason to refuse."""
        async with asyncio.timeout(DIAL_S):
            reader, writer = await connect_streams(host, port, self._tls)
            try:
                hello = msgspec.structs.replace(self._hello, packets=packets)
                encoded = msgspec.msgpack.encode(hello)
                writer.write(bytes((TAG_GOSSIP,)) + framed(encoded))
                answer = await read_frame(reader)
                verdict = msgspec.msgpack.decode(answer, type=Verdict)
                if verdict.error:
                    raise StreamError(verdict.error)
            except (EOFError, ConnectionResetError, msgspec.MsgspecError):
                writer.close()
                raise StreamError(NO_AREAS) from None
            except BaseException:
                writer.close()
                raise
        return reader, writer

    def close(self) -> None:
        """End all connections."""
        self._receive = self._serve = None
        for link in list(self._links.values()):
            link.task.cancel()
        for writer in self._accepted:
            writer.close()


class _Link:
    """Packets for one server, in order."""

    def __init__(self, carrier: RpcPort, address: Address) -> None:
        self.address = address
        self.is_broken = False
        self._carrier = carrier
        self._waiting: deque[bytes] = deque(maxlen=WAITING_MAX)
        self._more = asyncio.Event()
        self.task = asyncio.get_running_loop().create_task(self._run())

    def send(self, data: bytes) -> None:
        """Send it as soon as there is a connection."""
        self._waiting.append(data)
        self._more.set()

    async def _run(self) -> None:
        try:
            reader, writer = await self._carrier.connect(*self.address, packets=True)
            _give_up_early(writer)
            # Nothing comes back: what ends the reading is the connection's end.
            ended = asyncio.ensure_future(reader.read(1))
            ended.add_done_callback(self._break)
            try:
                await self._pump(writer)
            finally:
                ended.cancel()
                await close_stream(writer)
        except (OSError, ValueError, StreamError) as error:
            _log.debug("area: no connection: server=%s: %s", self.address, error)
        finally:
            self.is_broken = True
            self._carrier.forget(self)

    def _break(self, ended: asyncio.Future[bytes]) -> None:
        if not ended.cancelled():
            ended.exception()
            self.is_broken = True
            self._more.set()

    async def _pump(self, writer: asyncio.StreamWriter) -> None:
        while not self.is_broken:
            self._more.clear()
            while self._waiting:
                writer.write(framed(self._waiting.popleft()))
            await writer.drain()
            try:
                async with asyncio.timeout(IDLE_S):
                    await self._more.wait()
            except TimeoutError:
                self.is_broken = True


def _give_up_early(writer: asyncio.StreamWriter) -> None:
    """Have a connection that is cut end, where the system can do that."""
    option = getattr(socket, "TCP_USER_TIMEOUT", None)
    if option is not None:
        connection = writer.get_extra_info("socket")
        connection.setsockopt(socket.IPPROTO_TCP, option, int(SILENCE_S * 1000))
