"""Stops the client's threads outside of a greenlet switch before the interpreter exits.

Python ends a daemon thread with ``pthread_exit`` when it next needs the GIL. That runs
the C++ destructors of a greenlet switch on freed objects, and the process dies with
SIGSEGV. Under gevent, an event loop switches greenlets whenever it waits.
"""

from __future__ import annotations

import _thread
import atexit
import os
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress

from .patches import active_gevent, unpatched

Job = Callable[[], object]

STOP_S = 2.0
"""Seconds for which the exit waits for the threads to stop."""

_running: dict[Job, tuple[int, Callable[[Job], object]]] = {}
"""The PID and the scheduler of each thread, by the job that stops the thread."""
_gates: list[_thread.LockType] = []
"""While the interpreter exits, this has the lock at which the threads wait."""


@contextmanager
def stopping_at_exit(
    schedule: Callable[[Job], object] = lambda _: None,
) -> Generator[None]:
    """Make the exit wait until this block has ended, or has run a scheduled job."""
    entry = os.getpid(), schedule

    def stop() -> None:
        for gate in _gates[:]:
            del _running[stop]
            with gate:
                _running[stop] = entry

    _running[stop] = entry
    try:
        stop()
        yield
    finally:
        del _running[stop]


def are_threads_stopped() -> bool:
    """Return whether the ``atexit`` functions have ended and stopped the threads."""
    return bool(_gates)


def resume_threads() -> None:
    """Undo the stop, because uWSGI runs more code after the ``atexit`` functions."""
    if _gates:
        with suppress(IndexError):  # Another thread was faster.
            _gates.pop().release()
            # The real exit runs the functions that were registered since then.
            atexit.register(_AfterAtexit())


def _stop_threads() -> None:
    def own() -> list[tuple[Job, Callable[[Job], object]]]:
        entries = _running.copy().items()
        return [(stop, how) for stop, (pid, how) in entries if pid == os.getpid()]

    gate = unpatched(_thread, "allocate_lock")()
    gate.acquire()
    _gates.append(gate)
    for stop, schedule in own():
        schedule(stop)
    deadline = time.monotonic() + STOP_S
    while own() and time.monotonic() < deadline:
        unpatched(time, "sleep")(0.001)


class _AfterAtexit:
    """``atexit`` drops this after its last function, any of which can use a client."""

    has_run = False

    def __call__(self) -> None:
        # ``multiprocessing`` drops the functions in a new child without running them.
        self.has_run = True

    def __del__(self) -> None:
        if self.has_run and active_gevent():
            _stop_threads()


atexit.register(_AfterAtexit())
