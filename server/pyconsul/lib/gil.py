"""Keeps a busy thread from starving the event loop of the GIL.

A thread that waits for the GIL demands it only after an undisturbed switch interval.
Every system call of the holder wakes the waiter and restarts that interval, and the
holder takes the GIL back before the waiter runs on another core. A thread that makes
many short system calls can therefore keep the GIL for as long as it has work.
"""

from __future__ import annotations

import contextlib
import threading
import time
from asyncio import AbstractEventLoop

_SLICE_S = 0.005
"""The CPU time that the thread can use between two iterations of the loop."""
_WAIT_MAX_S = 0.05
"""How long the thread waits for a loop that is blocked or has stopped."""


class GilSharer:
    """Pauses one thread regularly, until the event loop of another thread has run."""

    def __init__(self, loop: AbstractEventLoop) -> None:
        self._loop = loop
        self._due_at = _SLICE_S

    def checkpoint(self) -> None:
        """Wait for the loop if the calling thread has used its time slice."""
        if time.thread_time() < self._due_at:
            return
        has_run = threading.Event()
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(has_run.set)
            has_run.wait(_WAIT_MAX_S)
        self._due_at = time.thread_time() + _SLICE_S
