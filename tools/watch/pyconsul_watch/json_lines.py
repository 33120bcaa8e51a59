"""Print watch results as JSON lines on standard output."""

from __future__ import annotations

import os
import sys

import anyio

from pyconsul_toolkit.watches.change_filter import Invocation
from pyconsul_toolkit.watches.handlers import HandlerResult
from pyconsul_toolkit.watches.payload import dumps
from pyconsul_toolkit.watches.plans import WatchPlan

CHUNK_BYTES = 512
"""Bytes that a writable pipe accepts without blocking on every system (PIPE_BUF)."""


class LineWriter:
    """Writes whole lines from any number of watches to one file descriptor.

    A slow reader blocks the writers but not the event loop, so signals are still
    handled. If a writer is cancelled mid-line, the next write completes that line.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._pending = b""
        self._lock = anyio.Lock()
        self._waits = True

    async def write(self, line: str) -> None:
        """Write a line; raises OSError, such as BrokenPipeError if the reader quit."""
        async with self._lock:
            self._pending += line.encode() + b"\n"
            while self._pending:
                if self._waits:
                    await self._writable()
                size = CHUNK_BYTES if self._waits else len(self._pending)
                written = os.write(self._descriptor, self._pending[:size])
                self._pending = self._pending[written:]

    async def _writable(self) -> None:
        try:
            await anyio.wait_writable(self._descriptor)
        except PermissionError:
            # A regular file cannot be polled, and writes to it do not block.
            self._waits = False


class LineHandler:
    """A watch handler that prints each change as one line of JSON.

    The line has the watch's type and parameters, the index and the result.
    """

    def __init__(self, plan: WatchPlan, lines: LineWriter) -> None:
        self._start = f'{{"type":{dumps(plan.type)},"params":{dumps(plan.given)}'
        self._lines = lines

    async def call(self, call: Invocation) -> HandlerResult:
        """Print a watch result as one JSON line; raise OSError if the write fails."""
        line = f'{self._start},"index":{call.index},"result":{call.text}}}'
        await self._lines.write(line)
        return HandlerResult()

    def send_signal(self, number: int) -> None:
        """Do nothing, because this handler has no child process."""

    async def aclose(self) -> None:
        """Do nothing, because this handler holds no resources."""


def standard_output() -> LineWriter:
    """Return a line writer for standard output."""
    sys.stdout.flush()
    return LineWriter(sys.stdout.fileno())
