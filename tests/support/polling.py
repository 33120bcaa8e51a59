"""Pace a loop that waits for another process."""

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
