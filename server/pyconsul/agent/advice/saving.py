"""Save a server's records of used ACL permissions in its data directory."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Final

import msgspec

from pyconsul.advice.recorder import Recorder
from pyconsul.advice.uses import decode_subject
from pyconsul.lib.operations import Operation
from pyconsul.lib.timeslice import await_sliced
from pyconsul.types.errors import format_os_error
from pyconsul_support.system import file_types
from pyconsul_support.system.atomic_files import replace_file

log = logging.getLogger("acl")
FILE: Final = "acl-advice"
FLUSH_S: Final = 60.0
FLUSHES_PER_SAVE: Final = 10
_FORMAT: Final = 1


class UseFile:
    """Loads and saves a server's records of the ACL permissions that tokens have used.

    Without ``data_dir``, nothing is saved, but expired records are still deleted.
    """

    def __init__(self, recorder: Recorder, data_dir: str) -> None:
        self._recorder = recorder
        self._path = Path(data_dir, FILE) if data_dir else None
        self._saves = Operation(
            "advice-save",
            "cannot save the recorded uses",
            f"path={self._path}",
            lifetime="owner",
            log=log,
            reveals="",
        )

    def load(self) -> None:
        """Load the saved token usage records; a damaged file is renamed and ignored."""
        path = self._path
        if path is None or not file_types.exists(path):
            return
        try:
            version, encoded = msgspec.msgpack.decode(
                path.read_bytes(), type=tuple[int, list[bytes]]
            )
            if version != _FORMAT:
                raise ValueError(f"unknown format {version}")
            subjects = list(map(decode_subject, encoded))
        except (OSError, ValueError) as error:
            damaged = path.with_suffix(".damaged")
            path.replace(damaged)
            log.warning(
                "cannot read the recorded uses, so advice starts again: "
                'moved_to=%s error="%s"',
                damaged,
                error,
            )
            return
        for subject in subjects:
            self._recorder.store.restore(subject)

    async def save(self) -> None:
        """Delete expired usage records and save the rest; a failure is only logged."""
        recorder = self._recorder
        await await_sliced(recorder.flush())
        encoded = await await_sliced(recorder.prune_and_encode())
        if self._path is None:
            return
        data = msgspec.msgpack.encode((_FORMAT, encoded))
        try:
            await asyncio.to_thread(replace_file, self._path, data, mode=0o600)
        except OSError as error:
            self._saves.failed(format_os_error(error))
        else:
            self._saves.succeeded()

    async def run(self) -> None:
        """Periodically record cache hits and save usage records, until cancelled."""
        while True:
            for _ in range(FLUSHES_PER_SAVE):
                await asyncio.sleep(FLUSH_S)
                await await_sliced(self._recorder.flush())
            await self.save()
