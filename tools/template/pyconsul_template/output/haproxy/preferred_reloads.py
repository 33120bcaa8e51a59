"""Track the reloads whose files can still be applied at run time.

A reload is only *preferred* for a certificate without its own host name, and for a map
whose backend it adds. If it does not happen, ``held_files.py`` applies the file, except
for the entries of that backend.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import anyio
from msgspec import Struct
from msgspec.structs import replace

from pyconsul_template.actions.commands import Change
from pyconsul_template.actions.haproxy.client import RELOAD_S
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.verification import process_of
from pyconsul_template.output.haproxy.reloads import Scheduler, purpose_of
from pyconsul_template.settings.plans import TemplatePlan


class _Reload[T](Struct):
    plan: TemplatePlan
    process: tuple[str, str]
    """The HAProxy process that the reload must replace."""
    until: float
    update: T
    """The update that replaces the reload if necessary."""


class PreferredReloads[T]:
    """The preferred reloads that have been scheduled, by their files."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler, self._commands = scheduler, scheduler.commands
        self._reloads: dict[Path, _Reload[T]] = {}

    def forget(self, path: Path) -> None:
        """Stop waiting for the reload of a file."""
        self._reloads.pop(path, None)

    async def track(self, change: Change, reason: str, update: T) -> Change:
        """Return the change to schedule; a preferred reload's failure is tolerated."""
        plan, path = change.plan, change.target.path
        process = await self._process_to_replace(plan, reason)
        self.forget(path)
        if process is None:
            return change
        until = anyio.current_time() + RELOAD_S
        self._reloads[path] = _Reload(plan, process, until, update)
        tolerant = replace(plan, rolls_back=False, command_error_fatal=False)
        return replace(change, plan=tolerant)

    async def _process_to_replace(
        self, plan: TemplatePlan, reason: str
    ) -> tuple[str, str] | None:
        """Return HAProxy's process if a file causes or joins a preferred reload."""
        if reason in ("backend", "certificate"):
            with suppress(ReloadRequiredError):
                return await self._process(plan)
        elif reason == "pending" and purpose_of(plan) != "more":
            for other in reversed(self._reloads.values()):
                if other.plan.haproxy == plan.haproxy:
                    return other.process
        return None

    async def _process(self, plan: TemplatePlan) -> tuple[str, str]:
        worker = await self._commands.haproxy(plan.haproxy).worker()
        return (await process_of(worker)).identity

    async def kept_pid(self, path: Path) -> str:
        """Wait for a file's reload, and return the PID if HAProxy has kept it."""
        reload = self._reloads.get(path)
        is_kept = reload and await self._process(reload.plan) == reload.process
        return reload.process[0] if reload and is_kept else ""

    def due(self, held: set[Path], *, at_end: bool) -> Iterator[tuple[Path, T]]:
        """Yield the files whose reload has failed or has had its time."""
        commands, scheduler = self._commands, self._scheduler
        for path, reload in self._reloads.items():
            commands.haproxy(reload.plan.haproxy).expect_no_reload(path)
        now = anyio.current_time()
        for path, reload in list(self._reloads.items()):
            plan = reload.plan
            has_failed = plan.command in commands.errors
            if (
                path in held
                or scheduler.groups.is_pending(plan.group)
                or scheduler.is_child_pending(plan)
                or (commands.is_pending(plan.command) and not has_failed)
            ):
                reload.until = now + RELOAD_S
            elif has_failed or at_end or now >= reload.until:
                yield path, reload.update

    def deadlines(self) -> list[float]:
        """Return when each file stops waiting for its reload."""
        return [reload.until for reload in self._reloads.values()]
