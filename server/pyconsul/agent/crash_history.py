"""The agent's recent crashes, which ``pyconsul doctor`` reports as a crash loop.

A killed process cannot record anything. Each start therefore writes a file that only an
orderly stop deletes, and a start that finds the file adds its own time to it.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path

from pyconsul.serf.diagnostics import CRASHES_WINDOW_S

FILE = "crash-history"
_KEPT = 1000


class CrashHistory:
    """The times of the restarts since the last orderly stop. It ignores I/O errors."""

    def __init__(self, data_dir: str, clock: Callable[[], float] = time.time) -> None:
        self._path = Path(data_dir, FILE) if data_dir else None
        self._clock = clock
        self._restarts: list[int] = []

    def load(self) -> bool:
        """Read the earlier restarts; return whether the file exists."""
        with contextlib.suppress(OSError):
            if self._path is not None:
                words = self._path.read_bytes().split()[1 - _KEPT :]
                self._restarts = [
                    int(word) for word in words if word.isdigit() and len(word) < 20
                ]
                return True
        return False

    def record_start(self) -> None:
        """Record this start. The caller must hold the lock of the data directory."""
        if self._path is None:
            return
        if self.load():
            self._restarts.append(int(self._clock()))
        with contextlib.suppress(OSError):
            self._path.touch(0o600)
            self._path.write_bytes(b"".join(b"%d\n" % at for at in self._restarts))

    def record_stop(self) -> None:
        """Record an orderly stop, which also ends a crash loop."""
        if self._path is not None:
            with contextlib.suppress(OSError):
                self._path.unlink()

    def recent(self) -> int:
        """Return the number of restarts after a crash within ``CRASHES_WINDOW_S``."""
        now = self._clock()
        return sum(abs(now - at) <= CRASHES_WINDOW_S for at in self._restarts)
