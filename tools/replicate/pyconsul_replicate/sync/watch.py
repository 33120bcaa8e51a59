"""Sync again whenever the source or a key changes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from pyconsul_client.errors import ClientError
from pyconsul_client.outage import is_outage
from pyconsul_support.platform.signals import SIGHUP
from pyconsul_support.runtime.daemon import Daemon, background
from pyconsul_support.runtime.logger import ToolLogger

from ..errors import IncompletePassError
from .job import LOCKED, SyncJob
from .presence import Presence
from .snapshot import BusyError, Snapshot, Source

PAUSE_S = 0.25
"""The minimum time between runs, which limits a fight with another writer."""
RETRY_MAX_S = 15.0
BLOCK_S = 60


class SyncWatch:
    """Keeps a prefix equal to a source until SIGINT or SIGTERM arrives."""

    def __init__(self, job: SyncJob, source: Source, logger: ToolLogger) -> None:
        self._job = job
        self._source = source
        self._logger = logger
        self._is_outdated = True
        """Whether the source must be read again."""
        self._wakeup = asyncio.Event()
        self._last_error = ""
        self._is_interrupted = False

    async def run(self, presence: Presence, *, reads_on_sighup: bool = False) -> None:
        """Run until stopped; raise a first run's error if a retry cannot fix it.

        A stop signal lets a run finish its writes, and a second signal interrupts it.
        """
        with Daemon() as daemon:
            reread = {int(SIGHUP): self._source_changed}
            daemon.handle_signals(others=reread if reads_on_sighup else None)
            heartbeats = daemon.systemd.send_heartbeats(
                lambda: self._last_error or "watching"
            )
            async with background(heartbeats, presence.run()):
                daemon.systemd.ready()
                await daemon.run(self._follow(), interruptible=True)
                daemon.systemd.stopping()
        if self._is_interrupted:
            raise ClientError("a second signal interrupted the run")

    async def _follow(self) -> None:
        work = self._source.watch(self._source_changed), self._watch_keys()
        async with background(*work, self._sync_repeatedly()) as tasks:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()

    async def _sync_repeatedly(self) -> None:
        failures, is_first = 0, True
        snapshot: Snapshot | None = None
        while True:
            self._wakeup.clear()
            try:
                if snapshot is None or self._is_outdated:
                    snapshot, self._is_outdated = None, False
                    snapshot = await self._source.read()
                await self._sync(snapshot)
                if failures:
                    self._logger.info("the sync has resumed")
                failures, self._last_error, is_first = 0, "", False
            except BusyError as error:
                self._log(error, self._logger.info)
                failures = 1  # No watched file changes when Git releases its lock.
            except ClientError as error:
                is_temporary = error.retryable or isinstance(error, IncompletePassError)
                if is_first and not is_temporary:
                    raise
                self._log(error, self._logger.error)
                failures, is_first = 1 if is_outage(error) else failures + 1, False
            await asyncio.sleep(PAUSE_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(min(failures, RETRY_MAX_S) or None):
                    await self._wakeup.wait()

    async def _sync(self, snapshot: Snapshot) -> None:
        """Run one sync. If it is writing, the first cancellation waits for its end."""
        async with background(self._job.sync(snapshot)) as (run,):
            try:
                await asyncio.wait((run,))
            except asyncio.CancelledError:
                if self._job.is_writing:
                    self._is_interrupted = True
                    await asyncio.wait((run,))
                    self._is_interrupted = False
                    if error := run.exception():
                        self._logger.error(str(error))
                raise
            if not run.result():
                raise IncompletePassError(LOCKED)

    def _log(self, error: ClientError, log: Callable[[str], object]) -> None:
        if str(error) != self._last_error:
            log(str(error))
        self._last_error = str(error)

    def _source_changed(self, _signal: int = 0) -> None:
        self._is_outdated = True
        self._wakeup.set()

    async def _watch_keys(self) -> None:
        store, prefix = self._job.store, self._job.settings.prefix
        while True:
            with suppress(ClientError):
                await store.watch(
                    prefix,
                    lambda _: self._wakeup.set(),
                    exact=False,
                    index=0,
                    wait=BLOCK_S,
                )
            self._wakeup.set()  # The run reports the error.
            await asyncio.sleep(2.0)
