"""Support for a library thread in a process that forks, as gunicorn does."""

from __future__ import annotations

import asyncio
import math
import os
import selectors
import sys
import time
from collections.abc import Callable
from importlib import import_module


def at_fork(
    before: Callable[[], None], parent: Callable[[], None], child: Callable[[], None]
) -> None:
    """Register the functions to call around each fork, if the system has forks."""
    if sys.platform != "win32":
        # A child runs the hooks in order of registration. This module resets its seed
        # in a hook, which must happen before a thread uses it.
        import_module("random")
        os.register_at_fork(before=before, after_in_parent=parent, after_in_child=child)


if sys.platform == "win32":

    class UnsharedLoop(asyncio.ProactorEventLoop):
        """The event loop of a system without forks."""

        idle_s = math.inf

else:

    class _Selector(selectors.PollSelector):
        idle_since = math.inf

        def select(
            self, timeout: float | None = None
        ) -> list[tuple[selectors.SelectorKey, int]]:
            self.idle_since = math.inf if timeout == 0 else time.monotonic()
            events = super().select(timeout)
            self.idle_since = math.inf
            return events

    class UnsharedLoop(asyncio.SelectorEventLoop):
        """An event loop that shares no epoll instance with a forked child."""

        def __init__(self) -> None:
            self._poller = _Selector()
            super().__init__(self._poller)

        @property
        def idle_s(self) -> float:
            """The seconds for which the loop has been waiting for its next event."""
            return max(0.0, time.monotonic() - self._poller.idle_since)


def never_finalize(inherited: object) -> None:
    """Keep an object alive, even at exit, because it uses the parent's sockets."""
    import ctypes

    ctypes.pythonapi.Py_IncRef(ctypes.py_object(inherited))
