"""Route the changes of the templates that name an HAProxy socket.

A worker that starts during an update can have read the previous file. The worker's PID
is therefore polled for some time, and a new worker gets the update again.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import anyio
from msgspec.structs import replace

from pyconsul_support.runtime.daemon import cancel
from pyconsul_template.actions.commands import Change
from pyconsul_template.actions.haproxy.client import MISSED
from pyconsul_template.actions.haproxy.connection import pid_at
from pyconsul_template.actions.haproxy.diff import has_sections
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.loaded_files import NOT_LOADED, is_pem
from pyconsul_template.actions.quiescence import Timers
from pyconsul_template.output.files import read_current
from pyconsul_template.output.haproxy.early_servers import EarlyServers
from pyconsul_template.output.haproxy.held_files import HeldFiles
from pyconsul_template.output.haproxy.reloads import (
    PENDING,
    Scheduler,
    fall_back,
    has_reload,
    is_related,
    report_update,
)
from pyconsul_template.output.state import TemplateState
from pyconsul_template.output.writer import OutputFile, Writer
from pyconsul_template.settings.plans import (
    NONE,
    Settings,
    Target,
    TemplatePlan,
    fixed_directory,
)

log = logging.getLogger("pyconsul_template")

POLL_S = 0.25
"""Seconds between polls for a new worker."""


class HaproxyUpdates:
    """Applies changes at run time, and schedules a reload for all others."""

    def __init__(
        self,
        settings: Settings,
        states: Sequence[TemplateState],
        scheduler: Scheduler,
        writer: Writer,
        wake: Callable[[], None],
    ) -> None:
        self._scheduler, self._writer, self._wake = scheduler, writer, wake
        self._commands = scheduler.commands
        self._states = [state for state in states if state.plan.haproxy]
        self._files = HeldFiles(settings, states, scheduler)
        self._early = {
            state.plan.destination: EarlyServers(state, writer, wake)
            for state in states
            if state.plan.servers_before_check and state.plan.target
        }
        self._new_workers: dict[str, str] = {}
        """The PIDs that the poll has found since the last pass, by socket."""
        self._poller: asyncio.Task[None] | None = None

    def inherit(self, last: HaproxyUpdates) -> None:
        """Keep track of the proxies that were ahead before a reload of the tool."""
        self._files.is_data_file = last._files.is_data_file
        states = {(s.plan.haproxy, s.plan.destination): s for s in last._states}
        for state in self._states:
            if earlier := states.get((state.plan.haproxy, state.plan.destination)):
                state.unrenewed = earlier.unrenewed
        for destination, early in self._early.items():
            old = last._early.get(destination)
            if old is not None and old.state.plan.haproxy == early.state.plan.haproxy:
                early.inherit(old)

    def resume(self, plan: TemplatePlan) -> bool:
        """Return whether a pending marker's command waits until ``check`` passes.

        HAProxy might be ahead, so a reload of the existing file could undo changes.
        """
        if early := self._early.get(plan.destination):
            early.resume_marker()
        return early is not None

    def before_write(self, state: TemplateState) -> None:
        """Prepare a template's files for a new render; raises ``OutputError``."""
        self._files.before_write(state)

    async def write(self, state: TemplateState, file: OutputFile) -> list[Change]:
        """Deliver the output of a template that has ``servers_before_check``.

        Unless only servers have changed, the file is checked and written first.
        """
        plan, scheduler = state.plan, self._scheduler
        early, error = self._early[plan.destination], None
        early.load_journal()
        # A reload for another file can keep failing, so it must not stop the updates.
        is_pending = scheduler.is_child_pending(plan) or any(
            change.target.path == file.target.path for change in scheduler.unapplied()
        )
        is_changed = file.is_changed or early.is_ahead or early.is_resumed
        if is_changed and file.current is not None and not (is_pending or file.writes):
            try:
                haproxy = self._commands.haproxy(plan.haproxy)
                count = await early.apply(haproxy, file.current, file.content)
            except ReloadRequiredError as caught:
                error = caught
            else:
                if count is not None:
                    report_update(state, f"with {count} commands")
                return []
        await early.cancel_check()
        file = replace(file, current=read_current(file.target))
        changes = await self._writer.write(state, [file], ())
        if read_current(file.target) != file.content:
            return changes  # The check has failed.
        if error is None and (early.is_ahead or (changes and early.needs_reload)):
            error = ReloadRequiredError("state", "HAProxy was ahead of its file")
        if error is not None:
            await fall_back(scheduler, state, error)
            changes = [replace(change, contents=None) for change in changes]
            changes = changes or [_reload_of(early)]
        if changes:
            early.forget()
        return changes

    async def accept(self, state: TemplateState, changes: list[Change]) -> None:
        """Apply or hold written files, and remove them from ``changes``.

        The command must run for the changes that remain.
        """
        while changes and await self._accept(state, changes[0]):
            del changes[0]
        for change in changes:
            self._files.forget(change.target.path)
        if not changes:
            self._files.remove_marker(state.plan)

    async def _accept(self, state: TemplateState, change: Change) -> bool:
        if change.contents is None:
            return False
        plan, path, (old, new) = change.plan, change.target.path, change.contents
        try:
            is_known = self._files.is_data_file.get(path) or is_pem(old, new)
            if self._scheduler.is_child_pending(plan) and not is_known:
                raise ReloadRequiredError("pending", PENDING)
            if await self._files.accept(state, change, old, new):
                return True
            is_postponed = self._scheduler.groups.is_pending(plan.group)
            if is_postponed or any(
                other.plan.command == plan.command and not other.is_applied
                for other in self._commands.unapplied()
            ):
                raise ReloadRequiredError("pending", PENDING)
            can_reload = has_reload(self._scheduler, plan)
            haproxy = self._commands.haproxy(plan.haproxy)
            count = await haproxy.apply(path, old, new, can_reload=can_reload)
        except ReloadRequiredError as error:
            if error.reason == "configuration" and not has_sections(new):
                error = ReloadRequiredError("configuration", NOT_LOADED)
            await fall_back(self._scheduler, state, error)
            return False
        if count:
            self._files.is_data_file[path] = False
        report_update(state, f"with {count} commands")
        return True

    async def release(self, timers: Timers, now: float) -> None:
        """Update new workers and the files that are due, and start the checks."""
        new_workers, self._new_workers = self._new_workers, {}
        for state in self._states:
            if pid := new_workers.get(state.plan.haproxy):
                items = state.unrenewed.items()
                state.unrenewed = {path: why for path, why in items if why[0] == pid}
        for early in self._early.values():
            if (address := early.state.plan.haproxy) in new_workers:
                try:
                    await early.catch_up(self._commands.haproxy(address))
                except ReloadRequiredError:
                    log.error("%s: %s", early.target.path, early.state.error)
            await self._settle(early)
        await self._repeat_missed_reloads()
        await self._files.release(timers, now, new_workers)
        for early in self._early.values():
            early.start_check()
        if (self._poller is None or self._poller.done()) and any(self._watched()):
            self._poller = asyncio.create_task(self._poll())

    async def _repeat_missed_reloads(self) -> None:
        """Reload again for the files that HAProxy's new process might not have read."""
        for address in {state.plan.haproxy for state in self._states}:
            haproxy = self._commands.haproxy(address)
            haproxy.on_missed_reload = self._wake
            for path, state in itertools.product(haproxy.pop_unread(), self._states):
                plan = replace(state.plan, rolls_back=False)
                if not (plan.haproxy == address and _writes(plan, path)):
                    continue
                if plan.command is not None:  # The children are other programs.
                    plan = replace(plan, child_action=NONE)
                error = ReloadRequiredError("state", MISSED)
                await fall_back(self._scheduler, state, error, is_safe=True)
                self._scheduler.changed(Change(plan, Target(path=path), lambda: None))

    async def _settle(self, early: EarlyServers) -> None:
        """Reload HAProxy or remove the marker, once the file is up to date."""
        state = early.state
        if early.settle():
            text = "HAProxy's servers were uncertain after an interrupted update"
            await fall_back(self._scheduler, state, ReloadRequiredError("state", text))
            early.forget()
            self._scheduler.changed(_reload_of(early))

    async def before_reload(self) -> None:
        """Write the newest servers, so that a reload for another file keeps them."""
        for early in self._early.values():
            plan = early.state.plan
            if early.is_ahead and (
                self._scheduler.is_child_pending(plan)
                or any(is_related(plan, due) for due in self._commands.due_now())
            ):
                await early.finish_check()

    async def after_commands(self, *, at_end: bool) -> None:
        """Apply the files for which HAProxy has not been reloaded."""
        await self._files.after_commands(at_end=at_end)

    async def finish(self, timers: Timers) -> None:
        """Complete the checks and updates before the tool stops or reloads."""
        for early in self._early.values():
            await early.finish_check()
            await self._settle(early)
        await self._files.release_all(timers)

    async def aclose(self) -> None:
        """Stop the background tasks."""
        await cancel(self._poller)
        for early in self._early.values():
            await early.cancel_check()

    def waiting(self) -> list[Change]:
        """Return the written files that wait for their runtime update."""
        return self._files.waiting()

    @property
    def is_busy(self) -> bool:
        """Whether a file is waiting for its update or its check."""
        is_checking = any(early.is_checking for early in self._early.values())
        return is_checking or bool(self._files.deadlines())

    def next_timer(self) -> float | None:
        """Return when a file stops waiting, or a failed check is repeated."""
        now = anyio.current_time()
        times = [at for at in self._files.deadlines() if at > now]
        times += self._files.preferred.deadlines()
        times += [
            early.retry_at
            for early in self._early.values()
            if early.is_ahead and not early.is_checking
        ]
        return min(times, default=None)

    def _watched(self) -> Iterator[tuple[str, str]]:
        """Yield the socket and the worker's PID of each recent update."""
        yield from self._files.watched()
        for state in self._states:
            yield from ((state.plan.haproxy, p) for p, _ in state.unrenewed.values())
        for early in self._early.values():
            if early.is_watched:
                yield early.state.plan.haproxy, early.pid

    async def _poll(self) -> None:
        while addresses := {address for address, _ in self._watched()}:
            await asyncio.sleep(POLL_S)
            pids = {address: await pid_at(address) for address in addresses}
            for address, pid in self._watched():
                if (found := pids.get(address)) and found != pid:
                    self._new_workers[address] = found
                    self._wake()


def _writes(plan: TemplatePlan, path: Path) -> bool:
    if pattern := plan.source.pattern:
        return path.is_relative_to(fixed_directory(pattern))
    return plan.target is not None and plan.target.path == path


def _reload_of(early: EarlyServers) -> Change:
    """Return a change that runs the command for a file that is already written."""
    plan = replace(early.state.plan, rolls_back=False)
    return Change(plan, early.target, lambda: None, is_resumed=True)
