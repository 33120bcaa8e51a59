"""Native threads and waits between them, even after gevent has patched ``threading``.

An event loop in a greenlet would be visible to the application, would stall with it,
and would continue in a forked child.
"""

from __future__ import annotations

import _thread
from collections.abc import Callable
from functools import partial
from importlib import import_module

from .exit_gate import stopping_at_exit
from .patches import active_gevent, unpatched

Job = Callable[[], object]


def thread_id() -> int:
    """Return the ID of the native thread."""
    return unpatched(_thread, "get_ident")()


def start_thread(job: Job) -> None:
    """Run a job in a native daemon thread; raises RuntimeError if none can start."""

    def run() -> None:
        try:
            job()
        finally:
            if gevent := active_gevent():
                # Each thread that creates a patched socket gets a hub with descriptors.
                with stopping_at_exit():
                    gevent.get_hub().destroy(destroy_loop=True)

    unpatched(_thread, "start_new_thread")(run, ())


def job_starter() -> Callable[[Job], object]:
    """Return a function with which any thread can start a job of the application.

    Under gevent, the job is a greenlet of this thread, so it can use gevent's objects.
    """
    if gevent := active_gevent():
        return partial(gevent.get_hub().loop.run_callback_threadsafe, gevent.spawn)
    return start_thread


class Wakeup:
    """Wakes one waiter once. Under gevent, that must be its creator by default."""

    __slots__ = ("_wait", "set")

    def __init__(self, *, blocks_greenlets: bool = False) -> None:
        self.set: Job
        self._wait: Callable[..., bool]
        if not blocks_greenlets and (gevent := active_gevent()):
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
