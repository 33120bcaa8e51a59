"""Wait for other processes and tasks without taking the CPU from them."""

import inspect
import time

import anyio

MAX_PAUSE_S = 1.0


def attempts(seconds, pause=0.02, backoff=True):
    """Yield for each attempt, until ``seconds`` have passed.

    The pause grows with the wait, and with the cost of an attempt, so that polling
    does not take the CPU from the process that the test waits for. Without ``backoff``,
    it is constant, as it must be where it is the resolution of a measurement.
    """
    started = time.monotonic()
    while True:
        began = time.monotonic()
        yield
        now = time.monotonic()
        if now - started >= seconds:
            return
        growth = 2 * (now - began) + (now - started) / 50
        time.sleep(min(pause + growth, MAX_PAUSE_S) if backoff else pause)


def until(
    condition,
    what="waiting",
    seconds=60.0,
    ignored=(),
    pause=0.02,
    process=None,
    backoff=True,
):
    """Return the first true result. ``what`` is a failure's text, or returns it."""
    for _ in attempts(seconds, pause, backoff):
        has_exited = process and process.poll() is not None
        try:
            if last := condition():
                return last
        except ignored as error:
            last = error
        if has_exited:
            break
    raise AssertionError(f"gave up: {what() if callable(what) else what}: {last!r}")


def eventually(ask, right=bool):
    """Return the first result of ``ask`` that ``right`` accepts. It retries OSError."""
    for _ in attempts(60, 0.05):
        try:
            answer = ask()
            if right(answer):
                return answer
        except OSError as error:
            answer = error
    raise AssertionError(answer)


async def until_async(condition, seconds=None, pause=0.001):
    """Return the first true result, or raise TimeoutError, under asyncio or trio.

    ``condition`` can be a coroutine function. The times are those of the event loop,
    and the pause is constant, because a test often has to act before a short timer.
    """
    with anyio.fail_after(seconds):
        while True:
            result = condition()
            if inspect.iscoroutine(result):
                result = await result
            if result:
                return result
            await anyio.sleep(pause)


async def until_each(items, condition, seconds=None, pause=0.001):
    """Wait until ``condition`` has been true once for each item."""
    waiting = list(items)

    def is_done():
        waiting[:] = [item for item in waiting if not condition(item)]
        return not waiting

    try:
        await until_async(is_done, seconds, pause)
    except TimeoutError:
        raise TimeoutError(f"gave up with {len(waiting)} items waiting") from None
