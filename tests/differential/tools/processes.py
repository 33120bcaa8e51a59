"""Find the processes of a run in ``/proc``, and check whether they are working."""

import contextlib
import functools
import os
import signal
import threading
import time

import polling

POLL_S = 0.25
_scanning = threading.Lock()


def _scan():
    found = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # A zombie has no directory.
            found.setdefault(os.readlink(f"/proc/{name}/cwd"), []).append(int(name))
    return found


@functools.lru_cache(maxsize=8)
def _shared_scan(_interval):
    return _scan()


def inside(directory):
    """Return the processes with this working directory, which orphans also keep."""
    interval = time.monotonic() // POLL_S
    with _scanning:
        return _shared_scan(interval).get(str(directory), [])


def kill_inside(directory):
    def kill_all():
        pids = _scan().get(str(directory), [])
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return pids

    polling.until(lambda: not kill_all(), f"processes in {directory}", pause=POLL_S)


def is_busy(pid):
    """Return whether a process needs the CPU or the disk, or imitates slow work."""
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            file = os.open(f"/proc/{pid}/task/{thread}/stat", os.O_RDONLY)
            try:
                stat = os.read(file, 64)
            finally:
                os.close(file)
            if b") R " in stat or b") D " in stat or b"(sleep) S " in stat:
                return True
    return False
