"""The blocking-query loop: indexes, retries and delays, in virtual time."""

import asyncio
from itertools import pairwise

import jumping_time
import pytest

from pyconsul.calls.watch import Watch
from pyconsul.lib.token_bucket import TokenBucket
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import KeyRequest, Reply

ARGS = KeyRequest(key="k", max_query_time=5)
DOWN = ConsulError("down")
CANCELLED = object()


class Script:
    """A caller that returns the given indexes and errors in order."""

    def __init__(self, *outcomes):
        self.outcomes = list(outcomes)
        self.requests = []
        self.times = []

    def call(self, method, args):
        loop = asyncio.get_running_loop()
        self.requests.append(args)
        self.times.append(loop.time())
        outcome = self.outcomes.pop(0)
        if isinstance(outcome, Exception):
            raise outcome
        if outcome is CANCELLED:
            future = loop.create_future()
            future.cancel()
            return future
        return Reply(None, outcome)

    @property
    def indexes(self):
        return [args.min_query_index for args in self.requests]

    @property
    def delays(self):
        return [round(later - earlier, 3) for earlier, later in pairwise(self.times)]


def consume(script, body=lambda watch: None, args=ARGS, **options):
    """Run a watch to the end of its script, and return the errors that it reported."""
    errors = []
    options.setdefault("on_error", lambda error: errors.append(str(error)))

    async def run():
        watch = Watch(
            script, "KVS.Get", args, while_=lambda: script.outcomes, **options
        )
        async for _ in watch:
            body(watch)

    jumping_time.run(run)
    return errors


def test_each_query_blocks_on_the_previous_index():
    script = Script(7, 7, 9, 9)
    consume(script)
    assert script.indexes == [0, 7, 7, 9]
    assert [args.max_query_time for args in script.requests] == [0, 5, 5, 5]


def test_an_index_that_goes_backwards_restarts_the_query():
    script = Script(9, 3, 3, 3)
    consume(script)
    assert script.indexes == [0, 9, 0, 3]


def test_an_index_of_zero_still_blocks():
    script = Script(0, 0)
    consume(script)
    assert script.indexes == [0, 1]


def test_errors_back_off_until_a_success():
    script = Script(7, *[DOWN] * 8, 7, DOWN, 7)
    assert consume(script) == ["down"] * 9
    assert script.delays == [0, 1, 2, 4, 8, 16, 32, 60, 60, 0, 1]
    assert script.indexes == [0, 7, *[0] * 8, 7, 0]


def test_failures_of_the_loop_body_back_off_although_the_queries_succeed():
    script = Script(7, 7, 7, 7)
    consume(script, lambda watch: watch.fail(DOWN))
    assert script.delays == [1, 2, 4]
    assert script.indexes == [0, 0, 0, 0]


def test_a_cancelled_call_and_an_internal_error_do_not_end_the_watch(caplog):
    errors = consume(Script(CANCELLED, KeyError(), 7))
    assert errors == ["the call was cancelled", "KeyError"]
    assert [record.exc_info[0] for record in caplog.records] == [KeyError]


def test_errors_are_raised_without_a_handler():
    with pytest.raises(ConsulError, match="down"):
        consume(Script(7, DOWN), on_error=None)


def test_arguments_can_change_between_queries():
    script, tokens = Script(7, 8), iter(("old", "new"))
    consume(script, args=lambda: KeyRequest(token=next(tokens)))
    assert [args.token for args in script.requests] == ["old", "new"]


def test_queries_can_be_spaced_out_or_polled():
    limited, paused, polled = Script(7, 8, 9), Script(7, 8), Script(7, 8)
    consume(limited, bucket=TokenBucket(0.5, 2, lambda: 0.0))
    consume(paused, lambda watch: watch.pause(3))
    consume(polled, lambda watch: watch.poll(4))
    assert (limited.delays, limited.indexes) == ([0, 2], [0, 7, 8])
    assert (paused.delays, paused.indexes) == ([3], [0, 7])
    assert (polled.delays, polled.indexes) == ([4], [0, 0])


def test_the_wake_event_ends_a_backoff():
    script, wake = Script(DOWN, 7), asyncio.Event()

    def wake_soon(error):
        asyncio.get_running_loop().call_later(0.25, wake.set)

    consume(script, on_error=wake_soon, wake=wake)
    assert script.delays == [0.25]


def test_cancelling_the_task_cancels_the_blocked_call():
    async def run():
        blocked = asyncio.get_running_loop().create_future()

        class Blocks:
            def call(self, method, args):
                return blocked

        watch = Watch(Blocks(), "KVS.Get", ARGS, on_error=pytest.fail)
        task = asyncio.ensure_future(anext(watch))
        await asyncio.sleep(1)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
        assert blocked.cancelled()

    jumping_time.run(run)
