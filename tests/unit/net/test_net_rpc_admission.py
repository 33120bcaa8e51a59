"""How the RPC port admits connections, TLS handshakes and calls under load."""

import asyncio
import socket
import ssl
import threading

import pytest
from net_rpc_fakes import METHODS, PlainMethod, loopback, run
from polling import until_async
from shared_fixtures import server_tls_files  # noqa: F401
from system_features import needs_loopback_range

from pyconsul.agent.main import loop_factory
from pyconsul.lib.request_queue import request_queue
from pyconsul.net.gossip.options import PoolOptions
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.net.rpc import dispatch
from pyconsul.net.rpc.admission import HANDSHAKES_MAX, HandshakeQueue, Listener
from pyconsul.net.rpc.pool import RpcPool
from pyconsul.net.rpc.server import TAG_GOSSIP, RpcServer, RpcServerLimits
from pyconsul.net.tls import OutgoingTls
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Reply
from pyconsul_support.limits import Limit

PARTIAL_HELLO = b"\x03\x16\x03\x01"


@pytest.fixture(autouse=True)
def one_handshake_thread(monkeypatch):
    monkeypatch.setattr("pyconsul.net.rpc.server.handshake_threads", lambda: 1)


class Gate:
    """Blocks the handshake thread of client agents until it is opened."""

    def __init__(self, there):
        self._open = threading.Event()
        there.server._client_handshakes._pool.submit(self._open.wait, 60)

    def open(self):
        self._open.set()


async def dial(there, count, data=PARTIAL_HELLO):
    return [(await there.dial(data))[1] for _ in range(count)]


async def call_over_tls(there, files, source="127.0.0.1"):
    pool = RpcPool(methods=METHODS, tls=OutgoingTls(files, lambda *_: (), source))
    try:
        reply = await pool.call(there.address, "KVS.Get", {"Value": 1}, timeout_s=60)
    finally:
        await pool.close()
    return reply.value


def close(writers):
    for writer in writers:
        writer.close()


def test_the_newest_handshake_is_admitted_first():
    admitted = []

    class Handshake:
        def __init__(self, number):
            self.number = number

        async def run(self, offload):
            admitted.append(self.number)
            await offload(lambda: None)

    async def main():
        async with asyncio.TaskGroup() as group:
            queue = HandshakeQueue(group.create_task)
            for number in range(67):
                queue.add(Handshake(number))
            await until_async(lambda: len(admitted) == 67)
        queue.close()

    asyncio.run(main())
    assert admitted == [*range(64), 66, 65, 64]


def test_the_threads_share_the_slots_and_run_in_parallel():
    together, finished = threading.Barrier(3, timeout=60), []

    class Handshake:
        async def run(self, offload):
            finished.append(await offload(together.wait))

    async def main():
        async with asyncio.TaskGroup() as group:
            queue = HandshakeQueue(group.create_task, threads=3)
            for _ in range(66):
                queue.add(Handshake())
            assert len(queue) == 2
            await until_async(lambda: len(finished) == 66)
        queue.close()

    asyncio.run(main())


def test_a_client_that_gives_up_leaves_the_queue(files):
    async def scenario():
        async with loopback(tls=files) as there:
            gate = Gate(there)
            stalled = await dial(there, HANDSHAKES_MAX)
            waiting = await dial(there, 3)
            await until_async(lambda: there.server.waiting_handshakes == 3)
            close(waiting)
            await until_async(lambda: there.server.connections == HANDSHAKES_MAX)
            assert there.server.waiting_handshakes == 0
            gate.open()
            close(stalled)

    run(scenario)


@needs_loopback_range
def test_servers_do_not_wait_behind_client_agents(files):
    async def scenario():
        limits = RpcServerLimits(handshake_timeout_s=60, stop_grace_s=0)
        async with loopback(tls=files, server_limits=limits) as there:
            there.server.is_server = "127.0.0.2".__eq__
            gate = Gate(there)
            stalled = await dial(there, HANDSHAKES_MAX + 1)
            await until_async(lambda: there.server.waiting_handshakes == 1)
            assert await call_over_tls(there, files, "127.0.0.2") == 1
            assert there.server.waiting_handshakes == 1
            gate.open()
            close(stalled)

    run(scenario)


def test_idle_peers_do_not_keep_their_slots(files):
    async def scenario():
        limits = RpcServerLimits(handshake_timeout_s=60, stop_grace_s=0)
        async with loopback(tls=files, server_limits=limits) as there:
            stalled = await dial(there, HANDSHAKES_MAX)
            assert await call_over_tls(there, files) == 1
            close(stalled)

    run(scenario)


def test_the_handshake_timeout_does_not_run_in_the_queue(files):
    async def scenario():
        loop = asyncio.get_running_loop()
        limits = RpcServerLimits(handshake_timeout_s=600, stop_grace_s=0)
        async with loopback(tls=files, server_limits=limits) as there:
            gate = Gate(there)
            stalled = await dial(there, HANDSHAKES_MAX)
            sent = ssl.MemoryBIO()
            with pytest.raises(ssl.SSLWantReadError):
                files.client_context().wrap_bio(ssl.MemoryBIO(), sent).do_handshake()
            reader, writer = await there.dial(b"\x03" + sent.read())
            await until_async(lambda: there.server.waiting_handshakes == 1)
            now = loop.time
            loop.time = lambda: now() + 601  # The running handshakes time out.
            await until_async(lambda: there.server.connections == 1)
            gate.open()
            assert await reader.read(1) == b"\x16"
            close([writer, *stalled])

    asyncio.run(scenario())


def test_a_burst_of_connections_is_accepted_in_a_few_iterations():
    async def scenario():
        async with loopback() as there:
            address = there.host, there.port
            clients = [socket.create_connection(address) for _ in range(64)]
            for _ in range(20):
                await asyncio.sleep(0)
            accepted = there.server.connections
            close(clients)
            assert accepted == 64

    run(scenario)


def test_an_overloaded_server_delays_calls_and_replies(monkeypatch):
    monkeypatch.setitem(METHODS, "Status.Ping", PlainMethod())

    async def scenario():
        queue, delays = request_queue(asyncio.get_running_loop()), []
        queue.limit(0)  # One request per iteration.
        queue.on_delayed = delays.append
        async with loopback() as there:
            calls = [there.call("KVS.Get", Value=n) for n in range(20)]
            await there.call("Status.Ping")
            assert [(await call).value for call in calls] == list(range(20))
            methods = [method for method, _ in there.caller.calls]
            assert methods.index("Status.Ping") < 10
            delays.clear()
            calls = [there.call("Test.Wait") for _ in range(20)]
            await there.caller.wait_for(20)
            for future in there.caller.waiting:
                future.set_result(Reply("changed"))
            await asyncio.sleep(0)
            assert len(queue) > 10
            assert {(await call).value for call in calls} == {"changed"}
            assert there.server.service.running == 0

    run(scenario)


def test_delayed_tls_input_is_delivered_whole(files):
    async def scenario():
        async with loopback(tls=files) as there:
            delays = []
            there.server._reads.limit(0)
            there.server._reads.on_delayed = delays.append
            tls = OutgoingTls(files, lambda *_: ())
            pools = [RpcPool(methods=METHODS, tls=tls) for _ in range(4)]
            for size in (1, 600_000):
                args = {"Value": "x" * size}
                calls = [
                    pool.call(there.address, "KVS.Get", args, timeout_s=60)
                    for pool in pools
                ]
                assert [len((await call).value) for call in calls] == [size] * 4
            assert delays
            for pool in pools:
                await pool.close()

    run(scenario)


def test_a_gossip_pool_has_no_members_before_it_starts():
    """The RPC port looks up servers there, and opens before the pools."""
    assert (
        GossipPool(PoolOptions(name="a", bind_host="127.0.0.1"), print).members() == []
    )


def test_calls_are_rejected_when_the_request_queue_is_full(monkeypatch):
    monkeypatch.setattr(Limit, "known", {})
    monkeypatch.setattr(dispatch, "DELAYED_MAX", Limit(5, "test"))

    async def scenario():
        request_queue(asyncio.get_running_loop()).limit(0)
        async with loopback() as there:
            calls = [there.call("KVS.Get", Value=n) for n in range(20)]
            results = await asyncio.gather(*calls, return_exceptions=True)
            errors = [str(one) for one in results if isinstance(one, ConsulError)]
            assert len(errors) == 20 - len(there.caller.calls) > 0
            assert "rate limit exceeded" in errors[0]

    run(scenario)


def test_a_connection_that_is_accepted_during_shutdown_is_closed():
    async def main():
        tasks, spawned = [], asyncio.Event()

        def spawn(work):
            spawned.set()
            # A server that stops cancels the task before its first step.
            tasks.append(asyncio.get_running_loop().create_task(work))
            tasks[-1].cancel()
            sockets.append(work.cr_frame.f_locals["accepted"])
            return tasks[-1]

        listener = Listener("127.0.0.1", 0, asyncio.Protocol, spawn)
        with socket.create_connection(listener.address):
            await spawned.wait()
            listener.close()
            await asyncio.gather(*tasks, return_exceptions=True)

    sockets = []
    asyncio.run(main())
    assert [one.fileno() for one in sockets] == [-1]


@pytest.mark.parametrize("iterations", range(8))
def test_a_connection_that_arrives_during_the_stop_is_not_served(iterations):
    serving = set()

    class Gossip:
        async def accept(self, reader, writer):
            serving.add(writer)
            try:
                await asyncio.Future()
            finally:
                serving.remove(writer)

    async def scenario():
        server = RpcServer(None, gossip=Gossip(), methods=METHODS)
        await server.start("127.0.0.1", 0)
        with socket.create_connection(server.address) as client:
            client.sendall(bytes([TAG_GOSSIP]))
            for _ in range(iterations):
                await asyncio.sleep(0)
            await server.stop()
            assert (serving, server.connections) == (set(), 0)

    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        runner.run(scenario())
