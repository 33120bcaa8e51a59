"""Save a server's change history and metric samples next to its Raft log."""

from __future__ import annotations

import asyncio
import logging
import zlib
from pathlib import Path
from typing import Final

import msgspec

from pyconsul.endpoints.context import Context
from pyconsul.lib.operations import Operation
from pyconsul.lib.timeslice import await_sliced
from pyconsul.timeline.archive import decode_archive, encode_archive
from pyconsul.types.errors import format_os_error
from pyconsul_support.system import file_types
from pyconsul_support.system.atomic_files import replace_file

log = logging.getLogger("server")
FILE: Final = "change-history"
SAVE_S: Final = 10.0
"""The seconds between two saves of a small history that changes."""
IDLE_SAVE_S: Final = 300.0
_ENTRIES_PER_S: Final = 100
"""A larger history is saved less often, which keeps the cost below 0.2 % of a core."""


def write_history(path: Path, pieces: list[bytes], samples: bytes) -> None:
    """Replace a history file with an encoded archive and encoded samples."""
    data = msgspec.msgpack.encode((pieces, zlib.compress(samples, 1)))
    replace_file(path, data, mode=0o600)


class HistoryFile:
    """Loads and saves the history. A failure is logged, and only leaves a gap."""

    def __init__(self, server: Context, folder: Path) -> None:
        self._server = server
        self._path = folder / FILE
        self._saves = Operation(
            "change-history-save",
            "cannot save the change history",
            f"path={self._path}",
            lifetime="owner",
            reveals="",
        )

    async def load(self) -> None:
        """Load the saved history; call this before the Raft log is applied."""
        if not file_types.exists(self._path):
            return
        try:
            data = await asyncio.to_thread(self._path.read_bytes)
            pieces, samples = msgspec.msgpack.decode(
                data, type=tuple[list[bytes], bytes]
            )
            archive = await await_sliced(decode_archive(pieces))
            self._server.samples.load(zlib.decompress(samples))
        except (OSError, ValueError, msgspec.DecodeError, zlib.error) as error:
            log.warning(
                'cannot read the saved change history: path=%s error="%s"',
                self._path,
                error,
            )
            return
        await await_sliced(self._server.history.merge(archive))

    async def save(self) -> None:
        """Replace the file with the current history."""
        server = self._server
        archive = server.history.export(server.log.applied_index)
        pieces = await await_sliced(encode_archive(archive))
        try:
            await asyncio.to_thread(
                write_history, self._path, pieces, server.samples.encode()
            )
        except OSError as error:
            self._saves.failed(format_os_error(error))
        else:
            self._saves.succeeded()

    async def run(self) -> None:
        """Save the history periodically, until cancelled."""
        history = self._server.history
        saved_index, waited_s = 0, 0.0
        while True:
            entries = len(history.since)
            entries += sum(len(log.entries) for log in history.logs.values())
            delay_s = SAVE_S + entries / _ENTRIES_PER_S
            await asyncio.sleep(delay_s)
            waited_s += delay_s
            if history.index != saved_index or waited_s >= IDLE_SAVE_S:
                saved_index, waited_s = history.index, 0.0
                await self.save()
