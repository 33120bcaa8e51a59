"""The manual's client and lock examples, on asyncio and trio and with each agent."""

from __future__ import annotations

import anyio
import pytest
from client_agents import until

from pyconsul_client import (
    ApiError,
    Client,
    Lock,
    LockRules,
    LockTimeoutError,
    Query,
    Read,
    TransportError,
    Views,
)
from pyconsul_client.process import Runner
from pyconsul_client.transport import HttpTransport

pytestmark = pytest.mark.anyio


async def test_calls(client: Client) -> None:
    assert await client.kv.put("app/limit", b"10")
    found = await client.kv.get("app/limit")
    assert found.value is not None
    assert found.value.text == "10"
    waited = await client.kv.get("app/limit", Read(index=found.index, wait=0.1))
    assert waited.index == found.index
    assert (await client.kv.get("app/none")).value is None
    assert await client.status.leader()


async def test_views_follow_and_end(client: Client) -> None:
    changes: list[Query] = []
    changed = anyio.Event()

    def note(query: Query) -> None:
        changes.append(query)
        if changes.count(query) == 2:
            changed.set()

    await client.kv.put("view", b"1")
    async with Views(client, note) as views:
        view = views.get(client.queries.kv_key("view"))
        missing = views.get(client.queries.kv_key("view/none"))
        await view.wait_ready()
        await missing.wait_ready()
        assert missing.data is None
        await client.kv.put("view", b"2")
        await changed.wait()
        assert view.data.raw == b"2"
        views.keep({view.query})
    assert sorted(query.path for query in changes) == [
        "/v1/kv/view",
        "/v1/kv/view",
        "/v1/kv/view/none",
    ]


async def test_views_without_a_connection_poll(client: Client) -> None:
    options = client.options
    transport = HttpTransport(options, max_lanes=1, http2=False)
    with anyio.fail_after(60):
        async with (
            Client(options=options, transport=transport) as client,
            Views(client, lambda _: None) as views,
        ):
            for number in range(20):
                await views.get(client.queries.kv_key(f"v{number}")).wait_ready()


async def test_a_lock_has_one_holder(client: Client) -> None:
    async with client.lock("jobs/nightly", b"host-1", timeout=30) as lock:
        lock.check()
        with pytest.raises(LockTimeoutError):
            async with client.lock("jobs/nightly", timeout=0):
                pass
    rules = LockRules(tidy=True)
    async with client.semaphore("licences/render", 2, rules=rules) as place:
        assert place.held


async def test_a_leader_is_known_while_it_leads(client: Client) -> None:
    async def work(lock: Lock) -> str:
        leader = await client.leader("scheduler/leader")
        assert leader is not None
        return leader.text

    assert await client.lead("scheduler/leader", work, b"me") == "me"
    assert await client.leader("scheduler/leader") is None


async def test_commands_run(client: Client) -> None:
    assert (await Runner().run(["true"])).ok


async def test_nobody_there() -> None:
    async with Client("127.0.0.1:1", environ={}) as client:
        with pytest.raises(TransportError, match="connection refused"):
            await client.kv.get("a")
        with pytest.raises(TransportError, match="cannot connect"):
            await client.transport.fetch("/v1/kv/a", 5)


async def test_a_view_with_a_wrong_token_raises_and_logs(server, caplog) -> None:
    async with Client(server.address, "mistyped") as client, Views(client) as views:
        with pytest.raises(ApiError, match="ACL not found"):
            await views.get(client.queries.kv_prefix("shop/")).wait_ready()
    assert "/v1/kv/shop/" in caplog.text
    assert "token does not exist" in caplog.text


async def test_a_view_without_an_agent_times_out_and_logs(caplog) -> None:
    async with Client("127.0.0.1:1") as client, Views(client) as views:
        view = views.get(client.queries.nodes())
        await until(lambda: view.error)
        with pytest.raises(TransportError, match="connection refused"):
            await view.wait_ready(timeout=0.5)
    assert caplog.text.count("connection refused") == 1


async def test_an_async_callback_runs(client: Client) -> None:
    leaders = []

    async def changed(query: Query) -> None:
        leaders.append(await client.status.leader())

    async with Views(client, changed) as views:
        views.get(client.queries.nodes())
        await until(lambda: leaders)


async def test_a_cancelled_registration_is_removed(client: Client) -> None:
    with anyio.CancelScope() as scope:
        async with client.registration({"Name": "shop"}):
            assert list(await client.agent.services()) == ["shop"]
            scope.cancel()
            await anyio.sleep_forever()
    assert await client.agent.services() == {}


async def test_a_function_runs_in_a_thread_under_a_lock(client: Client) -> None:
    async with client.lock("threaded") as lock:
        assert await lock.run_sync(int, "7") == 7
        with pytest.raises(ValueError, match="seven"):
            await lock.run_sync(int, "seven")
