"""Wait for other processes without taking the CPU from them."""

import time

MAX_PAUSE_S = 1.0


def attempts(seconds, pause=0.02):
    """Yield for each attempt, until ``seconds`` have passed.

    The pause grows with the wait, and with the cost of an attempt, so that polling
    does not take the CPU from the process that the test waits for.
    """
    started = time.monotonic()
    while True:
        began = time.monotonic()
        yield
        now = time.monotonic()
        if now - started >= seconds:
            return
        time.sleep(min(pause + 2 * (now - began) + (now - started) / 50, MAX_PAUSE_S))


def until(condition, what, seconds=60.0, ignored=(), pause=0.02, process=None):
    """Return the first true result. ``what`` is a failure's text, or returns it."""
    for _ in attempts(seconds, pause):
        has_exited = process and process.poll() is not None
        try:
            if last := condition():
                return last
        except ignored as error:
            last = error
        if has_exited:
            break
    raise AssertionError(f"gave up: {what() if callable(what) else what}: {last!r}")
