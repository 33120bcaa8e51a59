"""Changes as lines of JSON on the standard output."""

from __future__ import annotations

import os
import sys

import anyio

from pyconsul_client.watches.change_filter import Call
from pyconsul_client.watches.handlers import Done
from pyconsul_client.watches.payload import dumps
from pyconsul_client.watches.plans import WatchPlan

PIECE = 512
"""Bytes a pipe that can be written takes at once on every system (PIPE_BUF)."""


class Lines:
    """Whole lines to a file descriptor, from any number of watches.

    A reader that is slow holds up who writes, but not the process: signals are
    heard. A line begun is ended by the next write if its writer was cancelled.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._left = b""
        self._lock = anyio.Lock()
        self._waits = True

    async def write(self, line: str) -> None:
        """Write a line; raises OSError, BrokenPipeError without a reader."""
        async with self._lock:
            self._left += line.encode() + b"\n"
            while self._left:
                if self._waits:
                    await self._writable()
                size = PIECE if self._waits else len(self._left)
                written = os.write(self._descriptor, self._left[:size])
                self._left = self._left[written:]

    async def _writable(self) -> None:
        try:
            await anyio.wait_writable(self._descriptor)
        except PermissionError:
            # A file: writing to it does not wait, nor can it be waited for.
            self._waits = False


class LineHandler:
    """Prints a line of JSON: type, parameters, index and result."""

    def __init__(self, plan: WatchPlan, lines: Lines) -> None:
        self._start = f'{{"type":{dumps(plan.type)},"params":{dumps(plan.given)}'
        self._lines = lines

    async def call(self, call: Call) -> Done:
        """Print one line; raises OSError when that fails."""
        line = f'{self._start},"index":{call.index},"result":{call.text}}}'
        await self._lines.write(line)
        return Done()

    def send_signal(self, number: int) -> None:
        """Nothing runs that could be told."""

    async def aclose(self) -> None:
        """Nothing is kept."""


def standard_output() -> Lines:
    """Return the lines of this process."""
    sys.stdout.flush()
    return Lines(sys.stdout.fileno())
