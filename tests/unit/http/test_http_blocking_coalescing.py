"""Equal blocking reads: a change is told to all at once, and each keeps its time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, cast

from http_connections import Client, Room, Slow, run, turns, until

from pyconsul.http.routing import NO_QUERY, Request, Response
from pyconsul.http.wire.blocking_coalescing import CoalescedBlockingRead
from pyconsul.http.wire.coalescing import RequestCoalescer
from pyconsul.types.messages import Reply

HEAD = " HTTP/1.1\r\nHost: h\r\n\r\n"


class Held(Slow):
    """Notes how long each read may wait, too."""

    def __init__(self, room: Room) -> None:
        super().__init__(room)
        self.needs_sync: list[float] = []

    def get(self, args: Any) -> asyncio.Future[Reply]:
        """Hold a read."""
        self.needs_sync.append(args.max_query_time / 1e9)
        return super().get(args)


async def waiting(room: Room, count: int, query: str = "index=5") -> list[Client]:
    """Return connections that wait for the same change."""
    clients = [await room.connect() for _ in range(count)]
    for client in clients:
        client.send(f"GET /v1/kv/a?{query}{HEAD}".encode())
        await turns(room)
    return clients


async def indexes(clients: list[Client]) -> list[str]:
    """Return the index that each is answered."""
    return [(await client.answer())[1]["X-Consul-Index"] for client in clients]


def test_a_change_is_told_to_all_who_wait_for_it() -> None:
    async def work(room: Room) -> None:
        held = Held(room)
        clients = await waiting(room, 40)
        others = await waiting(room, 1, "index=4")
        assert len(held.asked) == 2
        assert room.server.coalescer.subscribers == 39
        held.asked[0].set_result(Reply(None, 6))
        assert await indexes(clients) == ["6"] * 40
        held.asked[1].set_result(Reply(None, 7))
        assert await indexes(others) == ["7"]
        assert room.server.coalescer.subscribers == 0

    run(work)


class Clock:
    """An event loop's time, and the one timer a wait has."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.due: tuple[float, Callable[[], None]] | None = None

    def time(self) -> float:
        """Return the time."""
        return self.now

    def call_at(self, when: float, function: Callable[[], None]) -> Clock:
        """Note the timer, which is its own handle."""
        assert self.due is None
        self.due = when, function
        return self

    def call_later(self, delay: float, function: Callable[[], None]) -> Clock:
        """Note the timer."""
        return self.call_at(self.now + delay, function)

    def cancel(self) -> None:
        """Forget the timer."""
        self.due = None

    def run_until(self, when: float) -> None:
        """Let time pass."""
        while self.due is not None and self.due[0] <= when:
            (self.now, function), self.due = self.due, None
            function()
        self.now = when


class Waiter:
    """A connection whose request was not read; notes what becomes of it."""

    subscribed_to: Any = None

    def __init__(self, does: Callable[[float], None] = lambda _: None) -> None:
        self.got: bytes | Response | None = None
        self.asked: list[float] = []
        self._does = does

    def on_response(self, request: Request, answer: bytes | Response) -> None:
        """Take an answer."""
        self.got = answer

    def run_request(self, data: bytes, left_s: float = 0.0) -> None:
        """Ask by itself."""
        self.asked.append(left_s)
        self._does(left_s)


class Waits:
    """Ten seconds of waiting for one key, on a clock of its own."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.coalescer = RequestCoalescer()
        self.loop = cast("asyncio.AbstractEventLoop", self.clock)

    def begin(self, left_s: float = 0.0) -> Request:
        """Have somebody ask; return the request."""
        request = Request(None, "GET", "/v1/kv/a", NO_QUERY, {})
        request.coalesce_s, request.remaining_wait_s = 10.0, left_s
        assert self.coalescer.begin_wait(b"key", request, self.loop) is not None
        return request

    @property
    def wait(self) -> CoalescedBlockingRead:
        """The wait of that key."""
        found = self.coalescer.get(b"key")
        assert isinstance(found, CoalescedBlockingRead)
        return found


def test_nobody_joins_once_the_state_was_read() -> None:
    waits = Waits()
    request = waits.begin()
    early, late = Waiter(), Waiter()
    assert waits.wait.enroll(early)
    request.coalesce_s = 0.0  # as ``reads`` does when it has the reply
    assert not waits.wait.enroll(late)
    waits.wait.complete(request, b"news")
    assert (early.got, late.got, late.subscribed_to) == (b"news", None, None)


def test_each_waits_as_long_as_it_asked_for() -> None:
    waits = Waits()
    waits.begin()
    first, second = Waiter(), Waiter()
    assert waits.wait.enroll(first)
    waits.clock.run_until(1004.0)
    assert waits.wait.enroll(second)
    waits.clock.run_until(1013.9)
    assert (len(first.asked), second.asked) == (1, [])
    waits.clock.run_until(1014.1)
    # Only what spreads the answers is left to them.
    assert all(0 < left < 10 / 16 for left in first.asked + second.asked)
    assert waits.coalescer.subscribers == 0


def test_another_asks_when_only_the_time_of_the_first_is_up() -> None:
    waits = Waits()
    request = waits.begin()
    waits.clock.run_until(1004.0)
    second, third = Waiter(lambda left: taken.append(waits.begin(left))), Waiter()
    taken: list[Request] = []
    assert waits.wait.enroll(second)
    assert waits.wait.enroll(third)
    waits.clock.run_until(1010.0)
    waits.wait.complete(request, b"nothing new")
    assert second.asked == [4.0]
    assert (third.got, third.asked) == (None, [])
    waits.clock.run_until(1011.0)
    waits.wait.complete(taken[0], b"news")
    assert third.got == b"news"


def test_all_ask_when_the_next_is_answered_at_once() -> None:
    waits = Waits()
    waits.begin()
    subscribers = [Waiter() for _ in range(3)]
    for subscriber in subscribers:
        assert waits.wait.enroll(subscriber)
    waits.wait.lost()
    assert [subscriber.asked for subscriber in subscribers] == [[10.0]] * 3
    assert waits.coalescer.get(b"key") is None


def test_another_asks_when_the_first_leaves() -> None:
    async def work(room: Room) -> None:
        held = Held(room)
        first, gone, *others = await waiting(room, 4)
        gone.writer.close()
        await until(lambda: room.server.coalescer.subscribers == 2)
        first.writer.close()
        await until(lambda: len(held.asked) == 2)
        await until(held.asked[0].cancelled)
        assert 290 < held.needs_sync[1] <= 300
        held.asked[1].set_result(Reply(None, 6))
        assert await indexes(others) == ["6"] * 2

    run(work)


def test_all_ask_for_themselves_once_the_role_changes() -> None:
    async def work(room: Room) -> None:
        held = Held(room)
        clients = await waiting(room, 3)
        room.server.app.has_lease = lambda: False
        room.server.app.invalidate_cache()
        await until(lambda: len(held.asked) == 3)
        for asked in held.asked:
            asked.set_result(Reply(None, 6))
        assert await indexes(clients) == ["6"] * 3

    run(work)


def test_a_pipelined_request_waits_for_the_one_before() -> None:
    async def work(room: Room) -> None:
        held = Held(room)
        _, other = await waiting(room, 2)
        other.send(f"GET /v1/nothing{HEAD}".encode())
        await until(lambda: len(held.asked) == 2)
        held.asked[1].set_result(Reply(None, 8))
        assert await indexes([other]) == ["8"]
        assert "X-Consul-Index" not in (await other.answer())[1]

    run(work)
