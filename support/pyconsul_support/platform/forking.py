"""Support for a library thread in a process that forks, as gunicorn does."""

from __future__ import annotations

import asyncio
import os
import selectors
import sys
from collections.abc import Callable
from importlib import import_module


def at_fork(
    before: Callable[[], None], parent: Callable[[], None], child: Callable[[], None]
) -> None:
    """Register the functions to call around each fork, if the system has forks."""
    if sys.platform != "win32":
        # A child runs the hooks in order of registration. These modules reset their
        # lock and their seed in a hook, which must happen before a thread uses them.
        for name in ("concurrent.futures.thread", "random"):
            import_module(name)
        os.register_at_fork(before=before, after_in_parent=parent, after_in_child=child)


def unshared_loop() -> asyncio.AbstractEventLoop:
    """Create an event loop that shares no epoll instance with a forked child."""
    if sys.platform == "win32":
        return asyncio.ProactorEventLoop()
    return asyncio.SelectorEventLoop(selectors.PollSelector())


def never_finalize(inherited: object) -> None:
    """Keep an object alive, even at exit, because it uses the parent's sockets."""
    import ctypes

    ctypes.pythonapi.Py_IncRef(ctypes.py_object(inherited))
