"""Reap orphaned zombie processes when running as PID 1.

In a container, an agent, lock or watch is often PID 1. It then inherits the processes
that checks and handlers leave behind. Unless it reaps them, zombies accumulate until
the process limit is reached.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from pathlib import Path

from pyconsul_support.platform import processes

PERIOD_S = 5.0


class OrphanReaper:
    """Reaps orphaned zombie processes, scanning for them each time ``reap`` is called.

    A zombie is reaped only if two consecutive scans find it. This delay avoids reaping
    children that other code in this process is waiting for.
    """

    def __init__(self, parent: int, folder: Path = Path("/proc")) -> None:
        self._parent = parent
        self._proc_dir = folder
        self._seen: set[int] = set()

    def reap(self) -> list[int]:
        """Reap the zombies that the previous scan also found; return their PIDs."""
        zombies = self._zombies()
        reaped = sorted(zombies & self._seen)
        self._seen = zombies
        for child in reaped:
            processes.reap(child)
        return reaped

    def _zombies(self) -> set[int]:
        pids: set[int] = set()
        for path in self._proc_dir.glob("[0-9]*/stat"):
            with contextlib.suppress(OSError, ValueError, IndexError):
                # The command name, in parentheses, can contain spaces and parentheses.
                state, parent = path.read_text().rpartition(")")[2].split()[:2]
                if state == "Z" and int(parent) == self._parent:
                    pids.add(int(path.parent.name))
        return pids


def reap_orphans() -> None:
    """Start a thread that reaps orphans periodically, if this process is PID 1."""
    if os.getpid() == 1:
        threading.Thread(target=_reap_forever, daemon=True).start()


def _reap_forever() -> None:
    orphans = OrphanReaper(os.getpid())
    while True:
        time.sleep(PERIOD_S)
        orphans.reap()
