"""Write to standard streams that might be closed, full or not being read.

Logging never blocks: a background thread writes the lines that a stream cannot accept
immediately, and lines that fail are dropped. The imports are light, for fast startup.
"""

from __future__ import annotations

import os
import sys
from _thread import allocate_lock
from collections import deque
from typing import TYPE_CHECKING

from ..limits import Limit
from ..platform.files import is_writable_now, open_descriptor
from .journal import is_journal, with_priority

if TYPE_CHECKING:
    from threading import Thread

PIPE_BUF = 4096
"""Bytes that a writable pipe accepts without blocking (PIPE_BUF)."""
LINES_MAX = Limit(10_000, "log_lines")
"""Log lines queued for a slow reader of stdout or stderr; additional lines are
dropped.
"""
QUEUE_BYTES = Limit(16 << 20, "log_queue_bytes")
"""Bytes queued for a slow reader of stdout or stderr; additional lines are dropped.

Only unusually long lines reach this limit before `log_lines`.
"""
FLUSH_TIMEOUT_S = 1.0
"""Seconds to wait for queued lines to be written when the process exits."""


class StreamWriter:
    """A thread-safe, non-blocking writer of lines to a file descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._is_journal = is_journal(descriptor)
        self._waiting: deque[bytes] = deque()
        self._waiting_bytes = 0
        self._lock = allocate_lock()
        self._thread: Thread | None = None
        self.lost = 0
        """The number of lines dropped because of a write error or a full queue."""

    def write(self, line: bytes, priority: int | None = None) -> None:
        """Write a line now or queue it; errors on the stream are never raised.

        ``priority`` is the line's syslog severity, which only the journal receives.
        """
        if self._is_journal and priority is not None:
            line = with_priority(line, priority)
        with self._lock:
            if not self._waiting and self._can_write_now(line):
                self._write(line)
            elif LINES_MAX.is_full(len(self._waiting)) or QUEUE_BYTES.is_full(
                self._waiting_bytes
            ):
                self.lost += 1
            else:
                self._waiting.append(line)
                self._waiting_bytes += len(line)
                if self._thread is None:
                    self._start_thread()

    def flush(self) -> None:
        """Wait up to one second for the queued lines to be written."""
        thread = self._thread
        if thread is not None:
            thread.join(FLUSH_TIMEOUT_S)

    def _can_write_now(self, line: bytes) -> bool:
        return len(line) <= PIPE_BUF and is_writable_now(self._descriptor)

    def _write(self, line: bytes) -> None:
        try:
            while line:
                line = line[os.write(self._descriptor, line) :]
        except OSError:
            self.lost += 1

    def _start_thread(self) -> None:
        import atexit
        from threading import Thread

        self._thread = Thread(target=self._write_waiting, daemon=True)
        self._thread.start()
        atexit.unregister(self.flush)
        atexit.register(self.flush)

    def _write_waiting(self) -> None:
        while True:
            # Keep the line queued while writing it, so that no later line overtakes it.
            self._write(self._waiting[0])
            with self._lock:
                self._waiting_bytes -= len(self._waiting.popleft())
                if not self._waiting:
                    self._thread = None
                    return


def open_closed_streams() -> None:
    """Open /dev/null on each standard descriptor that was closed at startup.

    Otherwise, the next file or socket would get that descriptor and receive our output.
    """
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            null = open_descriptor(os.devnull, os.O_RDWR)
            if null != number:
                os.dup2(null, number)
                os.close(null)
    sys.stdin = sys.stdin or os.fdopen(0)
    sys.stdout = sys.stdout or os.fdopen(1, "w")
    sys.stderr = sys.stderr or os.fdopen(2, "w")
