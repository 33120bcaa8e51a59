"""The pool of ordinary requests, against an agent with only HTTP/1.1."""

import asyncio
import contextlib
import random
import socket
import threading

import anyio
import pytest
from client_agents import until
from client_stub import StubAgent
from scale import scaled
from shared_fixtures import asyncio_and_trio  # noqa: F401

from pyconsul_client import Client, HttpTransport, Read, TransportError, Views
from pyconsul_client.errors import ConnectionRefusedByLimitError
from pyconsul_client.http.http1_pool import Slots
from pyconsul_client.transport import CALLS_MAX

pytestmark = pytest.mark.anyio


@pytest.fixture
def agent():
    with StubAgent() as agent:
        agent.put("/v1/kv/w", True, index=5)
        yield agent


async def test_a_renewal_does_not_wait_behind_other_requests(agent):
    async with Client(agent.address) as client, anyio.create_task_group() as group:
        for _ in range(CALLS_MAX + 5):
            group.start_soon(client.transport.request, "PUT", "/v1/kv/w?index=5")
        await until(lambda: len(agent.requests) == CALLS_MAX)
        with pytest.raises(TransportError, match="no connection became free"):
            await client.transport.request("GET", "/v1/kv/a", within=0.05)
        with anyio.fail_after(30):
            assert await client.session.renew("unknown") is None
        agent.put("/v1/kv/w", True)


async def test_only_a_read_is_repeated_after_its_connection_breaks(agent):
    async with Client(agent.address) as client:
        await client.kv.get("a")
        agent.drop_next = 1
        await client.kv.get("a")
        agent.drop_next = 1
        with pytest.raises(TransportError, match="without a response"):
            await client.kv.put("w", "")
    assert [request[0] for request in agent.requests] == ["GET"] * 3 + ["PUT"]


async def test_a_write_avoids_a_connection_that_the_agent_has_closed():
    may_close, closed = threading.Event(), threading.Event()

    def serve():
        for _ in range(2):
            with listener.accept()[0] as connection:
                connection.recv(4096)
                connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ntrue")
                may_close.wait(60)
            closed.set()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        async with Client(f"127.0.0.1:{listener.getsockname()[1]}") as client:
            assert await client.kv.put("w", "")
            may_close.set()
            closed.wait(60)  # The event loop does not run, so it misses the close.
            assert await client.kv.put("w", "")


async def test_requests_queue_when_the_agent_rejects_more_connections(agent):
    agent.max_connections = 3
    async with Client(agent.address) as client, anyio.create_task_group() as group:
        for _ in range(100):
            group.start_soon(client.kv.get, "a")
    assert agent.refused
    assert len(agent.requests) == 100


async def test_a_blocking_read_without_a_lane_polls(agent):
    options = Client(agent.address).options
    transport = HttpTransport(options, max_lanes=0, http2=False)
    async with Client(options=options, transport=transport) as client:
        started = anyio.current_time()
        assert (await client.kv.get("a", Read(index=1, wait=0.1))).index == 1
        assert anyio.current_time() - started > 0.09
        agent.put("/v1/kv/a", [{"Key": "a"}], index=7)
        assert (await client.kv.get("a", Read(index=1, wait=600))).index == 7
    assert not any("index" in request[1] for request in agent.requests)


async def test_a_failed_callback_interrupts_the_block(agent):
    async with Client(agent.address) as client:
        with pytest.RaisesGroup(ZeroDivisionError):
            async with Views(client, lambda _: 1 / 0) as views:
                views.get(client.queries.kv_key("a"))
                await anyio.sleep_forever()


def test_another_task_can_close_views_and_registrations(agent):
    """An asynchronous fixture of pytest-asyncio does that."""
    for path in ("register", "deregister/a"):
        agent.put(f"/v1/agent/service/{path}", b"")
    client = Client(agent.address)
    with asyncio.Runner() as runner:
        for manager in (Views(client), client.registration({"Name": "a"}, ttl=None)):
            runner.run(manager.__aenter__())
            runner.run(manager.__aexit__(None, None, None))
        runner.run(client.aclose())
        assert not asyncio.all_tasks(runner.get_loop())


@pytest.mark.parametrize("seed", range(scaled(2, 500)))
async def test_no_cancellation_timeout_or_rejection_changes_the_slots(seed):
    rng, slots, running = random.Random(seed), Slots(4), []

    async def send(within):
        running.append(within)
        try:
            assert len(running) <= 4
            await anyio.sleep(rng.random() / 1000 if within < 1 else within)
            if rng.random() < 0.1:
                raise ConnectionRefusedByLimitError
        finally:
            running.pop()

    async def request():
        with (
            anyio.move_on_after(rng.random() / 20),
            contextlib.suppress(TransportError),
        ):
            await slots.run(send, rng.random() / 20)

    async with anyio.create_task_group() as group:
        for _ in range(200):
            group.start_soon(request)
    async with anyio.create_task_group() as group:
        for _ in range(5):
            group.start_soon(slots.run, send, 600)
        await anyio.wait_all_tasks_blocked()
        assert len(running) == 4
        group.cancel_scope.cancel()
