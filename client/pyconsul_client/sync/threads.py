"""Native threads and waits between them, even after gevent has patched ``threading``.

An event loop in a greenlet would be visible to the application, would stall with it,
and would continue in a forked child. gunicorn can patch after this module is imported,
so each function looks for gevent when it is called.
"""

from __future__ import annotations

import _thread
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any

Job = Callable[[], object]


def _gevent() -> Any:
    """Return gevent if it has patched this process, or else ``None``."""
    # Another thread can be in the middle of importing the module.
    is_patched = getattr(sys.modules.get("gevent.monkey"), "is_anything_patched", None)
    return sys.modules["gevent"] if is_patched and is_patched() else None


def unpatched(module: ModuleType, name: str) -> Any:
    """Return a function of the standard library as it was before gevent's patches."""
    function = getattr(module, name)
    if gevent := _gevent():
        return gevent.monkey.get_original(module.__name__, name)
    return function


def thread_id() -> int:
    """Return the ID of the native thread."""
    return unpatched(_thread, "get_ident")()


def start_thread(job: Job) -> None:
    """Run a job in a native daemon thread; raises RuntimeError if none can start."""

    def run() -> None:
        try:
            job()
        finally:
            if gevent := _gevent():
                # Each thread that creates a patched socket gets a hub with descriptors.
                gevent.get_hub().destroy(destroy_loop=True)

    unpatched(_thread, "start_new_thread")(run, ())


def job_starter() -> Callable[[Job], object]:
    """Return a function with which any thread can start a job of the application.

    Under gevent, the job is a greenlet of this thread, so it can use gevent's objects.
    """
    if gevent := _gevent():
        return partial(gevent.get_hub().loop.run_callback_threadsafe, gevent.spawn)
    return start_thread


class Wakeup:
    """Wakes one waiter once. Under gevent, that must be its creator by default."""

    __slots__ = ("_wait", "set")

    def __init__(self, *, blocks_greenlets: bool = False) -> None:
        self.set: Job
        self._wait: Callable[..., bool]
        if not blocks_greenlets and (gevent := _gevent()):
            event, loop = import_module("gevent.event").Event(), gevent.get_hub().loop
            self.set = partial(loop.run_callback_threadsafe, event.set)
            self._wait = event.wait
        else:
            lock = unpatched(_thread, "allocate_lock")()
            lock.acquire()
            self.set, self._wait = lock.release, lock.acquire

    def wait(self, timeout: float | None = None) -> None:
        """Return after ``set`` has been called, or after ``timeout`` seconds."""
        # gevent raises LoopExit for a wait without a timer or a socket.
        while not self._wait(timeout=timeout or 60.0) and timeout is None:
            pass
