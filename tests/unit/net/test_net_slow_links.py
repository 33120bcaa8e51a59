"""The agent's RPC timeouts and keepalives on a slow link."""

import asyncio
import contextlib
import socket

import idle_time
import pytest
from net_rpc_fakes import loopback

from pyconsul.net.rpc.errors import RpcConnectionError
from pyconsul.net.rpc.pool import RpcPoolLimits
from pyconsul.net.rpc.yamux import YamuxLink
from pyconsul.types.messages import Reply
from pyconsul_support.timeouts import IdleTimeout

LARGE = "x" * 30_000


@contextlib.asynccontextmanager
async def narrow_link():
    """Yield a server and a pool that exchange 100,000 bytes a second."""
    copies = []

    async def copy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1000):
                writer.write(data)
                await asyncio.sleep(0.01)

    async def relay(reader, writer):
        far_reader, far_writer = await ends.dial(b"")
        copies.append(
            asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))
        )

    server = await asyncio.start_server(relay, "127.0.0.1", 0)
    with contextlib.closing(server):
        async with loopback(pool_limits=RpcPoolLimits(tick_s=0.01)) as ends:
            ends.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            yield ends
    await asyncio.gather(*copies)


def test_a_reply_that_keeps_arriving_extends_only_idle_timeouts():
    async def main():
        async with narrow_link() as ends:
            timeouts = IdleTimeout(0.1), IdleTimeout(0.1), 0.1, IdleTimeout(0.1)
            large, behind, total, hung = (ends.call("Test.Wait", t) for t in timeouts)
            await ends.caller.wait_for(4)
            for waiter, value in zip(
                ends.caller.waiting, (LARGE, "a", "b"), strict=False
            ):
                waiter.set_result(Reply(value))
            assert (await large).value == LARGE
            assert (await behind).value == "a"
            for call in total, hung:
                with pytest.raises(RpcConnectionError, match="i/o deadline"):
                    await call

    idle_time.run(main())


def test_both_ends_of_an_rpc_connection_send_keepalives(monkeypatch):
    sockets, connection_made = [], YamuxLink.connection_made

    def record(link, transport):
        sockets.append(transport.get_extra_info("socket"))
        connection_made(link, transport)

    async def main():
        async with loopback() as ends:
            await ends.call("KVS.Get")
            assert len(sockets) == 2
            for sock in sockets:
                assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL) == 15

    monkeypatch.setattr(YamuxLink, "connection_made", record)
    asyncio.run(main())
