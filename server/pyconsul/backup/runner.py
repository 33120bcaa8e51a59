"""Run one backup: take a snapshot and upload it concurrently to each destination.

Several backups can run at once, so that a slow destination does not delay the others.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import threading
from collections.abc import Callable
from functools import partial
from typing import BinaryIO

from pyconsul.backup.archive import Archive, create_archive, overwrite, store
from pyconsul.backup.backends import connect, require_extra
from pyconsul.backup.config import Config, Destination, S3Settings
from pyconsul.backup.encryption import load_key
from pyconsul.backup.errors import BackupError, describe
from pyconsul.backup.inventory import expired, inventory
from pyconsul.backup.status import Progress, Status
from pyconsul.backup.storage import Storage
from pyconsul.lib.futures import fail, succeed
from pyconsul.lib.operations.tools import ToolOperations
from pyconsul.lib.tasks import Tasks
from pyconsul_client.errors import SettingsError
from pyconsul_client.locks import now
from pyconsul_client.options import Options
from pyconsul_support.runtime.logger import ToolLogger
from pyconsul_support.system.encrypted_files import exposure_warning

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
        for warning in filter(None, map(exposure_warning, config.key_files())):
            log.warn(warning)  # noqa: G010 (this is not the logging module)
        self._connect = partial(connect, instance_metadata=config.instance_metadata)
        self._logged_id = 0
        self._uploads = Tasks()
        self.status = Status(destinations, config.snapshot.interval)
        self.operations = ToolOperations(log)
        # Each of their failures is logged here, so these need no message.
        self._backups = self.operations.group("backup", "", "destination")
        self._retention = self.operations.group("backup-retention", "", "destination")
        self._probes = self.operations.group("backup-probe", "", "destination")
        self.changed: Callable[[], object] = lambda: None

    def claim_due(self) -> list[Progress]:
        """Return the destinations that are due, and suspend their schedules.

        The result of a destination's backup schedules its next one.
        """
        due = [target for target in self.status.destinations if target.due <= now()]
        for target in due:
            target.due = math.inf
        return due

    def release_claims(self) -> None:
        """Make the destinations due again whose backups were cancelled.

        The failures are forgotten, because another instance now takes the backups.
        """
        self._backups.forget()
        self._retention.forget()
        for target in self.status.destinations:
            if target.due == math.inf:
                target.due = 0.0

    async def back_up(self, due: list[Progress]) -> None:
        """Take one snapshot, and store it in the destinations ``due``."""
        started = now()
        for target in due:
            if target.busy:
                self._failed(target, "the previous upload has not finished")
        due = [target for target in due if not target.busy]
        if not due:
            return
        scratch = self._config.snapshot.local_scratch_path
        try:
            archive = await _in_thread(
                partial(create_archive, self._options, self._key, scratch)
            )
        except Exception as error:
            self._log.error(f"Snapshot failed: {describe(error)}")
            for target in due:
                self._record_failure(target, describe(error))
            self.changed()
            return
        with archive.file:
            await asyncio.gather(*(self._attempt(t, archive, started) for t in due))

    async def probe(self, target: Progress) -> None:
        """Test a backup destination's location and credentials by listing its files.

        ``target`` is the destination's status record. A failure is logged and stored in
        ``target.probe_error``.
        """
        try:
            await _in_thread(lambda: self._connect(target.destination.settings).names())
            target.probe_error = ""
            self._probes.succeeded(target.destination.key)
        except Exception as error:
            target.probe_error = describe(error)
            self._log.error(f"{target.destination}: {target.probe_error}")
            self._probes.failed(target.destination.key, target.probe_error)
        self.changed()

    async def _attempt(
        self, target: Progress, archive: Archive, started: float
    ) -> None:
        interval_s = self.status.interval_s
        limit = (
            max(interval_s, STORE_TIMEOUT_MIN_S) if interval_s else ONE_SHOT_TIMEOUT_S
        )
        try:
            file = archive.open()
        except OSError as error:
            self._failed(target, describe(error))
            return
        target.busy = True
        # A thread cannot be cancelled, so the upload outlives a timeout or the lock.
        upload = self._uploads.start(self._upload(target, archive, file, started))
        await asyncio.wait([upload], timeout=limit)
        if not upload.done():
            self._failed(target, f"the upload has not finished after {limit:g}s")

    async def _upload(
        self, target: Progress, archive: Archive, file: BinaryIO, started: float
    ) -> None:
        try:
            work = partial(self._store, target.destination, archive, file)
            target.archive, retention_error = await _in_thread(work)
        except Exception as error:
            self._failed(target, describe(error))
        else:
            target.size, target.duration_s = archive.size, now() - started
            due = started + self.status.interval_s
            target.succeeded(archive.id / 1e9, due, retention_error)
            self._log.info(
                f"{target.destination}: verified {target.archive} "
                f"at index {archive.stored.index}"
            )
            if self._logged_id != archive.id:
                self._logged_id = archive.id
                self._log.info(f"Saved snapshot {archive.id}")
            key = target.destination.key
            self._backups.succeeded(key)
            self._probes.succeeded(key)
            if retention_error:
                self._log.error(f"{target.destination}: {retention_error}")
                self._retention.failed(key, retention_error)
            else:
                self._retention.succeeded(key)
            self.changed()
        finally:
            target.busy = False

    def _store(
        self, destination: Destination, archive: Archive, file: BinaryIO
    ) -> tuple[str, str]:
        """Store an archive and delete old ones; return its name and any such error."""
        settings = destination.settings
        with file:
            storage = self._connect(settings)
            if isinstance(settings, S3Settings) and settings.s3_static_snapshot_name:
                name = settings.s3_static_snapshot_name
                return name, _store_static(storage, archive, file, name)
            store(storage, archive, file)
        try:
            self._apply_retention(destination, storage, archive)
        except BackupError as error:
            return archive.name, f"snapshot.retain is not applied: {error}"
        return archive.name, ""

    def _apply_retention(
        self, destination: Destination, storage: Storage, new: Archive
    ) -> None:
        retain = self._config.snapshot.retain
        if retain == 0:
            return
        stored = [old for old in inventory(storage, self._key) if old.name != new.name]
        if errors := [old.error for old in stored if old.error]:
            self._log.warn(
                f"{destination}: snapshot.retain skips {len(errors)} unreadable "
                f"archives: {errors[0]}"
            )
        if others := [
            old.name
            for old in stored
            if old.origin == "agent" and not new.stored.continues(old)
        ]:
            self._log.warn(
                f"{destination}: snapshot.retain skips {len(others)} archives with a "
                "higher Raft index or from another cluster, such as "
                f"{others[-1]}; restore one if this cluster has lost its data, or "
                "else move them"
            )
        for name in expired(stored, retain, new.stored):
            storage.delete(name)
            self._log.debug(f"{destination}: deleted {name}")

    def _failed(self, target: Progress, error: str) -> None:
        self._log.error(f"{target.destination}: {error}")
        self._record_failure(target, error)
        self.changed()

    def _record_failure(self, target: Progress, error: str) -> None:
        self._backups.failed(target.destination.key, error)
        target.failed(error, now(), self.status.interval_s)


def _store_static(storage: Storage, archive: Archive, file: BinaryIO, name: str) -> str:
    """Overwrite the object ``name``; return any error from deleting the safety copy."""
    store(storage, archive, file)
    file.seek(0)
    overwrite(storage, archive, file, name)
    try:
        storage.delete(archive.name)
    except BackupError as error:
        return f"the temporary copy is not deleted: {error}"
    return ""


async def _in_thread[T](work: Callable[[], T]) -> T:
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
