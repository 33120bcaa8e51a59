"""The snapshot agent's main loop: leader election, the schedule and heartbeats."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterator

from pyconsul.backup.config import Config
from pyconsul.backup.errors import BackupError
from pyconsul.backup.login import Authenticator
from pyconsul.backup.registration import TTL_S, Registration
from pyconsul.backup.runner import Runner
from pyconsul.backup.status import METRICS_PREFIX, Progress
from pyconsul.lib.tasks import Tasks, wait_for_event
from pyconsul_client.client import Client
from pyconsul_client.errors import (
    ApiError,
    ClientError,
    LockLostError,
    LockTimeoutError,
    SettingsError,
)
from pyconsul_client.lock_keys import Mutex
from pyconsul_client.locks import LockRules, now
from pyconsul_client.options import Options
from pyconsul_support.runtime.daemon import Daemon, clear_cancellation
from pyconsul_support.runtime.logger import ToolLogger
from pyconsul_support.runtime.notify import Notifier
from pyconsul_support.runtime.prometheus import Metric
from pyconsul_support.runtime.status import StatusPage
from pyconsul_support.runtime.status_http import StatusServer

HEARTBEAT_S = TTL_S / 3
RETRY_S = 3.0
"""Seconds between attempts to reach the local agent."""
RELEASE_ATTEMPTS = 10
STEP_DOWN_S = 30.0
"""Seconds that a leader which gave up after repeated failures waits to lock again.

The pause lets another snapshot agent take over.
"""
PROBE_S = 3600.0
"""Seconds between a standby snapshot agent's checks that it can list a destination."""
PROBE_RETRY_S = 60.0
CLEANUP_S = 10.0


async def run(config: Config, options: Options, log: ToolLogger) -> int:
    """Run the snapshot agent and return its exit status.

    Raises ClientError if the configuration or the token is unusable at startup.
    """
    runner = Runner(config, options, log)
    async with Client(options=options) as client:
        login = Authenticator(client, config.login)
        daemon = Daemon()
        daemon.handle_signals()
        if config.snapshot.interval:
            work = _Agent(config, client, login, runner, log).run(daemon.systemd)
        else:
            work = _run_once(login, runner)
        try:
            if (status := await daemon.run(work, interruptible=True)) is not None:
                return status
            log.info("Snapshot agent stopped")
            # An interrupted single backup must not look like a success to cron.
            return 0 if config.snapshot.interval else 1
        finally:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(login.log_out(), CLEANUP_S)


async def _run_once(login: Authenticator, runner: Runner) -> int:
    await login.ensure_token()
    await runner.back_up(runner.claim_due())
    return 0 if runner.status.check()[0] == "passing" else 1


class _Agent:
    def __init__(
        self,
        config: Config,
        client: Client,
        login: Authenticator,
        runner: Runner,
        log: ToolLogger,
    ) -> None:
        self._config = config
        self._client = client
        self._login = login
        self._runner = runner
        self._status = runner.status
        self._log = log
        self._registration = Registration(client, config)
        self._changed = asyncio.Event()
        self._rescheduled = asyncio.Event()
        runner.changed = self._on_result
        self._is_registered = False
        self._stepped_down = False
        self._lock_error = ""
        operation = runner.operations.single
        self._starts = operation("start", "Cannot start yet, retrying", logging.WARNING)
        self._heartbeats = operation("heartbeat", "Cannot update the health checks")
        key = config.snapshot.lock_key
        self._locking = operation("lock", f'Cannot lock snapshot.lock_key "{key}"')

    async def run(self, notifier: Notifier) -> int:
        """Register the service and take backups as the leader, until cancelled."""
        status = self._status
        page = StatusPage(self._metrics, status.page, self._readiness_problem)
        server = StatusServer(self._config.status_addr, page)
        if self._config.status_addr:
            try:
                server.start()
            except ClientError as error:
                raise SettingsError(f"status_addr: {error}") from error
        # The local agent might still be starting, which must not delay the boot.
        notifier.ready()
        try:
            await self._start()
            self._log.info("Snapshot agent running")
            async with asyncio.TaskGroup() as group:
                group.create_task(self._send_heartbeats())
                group.create_task(self._campaign())
                for target in status.destinations:
                    group.create_task(self._probe_while_standby(target))
        finally:
            notifier.stopping()
            server.stop()
            await clear_cancellation()
            with contextlib.suppress(ClientError, TimeoutError):
                await asyncio.wait_for(self._registration.remove(), CLEANUP_S)
        return 0

    def _metrics(self) -> Iterator[Metric]:
        yield from self._status.metrics()
        yield from self._runner.operations.metrics(METRICS_PREFIX)

    def _on_result(self) -> None:
        self._changed.set()
        self._rescheduled.set()

    def _readiness_problem(self) -> str:
        is_failing = self._saves() and self._status.check()[0] == "critical"
        is_ready = self._is_registered and not self._problems() and not is_failing
        return "" if is_ready else "not ready"

    def _problems(self) -> list[str]:
        """Return the lock and storage errors that would prevent a backup."""
        problems = [self._lock_error] if self._lock_error else []
        if not self._status.is_leader:
            problems += [
                f"{target.destination}: {target.probe_error}"
                for target in self._status.destinations
                if target.probe_error
            ]
        return problems

    def _saves(self) -> bool:
        # The failures stay visible until another instance can have taken over.
        return self._status.is_leader or self._stepped_down

    async def _start(self) -> None:
        """Register the service, retrying until the cluster is available."""
        while True:
            try:
                await self._publish()
                if wanted := self._client.options.datacenter:
                    local = await self._registration.datacenter()
                    if local and local != wanted.lower():
                        raise SettingsError(
                            f"datacenter: the agent is in {local}; a backup of "
                            f"{wanted} requires -interval=0"
                        )
                self._starts.succeeded()
                return
            except ClientError as error:
                if not error.retryable:
                    raise
                self._starts.failed(error)
            await asyncio.sleep(RETRY_S)

    async def _publish(self) -> None:
        await self._login.ensure_token()
        alive = "passing", "The snapshot agent is running."
        if problems := self._problems():
            # A critical status would eventually deregister a running instance.
            alive = "warning", "\n".join(problems)
        saving = self._status.check() if self._saves() else None
        try:
            await self._registration.publish(self._status.service_meta(), alive, saving)
        except ApiError as error:
            if error.status != 403:
                raise
            raise BackupError(
                f"{error}; token must have write permission for snapshot.service "
                f'"{self._config.snapshot.service}"'
            ) from error
        self._is_registered = True

    async def _send_heartbeats(self) -> None:
        while True:
            delay_s = HEARTBEAT_S if self._is_registered else RETRY_S
            await wait_for_event(self._changed, delay_s)
            self._changed.clear()
            try:
                await self._publish()
            except ClientError as error:
                self._is_registered = False
                self._heartbeats.failed(error)
            else:
                self._heartbeats.succeeded()

    async def _probe_while_standby(self, target: Progress) -> None:
        """Periodically check a backup destination while this instance is not the
        leader.

        A broken destination is thus reported before this instance has to take over.
        """
        while True:
            if not self._status.is_leader:
                await self._runner.probe(target)
            await asyncio.sleep(PROBE_RETRY_S if target.probe_error else PROBE_S)

    async def _campaign(self) -> None:
        key = self._config.snapshot.lock_key
        while True:
            if not self._lock_error:
                self._log.info("Waiting to obtain leadership...")
            lock = self._client.lock(
                key,
                self._registration.id.encode(),
                name="Consul Snapshot Agent",
                # After an error, a bounded wait shows whether it has been fixed.
                timeout=HEARTBEAT_S if self._lock_error else None,
                rules=LockRules(retries=5),
            )
            session = ""
            try:
                async with lock:
                    session = lock.session
                    await self._lead()
            except LockLostError as error:
                self._log.warn(f"Lost leadership: {error}")
                await self._release(session)
            except LockTimeoutError as error:
                if error.cause is None:
                    self._lock_error = ""
                    self._locking.succeeded()
            except ClientError as error:
                self._lock_error = f'Cannot lock snapshot.lock_key "{key}": {error}'
                self._locking.failed(error)
                self._changed.set()
                await asyncio.sleep(RETRY_S)
            else:
                await asyncio.sleep(min(STEP_DOWN_S, self._status.interval_s))
            self._stepped_down = False

    async def _release(self, session: str) -> None:
        """Release the snapshot agent's leader lock and destroy its ``session``.

        This is needed after an expired ACL token or a restart of the local agent has
        interrupted this instance's leadership. Otherwise, a standby instance could take
        over only after the session and the lock delay had expired.
        """
        mutex = Mutex(self._client.kv, self._config.snapshot.lock_key)
        for _ in range(RELEASE_ATTEMPTS):
            try:
                await self._login.ensure_token()
                await mutex.release(session)
                await self._client.session.destroy(session)
                return
            except ClientError as error:
                if not error.retryable:
                    return
            await asyncio.sleep(RETRY_S)

    async def _lead(self) -> None:
        """Take backups until a destination has ``max_failures`` failures in a row."""
        self._log.info("Obtained leadership")
        self._status.is_leader, self._lock_error = True, ""
        self._locking.succeeded()
        self._changed.set()
        targets = self._status.destinations
        earlier = [target.failures for target in targets]

        def failures() -> int:
            return max(
                min(target.consecutive_failures, target.failures - before)
                for target, before in zip(targets, earlier, strict=True)
            )

        backups = Tasks()
        try:
            while failures() < self._config.snapshot.max_failures:
                if due := self._runner.claim_due():
                    backups.start(self._back_up(due))
                await self._wait_for_schedule()
            self._log.error(f"Giving up leadership after {failures()} failed backups")
            self._stepped_down = True
        finally:
            backups.cancel()
            self._runner.release_claims()
            self._status.is_leader = False
            self._changed.set()

    async def _back_up(self, due: list[Progress]) -> None:
        with contextlib.suppress(ClientError):  # The heartbeat reports it.
            await self._login.ensure_token()
        await self._runner.back_up(due)

    async def _wait_for_schedule(self) -> None:
        """Wait until a destination is due, or until a backup has a result."""
        self._rescheduled.clear()
        wait = min(target.due for target in self._status.destinations) - now()
        # Timers stop while the machine is suspended, but ``now`` does not.
        await wait_for_event(self._rescheduled, min(wait, HEARTBEAT_S))
