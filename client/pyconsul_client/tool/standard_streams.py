"""The standard streams, which may be closed, full, or read by nobody.

Whoever logs to them goes on: what they do not take at once is written by a thread,
and what they refuse is lost. Light enough for the tools that have a start-up budget.
"""

from __future__ import annotations

import os
import sys
from _thread import allocate_lock
from collections import deque

from ..limits import Limit

TYPE_CHECKING = False
if TYPE_CHECKING:
    from threading import Thread

PIECE = 4096
"""Bytes that a pipe takes at once if it can be written at all (PIPE_BUF)."""
LINES_MAX = Limit(10_000, "log_lines")
"""Lines that wait for a slow reader of stdout or stderr; more are lost."""
END_S = 1.0
"""Seconds that waiting lines have to get out at the end of the process."""


class StreamWriter:
    """Writes lines to a file descriptor without waiting for it; from any thread."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._waiting: deque[bytes] = deque()
        self._lock = allocate_lock()
        self._thread: Thread | None = None
        self.lost = 0
        """Lines that were refused, or too many."""

    def write(self, line: bytes) -> None:
        """Write a line, now or soon; never raises for what is wrong with the stream."""
        with self._lock:
            if not self._waiting and self._takes(line):
                self._write(line)
            elif LINES_MAX.is_full(len(self._waiting)):
                self.lost += 1
            else:
                self._waiting.append(line)
                if self._thread is None:
                    self._begin()

    def flush(self) -> None:
        """Return when nothing waits any more, after a second at the latest."""
        thread = self._thread
        if thread is not None:
            thread.join(END_S)

    def _takes(self, line: bytes) -> bool:
        from select import POLLOUT, poll

        if len(line) > PIECE:
            return False
        asked = poll()
        asked.register(self._descriptor, POLLOUT)
        return bool(asked.poll(0))

    def _write(self, line: bytes) -> None:
        try:
            while line:
                line = line[os.write(self._descriptor, line) :]
        except OSError:
            self.lost += 1

    def _begin(self) -> None:
        import atexit
        from threading import Thread

        self._thread = Thread(target=self._write_waiting, daemon=True)
        self._thread.start()
        atexit.unregister(self.flush)
        atexit.register(self.flush)

    def _write_waiting(self) -> None:
        while True:
            # It stays in its place meanwhile, so that no other line passes it.
            self._write(self._waiting[0])
            with self._lock:
                self._waiting.popleft()
                if not self._waiting:
                    self._thread = None
                    return


def open_closed_streams() -> None:
    """Open on the null device what we were started without.

    Else the next file or socket would get its number, and our output.
    """
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            null = os.open(os.devnull, os.O_RDWR)
            if null != number:
                os.dup2(null, number)
                os.close(null)
    sys.stdin = sys.stdin or os.fdopen(0)
    sys.stdout = sys.stdout or os.fdopen(1, "w")
    sys.stderr = sys.stderr or os.fdopen(2, "w")
