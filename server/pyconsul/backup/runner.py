"""Run one backup: take a snapshot and upload it concurrently to each destination.

Destinations whose next backup is not due yet are skipped.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import Callable
from functools import partial
from typing import BinaryIO, TypeVar

from pyconsul.backup.archive import Archive, apply_retention, overwrite, store, take
from pyconsul.backup.backends import connect, require_extra
from pyconsul.backup.config import Config, Destination, S3Settings
from pyconsul.backup.encryption import load_key
from pyconsul.backup.errors import BackupError, describe
from pyconsul.backup.status import Progress, Status
from pyconsul.lib.futures import fail, succeed
from pyconsul_client.errors import SettingsError
from pyconsul_client.locks import now
from pyconsul_client.options import Options
from pyconsul_client.tool.logger import ToolLogger

T = TypeVar("T")

STORE_TIMEOUT_MIN_S = 60.0
"""The minimum upload timeout in seconds; otherwise the backup interval is the
timeout.
"""
ONE_SHOT_TIMEOUT_S = 3600.0


class Runner:
    """Takes backups and records their results in the attribute ``status``.

    The attribute ``changed`` is a callback that runs after each recorded result. The
    constructor raises SettingsError for an invalid configuration.
    """

    def __init__(self, config: Config, options: Options, log: ToolLogger) -> None:
        destinations = config.destinations()
        for destination in destinations:
            require_extra(destination.settings)
        scratch = config.snapshot.local_scratch_path
        if scratch and not os.path.isdir(scratch):
            raise SettingsError(
                f"snapshot.local_scratch_path: {scratch} is not a directory"
            )
        self._config = config
        self._options = options
        self._log = log
        self._key = load_key(config.snapshot.encryption_key_file)
        self._uploads: set[asyncio.Task[None]] = set()
        self.status = Status(destinations, config.interval_s)
        self.changed: Callable[[], object] = lambda: None

    async def back_up(self) -> bool:
        """Back up to each destination that is due; return whether all succeeded."""
        started = now()
        due = [one for one in self.status.destinations if one.due <= started]
        scratch = self._config.snapshot.local_scratch_path
        try:
            archive = await _in_thread(partial(take, self._options, self._key, scratch))
        except Exception as error:
            self._log.error(f"Snapshot failed: {describe(error)}")
            for one in due:
                one.failed(describe(error), now(), self.status.interval_s)
            self.changed()
            return False
        with archive.file:
            await asyncio.gather(*(self._attempt(one, archive, started) for one in due))
        if any(not one.error for one in due):
            self._log.info(f"Saved snapshot {archive.id}")
        return not any(one.error for one in due)

    async def probe(self, one: Progress) -> None:
        """Test a backup destination's location and credentials by listing its files.

        ``one`` is the destination's status record. A failure is logged and stored in
        ``one.probe_error``.
        """
        settings, metadata = one.destination.settings, self._config.instance_metadata
        try:
            await _in_thread(
                lambda: connect(settings, instance_metadata=metadata).names()
            )
            one.probe_error = ""
        except Exception as error:
            one.probe_error = describe(error)
            self._log.error(f"{one.destination}: {one.probe_error}")
        self.changed()

    async def _attempt(self, one: Progress, archive: Archive, started: float) -> None:
        if one.busy:
            self._failed(one, "the previous upload has not finished")
            return
        interval_s = self.status.interval_s
        limit = (
            max(interval_s, STORE_TIMEOUT_MIN_S) if interval_s else ONE_SHOT_TIMEOUT_S
        )
        one.busy = True
        # A thread cannot be cancelled, so the upload outlives a timeout or the lock.
        upload = asyncio.create_task(
            self._upload(one, archive, archive.open(), started)
        )
        self._uploads.add(upload)
        upload.add_done_callback(self._uploads.discard)
        await asyncio.wait([upload], timeout=limit)
        if not upload.done():
            self._failed(one, f"the upload has not finished after {limit:g}s")

    async def _upload(
        self, one: Progress, archive: Archive, file: BinaryIO, started: float
    ) -> None:
        try:
            work = partial(self._store, one.destination, archive, file)
            one.archive, retention_error = await _in_thread(work)
        except Exception as error:
            self._failed(one, describe(error))
        else:
            one.size, one.duration_s = archive.size, now() - started
            due = started + self.status.interval_s
            one.succeeded(archive.id / 1e9, due, retention_error)
            self._log.info(
                f"{one.destination}: verified {one.archive} at index {archive.index}"
            )
            if retention_error:
                self._log.error(f"{one.destination}: {retention_error}")
            self.changed()
        finally:
            one.busy = False

    def _store(
        self, destination: Destination, archive: Archive, file: BinaryIO
    ) -> tuple[str, str]:
        """Store an archive and delete old ones; return its name and any deletion
        error.
        """
        config, settings = self._config, destination.settings
        is_s3 = isinstance(settings, S3Settings)
        static_name = settings.s3_static_snapshot_name if is_s3 else ""
        with file:
            storage = connect(settings, instance_metadata=config.instance_metadata)
            store(storage, archive, file)
            if static_name:
                file.seek(0)
                overwrite(storage, archive, file, static_name)
        if static_name:
            try:
                storage.delete(archive.name)
            except BackupError as error:
                return static_name, f"the temporary copy is not deleted: {error}"
            return static_name, ""
        try:
            for name in apply_retention(storage, config.snapshot.retain, archive.name):
                self._log.debug(f"{destination}: deleted {name}")
        except BackupError as error:
            return archive.name, f"snapshot.retain is not applied: {error}"
        return archive.name, ""

    def _failed(self, one: Progress, error: str) -> None:
        self._log.error(f"{one.destination}: {error}")
        one.failed(error, now(), self.status.interval_s)
        self.changed()


async def _in_thread(work: Callable[[], T]) -> T:
    """Run ``work`` in a daemon thread, so that a hung disk cannot prevent an exit."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def run() -> None:
        try:
            finish = partial(succeed, future, work())
        except Exception as error:
            finish = partial(fail, future, error)
        except BaseException as error:  # obstore reports a Rust panic this way.
            finish = partial(fail, future, BackupError(type(error).__name__))
        with contextlib.suppress(RuntimeError):  # The loop has been closed.
            loop.call_soon_threadsafe(finish)

    threading.Thread(target=run, name="backup", daemon=True).start()
    return await future
