"""Pools of a network area, whose packets go by connections to one TCP port."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import idle_time
import msgspec
import polling
import pytest
import uvloop
from gossip_peers import LOCAL

from pyconsul.gossip.messages import MessageType
from pyconsul.gossip.stream import StreamError
from pyconsul.net.gossip.options import PoolOptions
from pyconsul.net.gossip.packet_links import framed, read_frame
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.net.gossip.rpc_port import (
    TAG_GOSSIP,
    Hello,
    RpcPortTransport,
    read_hello,
    reject_hello,
)
from pyconsul.net.gossip.streams import INBOUND_BYTES_MAX
from pyconsul.serf.member import Status
from pyconsul.types.errors import ConsulError

QUICK = msgspec.structs.replace(
    LOCAL,
    probe_interval=0.1,
    probe_timeout=0.05,
    gossip_interval=0.02,
    # A flood must reach the byte limit before the timeout.
    tcp_timeout=15.0,
)


class Server:
    """What the RPC port of a server does with gossip."""

    def __init__(self, datacenter: str, peer: str) -> None:
        self.datacenter, self.peer = datacenter, peer
        self.refusal = ""
        self.packets = 0
        self.writers: set[asyncio.StreamWriter] = set()

    async def start(self) -> None:
        self.listener = await asyncio.start_server(self.accept, "127.0.0.1", 0)
        port = self.listener.sockets[0].getsockname()[1]
        self.port = RpcPortTransport(self.datacenter, self.peer, port)
        options = PoolOptions(
            name=f"s.{self.datacenter}",
            bind_host="127.0.0.1",
            port=port,
            memberlist=QUICK,
        )
        self.pool = GossipPool(options, lambda event: None, carrier=self.port)
        await self.pool.start()
        self.address = f"127.0.0.1:{port}"

    async def accept(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.writers.add(writer)
        try:
            assert await reader.readexactly(1) == bytes((TAG_GOSSIP,))
            hello = await read_hello(reader)
            assert hello.to == self.datacenter
            self.packets += hello.packets
            if self.refusal:
                reject_hello(writer, self.refusal)
            else:
                await self.port.accept(hello, reader, writer)
        except EOFError, OSError:
            pass
        finally:
            self.writers.discard(writer)
            writer.close()

    async def stop(self) -> None:
        await self.pool.stop()
        self.listener.close()
        for writer in list(self.writers):
            writer.close()

    def sees(self, name: str) -> bool:
        member = self.pool.member(name)
        return member is not None and member.status is Status.ALIVE


@asynccontextmanager
async def two() -> AsyncIterator[tuple[Server, Server]]:
    first, second = Server("dc1", "dc2"), Server("dc2", "dc1")
    await first.start()
    await second.start()
    try:
        async with asyncio.timeout(20):
            yield first, second
    finally:
        # asyncio leaks a connection that it accepts while its listener is closed.
        await first.pool.stop()
        await second.pool.stop()
        await asyncio.sleep(0.01)
        await first.stop()
        await second.stop()


def test_a_pool_gossips_without_udp():
    async def main() -> None:
        async with two() as (first, second):
            assert await first.pool.join([second.address]) == 1
            assert first.sees("s.dc2")
            assert second.sees("s.dc1")
            # Coordinates come by pings, so packets go both ways.
            await polling.until_async(
                lambda: first.pool.coordinate_of("s.dc2"), pause=0.01
            )
            await polling.until_async(
                lambda: second.pool.coordinate_of("s.dc1"), pause=0.01
            )
            assert first.port.outgoing == second.port.outgoing == 1

    idle_time.run(main())


def test_a_broken_connection_is_replaced():
    async def main() -> None:
        async with two() as (first, second):
            await first.pool.join([second.address])
            await polling.until_async(lambda: second.packets, pause=0.01)
            for writer in list(second.writers):
                writer.transport.abort()
            await polling.until_async(lambda: second.packets >= 2, pause=0.01)
            assert first.sees("s.dc2")

    idle_time.run(main())


def test_who_refuses_says_why():
    async def main() -> None:
        async with two() as (first, second):
            second.refusal = 'No area with datacenter "dc1"'
            with pytest.raises(ConsulError, match='No area with datacenter "dc1"'):
                await first.pool.join([second.address])
            assert first.pool.member("s.dc2") is None

    idle_time.run(main())


def test_a_server_without_areas_is_told_apart():
    async def hang_up(
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        await reader.read(1)
        writer.close()

    async def main() -> None:
        listener = await asyncio.start_server(hang_up, "127.0.0.1", 0)
        port = listener.sockets[0].getsockname()[1]
        with pytest.raises(StreamError, match="has no network areas"):
            await RpcPortTransport("dc1", "dc2", 8300).connect("127.0.0.1", port)
        listener.close()

    idle_time.run(main())


@pytest.mark.parametrize(
    "data", [framed(b"\xc1"), framed(b"\x80"), b"\xff\xff\xff\xff", b"\0\0"]
)
def test_what_is_no_hello_ends_the_connection(data: bytes):
    async def main() -> None:
        reader = asyncio.StreamReader()
        reader.feed_data(data)
        reader.feed_eof()
        with pytest.raises((OSError, EOFError)):
            await read_hello(reader)

    idle_time.run(main())


def test_frames_are_read_as_written():
    async def main() -> None:
        reader = asyncio.StreamReader()
        hello = Hello("dc1", "dc2", packets=True)
        reader.feed_data(framed(msgspec.msgpack.encode(hello)) + framed(b"next"))
        assert await read_hello(reader) == hello
        assert await read_frame(reader) == b"next"

    idle_time.run(main())


@pytest.mark.parametrize("is_complete", [False, True], ids=["unfinished", "waiting"])
def test_a_flood_of_large_messages_is_bounded_and_a_member_still_joins(is_complete):
    size = 4 << 20
    header = msgspec.msgpack.encode({"UserMsgLen": size + (not is_complete)})
    message = bytes((MessageType.USER,)) + header + bytes(size)

    async def main() -> None:
        async with two() as (first, second):
            streams = second.pool._streams
            await streams._large.acquire()  # Another large message is being unpacked.
            writers, refused = [], INBOUND_BYTES_MAX.times
            for _ in range(12):
                _, writer = await first.port.connect("127.0.0.1", second.port.bind())
                writers.append(writer)
                writer.write(message)

            def are_refused() -> bool:
                assert streams.budget.size <= INBOUND_BYTES_MAX
                return INBOUND_BYTES_MAX.times >= refused + 7 and streams.incoming <= 5

            await polling.until_async(are_refused, pause=0.01)
            assert await first.pool.join([second.address]) == 1
            for writer in writers:
                writer.transport.abort()

    idle_time.run(main())


def test_a_hello_can_be_rejected_after_its_connection_closed() -> None:
    async def reject() -> None:
        ours, theirs = socket.socketpair()
        with theirs:
            _, writer = await asyncio.open_unix_connection(sock=ours)
            writer.close()
            await writer.wait_closed()
            reject_hello(writer, "too late")
            assert theirs.recv(1) == b""

    uvloop.run(reject())
