"""Maintain a pool's Serf snapshot file; a thread writes new lines every 500 ms."""

from __future__ import annotations

import asyncio
import logging
import time
from pathlib import Path

from pyconsul.lib.futures import open_in_thread
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Timer
from pyconsul.net.gossip.files import SnapshotFile, load_snapshot
from pyconsul.serf.snapshot import FLUSH_INTERVAL_S, SnapshotLog, SnapshotState
from pyconsul.types.errors import StartError, format_os_error
from pyconsul_support.meters import Meters

_log = logging.getLogger(__name__)


class SerfSnapshotWriter:
    """Buffers Serf snapshot lines, appends them to the file and compacts it."""

    def __init__(self, path: Path, meters: Meters, *, rejoin_after_leave: bool) -> None:
        self._path = path
        self._appends = meters.samples("serf.snapshot.appendLine")
        self._compactions = meters.samples("serf.snapshot.compact")
        self._log = SnapshotLog(rejoin_after_leave=rejoin_after_leave)
        self._file: SnapshotFile | None = None
        self._pending = bytearray()
        self._writes = Operation(
            "serf-snapshot",
            "serf: Failed to write snapshot",
            lifetime="owner",
            log=_log,
            level=logging.ERROR,
            reveals="",
        )
        self._timer = Timer()
        self._writing: asyncio.Task[None] | None = None

    async def load(self) -> SnapshotState:
        """Return the file's recorded state; raises ``StartError``."""
        self._log.load(await asyncio.to_thread(load_snapshot, self._path))
        return self._log.state()

    async def open(self) -> None:
        """Open the file for appending; raises ``StartError``."""
        try:
            self._file = await open_in_thread(
                lambda: SnapshotFile(self._path), SnapshotFile.close
            )
        except OSError as error:
            raise StartError(
                f"Failed to open snapshot: {format_os_error(error)}"
            ) from error

    def append(self, line: str) -> None:
        """Buffer a line; it is written to the file after 500 ms."""
        began = time.perf_counter()
        self._pending += self._log.add(line)
        self._appends.add((time.perf_counter() - began) * 1000)
        if not self._timer.is_pending and self._writing is None:
            self._timer.start(FLUSH_INTERVAL_S, self._begin)

    def discard_pending(self) -> None:
        """Drop the buffered lines, because another process has written them."""
        self._log.size_bytes -= len(self._pending)
        self._pending.clear()

    def flush(self) -> bool:
        """Start writing the buffered lines now; return whether all are written."""
        if self._pending and self._writing is None:
            self._timer.cancel()
            self._begin()
        return self._writing is None

    async def close(self) -> None:
        """Write the buffered lines and close the file. This is idempotent."""
        self._timer.cancel()
        if self._writing is not None:
            await self._writing
        file, self._file = self._file, None
        if file is not None:
            await asyncio.to_thread(self._write, file, *self._take())
            await asyncio.to_thread(file.close)

    def _begin(self) -> None:
        self._writing = asyncio.get_running_loop().create_task(self._flush())

    async def _flush(self) -> None:
        if self._file is not None:
            began = time.perf_counter()
            data, replaces = self._take()
            await asyncio.to_thread(self._write, self._file, data, replaces)
            if replaces:
                self._compactions.add((time.perf_counter() - began) * 1000)
        self._writing = None
        if self._pending:
            self._timer.start(FLUSH_INTERVAL_S, self._begin)

    def _take(self) -> tuple[bytes, bool]:
        """Empty the line buffer and return ``(data, replaces)`` for the next write.

        If ``replaces`` is true, ``data`` is a compacted snapshot that replaces the
        file. Otherwise ``data`` is appended.
        """
        pending = bytes(self._pending)
        self._pending.clear()
        if pending and self._log.should_compact():
            return self._log.compacted(), True
        return pending, False

    def _write(self, file: SnapshotFile, data: bytes, replaces: bool) -> None:
        try:
            if replaces:
                file.replace(data)
            elif data:
                file.append(data)
        except OSError as error:
            self._writes.failed(error)
        else:
            if data:
                self._writes.succeeded()
