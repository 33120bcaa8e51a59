"""Initial requests by a few workers, and views that delay their blocking queries."""

from __future__ import annotations

from functools import partial

import anyio
import anyio.lowlevel
import polling
import pytest
from client_stub import StubAgent
from shared_fixtures import asyncio_only  # noqa: F401
from trio.testing import MockClock

from pyconsul_client import view
from pyconsul_client.client import Client
from pyconsul_client.http.fetch_pool import WORKERS, FetchPool
from pyconsul_client.http.responses import Response
from pyconsul_client.view import Views


class Connections:
    """Completes each request once ``open`` is set."""

    def __init__(self) -> None:
        self.open = anyio.Event()
        self.asked: list[str] = []
        self.answered: list[str] = []
        self.in_flight = self.peak = 0

    async def fetch(self, target: str) -> None:
        self.asked.append(target)
        self.in_flight += 1
        self.peak = max(self.peak, self.in_flight)
        try:
            await anyio.lowlevel.checkpoint()
            await self.open.wait()
        finally:
            self.in_flight -= 1
        self.answered.append(target)


@pytest.mark.anyio
async def test_all_are_answered_by_a_few_connections() -> None:
    connections = Connections()
    fetches = FetchPool()
    targets = [f"/{number}" for number in range(50)]
    for target in targets:
        fetches.add(partial(connections.fetch, target))
    connections.open.set()
    with anyio.fail_after(60):
        while connections.in_flight or not connections.peak:
            await anyio.lowlevel.checkpoint()
    assert sorted(connections.answered) == sorted(targets)
    assert connections.peak == WORKERS


@pytest.mark.anyio
async def test_closing_ends_the_workers() -> None:
    connections = Connections()
    fetches = FetchPool()
    for number in range(50):
        fetches.add(partial(connections.fetch, f"/{number}"))
    with anyio.fail_after(60):
        while len(connections.asked) < WORKERS:
            await anyio.lowlevel.checkpoint()
    await fetches.aclose()
    assert connections.in_flight == 0
    assert not connections.answered
    assert len(connections.asked) == WORKERS


def polls(agent: StubAgent) -> int:
    """Return how many long polls the agent was asked."""
    return sum("index" in str(request) for request in agent.requests)


async def reached(agent: StubAgent, count: int) -> None:
    await polling.until_async(lambda: polls(agent) >= count, 60, pause=0.01)


def test_patient_views_poll_only_after_the_beginning() -> None:
    async def main(agent: StubAgent) -> None:
        client = Client(agent.address)
        async with client, Views(client, lambda _: None, patient=True) as views:
            found = [views.get(client.queries.kv_key(f"k{n}")) for n in range(5)]
            for one in found:
                await one.wait_ready()
            assert polls(agent) == 0
            views.begin()
            await reached(agent, 5)

    with StubAgent() as agent:
        anyio.run(main, agent)


def test_patience_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(view, "BEGIN_TIMEOUT_S", 0.01)

    async def main(agent: StubAgent) -> None:
        client = Client(agent.address)
        async with client, Views(client, lambda _: None, patient=True) as views:
            await views.get(client.queries.kv_key("a")).wait_ready()
            await reached(agent, 1)

    with StubAgent() as agent:
        anyio.run(main, agent)


def test_an_error_of_a_callback_ends_the_views() -> None:
    def refuse(_: object) -> None:
        raise ValueError("from the callback")

    async def main(agent: StubAgent) -> None:
        client = Client(agent.address)
        async with client, Views(client, refuse) as views:
            views.get(client.queries.kv_key("a"))
            with anyio.fail_after(60):
                await anyio.sleep_forever()

    with StubAgent() as agent, pytest.raises(ExceptionGroup) as caught:
        anyio.run(main, agent)
    assert caught.group_contains(ValueError, match="from the callback")


def test_patient_views_wait_while_initial_results_keep_arriving() -> None:
    class SlowTransport:
        """Completes one initial request every half second."""

        def __init__(self) -> None:
            self.queue: list = []
            self.pending_at_first_lane: int | None = None

        def soon(self, request) -> bool:
            self.queue.append(request)
            return True

        async def fetch(self, target: str, within: float) -> Response:
            return Response(404, {}, b"")

        def lane(self) -> None:
            if self.pending_at_first_lane is None:
                self.pending_at_first_lane = len(self.queue)

    async def main() -> None:
        transport = SlowTransport()
        client = Client("127.0.0.1:1", transport=transport)
        async with Views(client, lambda _: None, patient=True) as views:
            for number in range(40):
                views.get(client.queries.kv_key(f"k{number}"))
            while transport.queue and transport.pending_at_first_lane is None:
                await transport.queue.pop()()
                await anyio.sleep(0.5)
            await anyio.sleep(3)
        assert transport.pending_at_first_lane == 0

    clock = MockClock(autojump_threshold=0)
    anyio.run(main, backend="trio", backend_options={"clock": clock})


def test_a_view_that_is_stopped_while_queued_sends_no_request() -> None:
    async def main(agent: StubAgent) -> None:
        client = Client(agent.address)
        async with client, Views(client, lambda _: None, patient=True) as views:
            views.get(client.queries.kv_key("unwanted"))
            views.keep(set())
            await views.get(client.queries.kv_key("wanted")).wait_ready()

    with StubAgent() as agent:
        anyio.run(main, agent)
    assert "kv/wanted" in str(agent.requests)
    assert "unwanted" not in str(agent.requests)
