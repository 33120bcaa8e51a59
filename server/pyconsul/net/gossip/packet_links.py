"""Gossip packets over TCP, each with a four-byte length prefix.

A connection carries packets in one direction. Network areas and WAN federation through
mesh gateways both use this format.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Hashable
from functools import partial

from pyconsul.gossip.stream import StreamError
from pyconsul.net.gossip.sockets import Receive, close_stream
from pyconsul_support.limits import Limit

_log = logging.getLogger(__name__)
TCP_USER_TIMEOUT_S = 10.0
"""Seconds without a TCP acknowledgement after which a connection is closed.

Otherwise, packets for a broken link would wait minutes for TCP to retransmit.
"""
IDLE_S = 60.0
INBOUND_IDLE_S = 300.0
"""Seconds after which the receiver closes a silent connection.

This is longer than the idle time of any sender, which is two minutes in Consul.
"""
FRAME_BYTES_MAX = Limit(64 << 10, "area_packet_bytes")
"""Size of a gossip packet in a network area or through mesh gateways; a larger packet
closes the connection.
"""
LINKS_MAX = Limit(1024, "area_connections")
"""Number of servers that packets are sent to, in a network area or through mesh
gateways; packets for additional servers are dropped.
"""
QUEUED_PACKETS_MAX = 256
"""Number of packets queued while a server is dialed; the oldest are dropped first."""

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def framed(data: bytes) -> bytes:
    """Return ``data`` with a four-byte length prefix."""
    return len(data).to_bytes(4, "big") + data


async def read_frame(reader: asyncio.StreamReader) -> bytes:
    """Read a length-prefixed frame and return its content.

    Raise ``EOFError`` if the connection closes first, or ``OSError`` if the frame is
    too large.
    """
    size = int.from_bytes(await reader.readexactly(4), "big")
    if FRAME_BYTES_MAX.is_below(size):
        raise ConnectionAbortedError(f"packet of {size} bytes is too large")
    return await reader.readexactly(size)


class PacketLinks[K: Hashable]:
    """A pool's packet connections. ``connect`` opens the one to a destination."""

    def __init__(self, connect: Callable[[K], Awaitable[Streams]]) -> None:
        self._connect = connect
        self._links: dict[K, _Link] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._accepted: set[asyncio.StreamWriter] = set()

    def __len__(self) -> int:
        return len(self._links)

    def send(self, data: bytes, destination: K) -> None:
        """Send a packet, opening a connection to ``destination`` if needed."""
        link = self._links.get(destination)
        if link is None or link.is_broken:
            if link is None and LINKS_MAX.is_full(len(self._links)):
                return
            link = self._links[destination] = _Link()
            task = asyncio.get_running_loop().create_task(self._run(link, destination))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        link.send(data)

    def reconnect(self, destination: K) -> None:
        """Make the next packet for ``destination`` use a new connection."""
        link = self._links.get(destination)
        if link is not None and link.is_idle:
            link.end()

    async def serve(self, streams: Streams, receive: Receive) -> None:
        """Pass the packets of an inbound connection to ``receive`` until it closes."""
        reader, writer = streams
        source = writer.get_extra_info("peername")[:2]
        self._accepted.add(writer)
        try:
            while not writer.is_closing():
                async with asyncio.timeout(INBOUND_IDLE_S):
                    packet = await read_frame(reader)
                receive(packet, source)
                await asyncio.sleep(0)  # Reading buffered packets would never yield.
        finally:
            self._accepted.discard(writer)

    def close(self) -> None:
        """Close all inbound and outbound connections."""
        for task in self._tasks:
            task.cancel()
        for writer in self._accepted:
            writer.close()

    async def _run(self, link: _Link, destination: K) -> None:
        try:
            await link.run(partial(self._connect, destination))
        except (OSError, ValueError, StreamError) as error:
            _log.debug("memberlist: cannot connect: server=%s: %s", destination, error)
        finally:
            link.is_broken = True
            if self._links.get(destination) is link:
                del self._links[destination]


class _Link:
    """An outbound connection that sends packets to one server in order."""

    def __init__(self) -> None:
        self.is_broken = False
        self._waiting: deque[bytes] = deque(maxlen=QUEUED_PACKETS_MAX)
        self._more = asyncio.Event()

    @property
    def is_idle(self) -> bool:
        """Whether all packets have been written."""
        return not self._waiting

    def send(self, data: bytes) -> None:
        """Queue a packet to be sent as soon as the connection is established."""
        self._waiting.append(data)
        self._more.set()

    def end(self) -> None:
        """Close the connection."""
        self.is_broken = True
        self._more.set()

    async def run(self, connect: Callable[[], Awaitable[Streams]]) -> None:
        """Connect, and send packets until the connection is idle or fails."""
        reader, writer = await connect()
        # The peer sends nothing, so this read completes only on close.
        ended = asyncio.ensure_future(reader.read(1))
        ended.add_done_callback(self._on_ended)
        try:
            _set_user_timeout(writer)
            await self._pump(writer)
        finally:
            ended.cancel()
            await close_stream(writer)

    def _on_ended(self, ended: asyncio.Future[bytes]) -> None:
        if not ended.cancelled():
            ended.exception()
            self.end()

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


def _set_user_timeout(writer: asyncio.StreamWriter) -> None:
    """Set ``TCP_USER_TIMEOUT``, if available, to detect a broken link early."""
    option = getattr(socket, "TCP_USER_TIMEOUT", None)
    if option is not None:
        connection = writer.get_extra_info("socket")
        connection.setsockopt(
            socket.IPPROTO_TCP, option, int(TCP_USER_TIMEOUT_S * 1000)
        )
