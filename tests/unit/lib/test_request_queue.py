"""The queue that bounds the time for requests in each event loop iteration."""

import asyncio

import pytest

from pyconsul.lib import request_queue as module
from pyconsul.lib.request_queue import request_queue


class Clock:
    now = 1.0


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(module, "perf_counter", lambda: clock.now)
    return clock


def test_requests_beyond_the_slice_run_later_in_arrival_order(clock):
    served, delays = [], []

    def serve(number):
        served.append(number)
        clock.now += 2

    async def main():
        queue = request_queue(asyncio.get_running_loop())
        queue.limit(5)
        queue.on_delayed = delays.append
        for number in range(7):
            queue.run(serve, number)
        assert (served, len(queue)) == ([0, 1, 2], 4)
        await asyncio.sleep(0)
        queue.run(serve, 7)
        assert served == [0, 1, 2, 3, 4, 5]
        await asyncio.sleep(0)
        assert served == list(range(8))
        assert queue.has_time()
        assert delays == [0, 2000, 4000, 6000, 2000]

    asyncio.run(main())


def test_a_request_after_an_idle_period_starts_immediately(clock):
    async def main():
        queue = request_queue(asyncio.get_running_loop())
        queue.limit(5)
        for _ in range(3):
            assert queue.has_time()
            await asyncio.sleep(0)
            clock.now += 60

    asyncio.run(main())


def test_a_failing_request_does_not_block_the_queue(clock):
    async def main():
        loop, errors, served = asyncio.get_running_loop(), [], []
        loop.set_exception_handler(lambda _, context: errors.append(context))
        queue = request_queue(loop)
        queue.limit(5)
        assert queue.has_time()
        clock.now += 6
        queue.run(int, "not a number")
        queue.run(served.append, 1)
        for _ in range(2):
            await asyncio.sleep(0)
        assert (len(errors), served) == (1, [1])

    asyncio.run(main())


def test_a_delayed_call_returns_a_future_and_can_be_cancelled(clock):
    async def main():
        queue, calls = request_queue(asyncio.get_running_loop()), []
        queue.limit(5)
        assert queue.call(lambda: "now") == "now"
        clock.now += 6
        queue.call(lambda: calls.append("cancelled")).cancel()
        failing = queue.call(lambda: int("x"))
        assert await queue.call(lambda: "later") == "later"
        assert isinstance(failing.exception(), ValueError)
        assert not calls

    asyncio.run(main())
