"""An event loop for real sockets, whose clock ignores the speed of the machine.

The clock advances while every task waits. It stands still while the process computes,
waits for a core, or runs a job in an executor. A short timeout therefore expires only
if nothing on this loop would have prevented it.
"""

from __future__ import annotations

import asyncio
import selectors
import time
from unittest.mock import patch

TURN_S = 0.000_05
"""The duration of a loop iteration, so that a busy task cannot starve the timers."""


class _IdleSelector(selectors.DefaultSelector):
    def __init__(self, is_running):
        super().__init__()
        self.now = time.monotonic()
        self._is_running = is_running

    def select(self, timeout=None):
        was_running = self._is_running()
        ready = super().select(timeout)
        if was_running:
            self.now += timeout if timeout and not ready else TURN_S
        return ready


class IdleLoop(asyncio.SelectorEventLoop):
    def __init__(self, start_when):
        self._jobs = set()
        self._idle = _IdleSelector(lambda: not self._jobs and start_when())
        super().__init__(self._idle)

    def time(self):
        return self._idle.now

    def run_in_executor(self, executor, func, *args):
        job = super().run_in_executor(executor, func, *args)
        self._jobs.add(job)
        job.add_done_callback(self._jobs.discard)
        return job


def run(coroutine, start_when=lambda: True):
    """Run a coroutine like ``asyncio.run``.

    The clock stands still until ``start_when()`` is true, for example until a child
    process has written a file.
    """
    with (
        asyncio.Runner(loop_factory=lambda: IdleLoop(start_when)) as runner,
        patch("pyconsul.net.gossip.pool.monotonic", runner.get_loop().time),
    ):
        return runner.run(coroutine)
