"""Run the commands of the templates whose output files have changed.

A command that several templates share runs only once per render pass. A failed command
is retried with backoff until it succeeds, because the service has not yet loaded the
new file. If ``rollback`` is set, the previous files are restored instead, and the
command runs once more so that the service loads them.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import anyio
from msgspec import Struct, field

from pyconsul_client.backoff import backoff_delay
from pyconsul_client.options import Options
from pyconsul_template.actions import pending_marker
from pyconsul_template.actions.health import HealthGate
from pyconsul_template.actions.processes import run_command
from pyconsul_template.errors import CommandError, OutputError, RunError
from pyconsul_template.settings.commands import CHECK_FILE
from pyconsul_template.settings.plans import (
    Command,
    HealthPlan,
    Settings,
    Target,
    TemplatePlan,
)

if TYPE_CHECKING:
    from pyconsul_template.actions.haproxy import Update
    from pyconsul_template.actions.haproxy_socket import Haproxy

log = logging.getLogger("pyconsul_template")

COMMAND_RETRY_S = 1.0
COMMAND_RETRY_MAX_S = 60.0


def retry_delay(failures: int) -> float:
    """Return the seconds before a failed command, render or write is repeated."""
    return backoff_delay(failures, COMMAND_RETRY_S, COMMAND_RETRY_MAX_S)


class Change(Struct, frozen=True):
    """A destination file that a render created or replaced."""

    plan: TemplatePlan
    target: Target
    undo: Callable[[], None]
    """A function that restores the previous file, or all files of an ``atomic_dir``.

    It is idempotent. It works only if the template is configured to roll back;
    otherwise the previous content is not saved.
    """
    is_new: bool = False
    """Whether the file did not exist before."""
    update: Update | None = None
    """A runtime update for HAProxy that can replace the command."""
    is_resumed: bool = False
    """Whether the file was written before the tool restarted."""


class _ScheduledCommand(Struct):
    """A pending template command, with the file changes that caused it."""

    plan: TemplatePlan
    changes: list[Change] = field(default_factory=list[Change])
    is_fatal: bool = False
    rolls_back: bool = False
    health: HealthPlan | None = None


class _Retry(Struct):
    """A failed command and the time of its next attempt."""

    failures: int
    at: float
    due: _ScheduledCommand


class Commands:
    """Schedules, runs and retries the commands that follow a file's change."""

    def __init__(self, settings: Settings) -> None:
        self._environment = server_environment(settings)
        self._once = settings.once
        self._due: dict[Command, _ScheduledCommand] = {}
        self._retries: dict[Command, _Retry] = {}
        self._unapplied: dict[Command, dict[Path, Change]] = {}
        """For each command, the oldest change of each file that it has not applied."""
        self._rolled_back: dict[Command, set[str]] = {}
        """The destinations that are out of date because of each command's rollback."""
        self.gate = HealthGate(settings.options)
        """Blocks commands until the service that was last reloaded is healthy."""
        self._haproxies: dict[str, Haproxy] = {}
        self.errors: dict[Command, str] = {}
        """The error of each command whose last run failed."""
        self.has_delayed_reload = False
        self.failures = 0
        """The number of failed runs."""
        self.ran_at: dict[Command, float] = {}
        """The wall-clock time at which each command last succeeded."""

    def add(self, change: Change, error: str = "") -> None:
        """Schedule the command for a file change; ``error`` is its earlier failure."""
        plan = change.plan
        if plan.command is None:
            return
        if error:
            self.errors[plan.command] = error
        pending_marker.create(plan)
        self._unapplied.setdefault(plan.command, {}).setdefault(
            change.target.path, change
        )
        due = self._due.setdefault(plan.command, _ScheduledCommand(plan))
        due.changes.append(change)
        due.is_fatal |= plan.command_error_fatal
        due.rolls_back |= plan.rolls_back
        due.health = due.health or plan.health

    def inherit_backoff(self, last: Commands) -> None:
        """Keep the delay of a failing command that might have caused the reload."""
        for command, retry in last._retries.items():
            if last.has_delayed_reload and (due := self._due.pop(command, None)):
                self._retries[command] = _Retry(retry.failures, retry.at, due)

    def unapplied(self) -> list[Change]:
        """Return the changes whose command is due or has failed."""
        return [change for own in self._unapplied.values() for change in own.values()]

    def forget_rollback(self, plan: TemplatePlan) -> None:
        """Record that a template's files match its data, so a rollback has ended."""
        command = plan.command
        if command is not None and (outdated := self._rolled_back.get(command)):
            outdated.discard(plan.destination)
            if not outdated and not self.is_pending(command):
                self.errors.pop(command, None)

    def haproxy(self, address: str) -> Haproxy:
        """Return the shared client for the HAProxy stats socket at ``address``."""
        from pyconsul_template.actions.haproxy_socket import Haproxy

        return self._haproxies.setdefault(address, Haproxy(address))

    def is_pending(self, command: Command | None) -> bool:
        """Return whether a command is scheduled or is waiting for a retry."""
        return command in self._due or command in self._retries

    @property
    def has_pending(self) -> bool:
        """Whether any command is scheduled or is waiting for a retry."""
        return bool(self._due or self._retries)

    async def run(self, *, at_end: bool = False) -> None:
        """Run the scheduled template commands and any retries that are due.

        If the service that was last reloaded is not healthy yet, the commands are
        postponed. ``at_end`` is true when the tool is stopping, and the commands then
        run without waiting for that service. Raises ``RunError`` if a command fails and
        its failure is fatal.
        """
        now = anyio.current_time()
        for command, retry in list(self._retries.items()):
            is_due = command not in self._due and retry.at <= now
            if is_due and await self._may_run(at_end):
                await self._run(command, retry.due)
        failed: list[str] = []
        for command in list(self._due):
            if not await self._may_run(at_end):
                break
            pending = self._due.pop(command)
            error = await self._run(command, pending)
            if error is not None and pending.rolls_back:
                await self._roll_back(command, pending)
                self._forget_changes(command)
                outdated = self._rolled_back.setdefault(command, set())
                outdated.update(change.plan.destination for change in pending.changes)
            if error is not None and (pending.is_fatal or self._once):
                failed.append(str(error))
        if failed:
            raise RunError(f"command {'; '.join(failed)}")

    def next_retry(self) -> float | None:
        """Return the time at which the next failed command will be retried.

        Returns ``None`` if no command has failed, or while commands are waiting for a
        reloaded service to become healthy.
        """
        if self.gate.is_closed:
            return None
        return min((retry.at for retry in self._retries.values()), default=None)

    async def _may_run(self, at_end: bool) -> bool:
        """Return whether the next template command can run now.

        After a command has reloaded a service, later commands must wait until that
        service is healthy. They do not wait if ``at_end`` is true, which means that the
        tool is stopping. With ``-once``, this method itself waits for the service and
        then returns ``True``.
        """
        if at_end or not self.gate.is_closed:
            return True
        if self._once:
            await self.gate.wait_open()
        return self._once

    async def _run(
        self, command: Command, due: _ScheduledCommand
    ) -> CommandError | None:
        resumed = [change.plan for change in due.changes if change.is_resumed]
        try:
            if command.splay_s:
                await anyio.sleep(random.uniform(0, command.splay_s))
            if command not in self.errors and len(resumed) == len(due.changes):
                # Otherwise, a command that restarts the tool would run forever.
                for plan in resumed:
                    pending_marker.remove(plan)
            await self._execute(command, due)
        except CommandError as error:
            for change in due.changes if command not in self.errors else ():
                pending_marker.create(change.plan, logging.WARNING)
            self.errors[command] = str(error)
            self.failures += 1
            if due.rolls_back:
                self._retries.pop(command, None)
                return error
            before = self._retries.get(command)
            failures = 1 if before is None else before.failures + 1
            delay = retry_delay(failures)
            at = anyio.current_time() + delay
            self._retries[command] = _Retry(failures, at, due)
            if due.is_fatal or self._once:
                log.error("command %s", error)
            else:
                log.error("command %s; retrying in %gs", error, delay)
            return error
        self._retries.pop(command, None)
        self._forget_changes(command)
        self._rolled_back.pop(command, None)
        self.errors.pop(command, None)
        self.ran_at[command] = time.time()
        log.info("ran %s", command)
        self.gate.close(due.health)
        return None

    def _forget_changes(self, command: Command) -> None:
        for change in self._unapplied.pop(command, {}).values():
            pending_marker.remove(change.plan)

    async def _execute(self, command: Command, due: _ScheduledCommand) -> None:
        environment = self._environment_of(due.plan, list(self._unapplied[command]))
        async with AsyncExitStack() as reloads:
            for address in {change.plan.haproxy for change in due.changes} - {""}:
                await reloads.enter_async_context(self.haproxy(address).reload())
            await run_command(command, environment)

    async def _roll_back(self, command: Command, due: _ScheduledCommand) -> None:
        reason = self.errors.get(command, "")
        for change in due.changes:
            if not change.plan.rolls_back:
                continue
            path = change.target.path
            try:
                change.undo()
            except OutputError as error:
                log.error("command %s; rollback failed: %s", reason, error)
            else:
                # A retry would give the service the failed file again and again.
                until = "until the data changes or the tool is reloaded (SIGHUP)"
                log.error("command %s; rolled back %s %s", reason, path, until)
        if any(change.plan.rolls_back and not change.is_new for change in due.changes):
            try:
                await self._execute(command, due)
            except CommandError as error:
                log.error("command %s, also after the rollback", error)
            else:
                self.gate.close(due.health)

    async def check(
        self,
        plan: TemplatePlan,
        check: Command,
        new: Path,
        destination: Path,
        extra_files: Mapping[Path, Path],
    ) -> None:
        """Validate the replacement for ``destination``; raises ``CommandError``.

        ``extra_files`` locates the new content of each path of ``writeToFile``.
        """
        words = (word.replace(CHECK_FILE, str(new)) for word in check.argv)
        pairs = (f"{path}\t{temporary}" for path, temporary in extra_files.items())
        environment = self._environment_of(plan, [destination]) | {
            "CHECK_FILE": str(new),
            "CHECK_EXTRA_FILES": "\n".join(pairs),
        }
        await run_command(Command(tuple(words), check.timeout_s), environment)

    def _environment_of(
        self, plan: TemplatePlan, changed: list[Path]
    ) -> dict[str, str]:
        """Return environment variables for a template's reload or check command.

        They include ``CT_TEMPLATE`` (the template's name), ``CT_DESTINATION`` (its
        output file) and ``CT_CHANGED`` (the paths in ``changed``, one per line).
        """
        return self._environment | {
            "CT_TEMPLATE": plan.name,
            "CT_DESTINATION": str(plan.target.path) if plan.target else "",
            "CT_CHANGED": "\n".join(str(path) for path in changed),
        }


def server_environment(settings: Settings) -> dict[str, str]:
    """Return environment variables with the tool's Consul and Vault settings.

    They let a command or child process connect to the same servers as the tool.
    """
    return {**consul_environment(settings.options), **settings.vault.exported}


def consul_environment(consul: Options) -> dict[str, str]:
    """Return the connection options as ``CONSUL_*`` environment variables."""
    environment = {"CONSUL_HTTP_ADDR": consul.url}
    if consul.socket_path:
        environment["CONSUL_HTTP_ADDR"] = f"unix://{consul.socket_path}"
    more = (
        # A token from a login would expire while a child is using it.
        ("CONSUL_HTTP_TOKEN", "" if consul.token_source else consul.token),
        ("CONSUL_HTTP_AUTH", consul.auth),
        ("CONSUL_NAMESPACE", consul.namespace),
        ("CONSUL_CACERT", consul.ca_file),
        ("CONSUL_CAPATH", consul.ca_path),
        ("CONSUL_CLIENT_CERT", consul.client_cert),
        ("CONSUL_CLIENT_KEY", consul.client_key),
        ("CONSUL_TLS_SERVER_NAME", consul.server_name),
    )
    environment |= {name: value for name, value in more if value}
    if consul.tls:
        environment["CONSUL_HTTP_SSL"] = "true"
        environment["CONSUL_HTTP_SSL_VERIFY"] = str(consul.verify).lower()
    return environment
