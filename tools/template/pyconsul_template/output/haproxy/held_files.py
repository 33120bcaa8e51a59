"""Apply written maps, ACL files and certificates in a safe order.

One registration can add both a backend and the map entry that refers to it. A file
therefore waits for the pending renders of the other templates for its HAProxy. If one
of them needs a reload, the file joins that reload. Only a map that might name a new
backend is worth another template's ``wait``, which must not delay a deny list.

A map entry is *withheld* while it names a backend that a failed or unfinished
configuration might add. The file also omits it, because anyone can reload HAProxy.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import suppress
from pathlib import Path

import anyio
from msgspec import Struct
from msgspec.structs import replace

from pyconsul_support.platform.process_tree import is_descendant
from pyconsul_template.actions import pending_marker
from pyconsul_template.actions.commands import Change
from pyconsul_template.actions.haproxy import loaded_files, routing
from pyconsul_template.actions.haproxy.connection import pid_at
from pyconsul_template.actions.haproxy.diff import has_sections
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.verification import read_files
from pyconsul_template.actions.quiescence import Timers
from pyconsul_template.errors import OutputError
from pyconsul_template.output.files import restore
from pyconsul_template.output.haproxy.early_servers import NEW_WORKER_S
from pyconsul_template.output.haproxy.preferred_reloads import PreferredReloads
from pyconsul_template.output.haproxy.reloads import (
    PENDING,
    Scheduler,
    fall_back,
    has_reload,
    is_related,
    purpose_of,
    report_update,
)
from pyconsul_template.output.state import TemplateState
from pyconsul_template.settings.plans import NONE, Command, Settings, TemplatePlan

log = logging.getLogger("pyconsul_template")

HOLD_S = 5.0
"""Seconds that a file waits for other templates' data, in addition to their wait."""
_MISSING_BACKEND = "names a backend that HAProxy does not have"


class _Update(Struct):
    """A map, an ACL file or a certificate that has been written."""

    state: TemplateState
    change: Change
    old: bytes
    new: bytes
    renders: dict[int, float]
    """When each related template had last been rendered."""
    until: float
    """The end of the wait for those templates or, once applied, for a new worker."""
    values: routing.Values
    pid: str = ""
    """The worker that has received the update."""
    withheld: routing.Missing | None = None
    """The backends whose entries the file omits."""

    def rewrite(self) -> None:
        """Stop withholding the new content; raises ``OutputError``."""
        if self.withheld:
            pending_marker.create(self.change.plan)
            restore(self.change.target, self.new)
        self.withheld = None


class HeldFiles:
    """The files that wait for their runtime update, or have recently had it."""

    def __init__(
        self, settings: Settings, states: Sequence[TemplateState], scheduler: Scheduler
    ) -> None:
        self._settings, self._states, self._scheduler = settings, states, scheduler
        self._commands, self._groups = scheduler.commands, scheduler.groups
        self.is_data_file: dict[Path, bool] = {}
        """Whether a file is a map, an ACL file or a certificate, once that is known."""
        self._held: dict[Path, _Update] = {}
        self._applied: dict[Path, _Update] = {}
        self.preferred = PreferredReloads[_Update](scheduler)
        self._partial: dict[Path, tuple[str, bytes]] = {}
        """A worker's PID and its content of a map that waits for a reload."""
        self._replaced_commands: set[Command] = set()

    async def accept(
        self, state: TemplateState, change: Change, old: bytes, new: bytes
    ) -> bool:
        """Hold a file unless it is a configuration; raises ``ReloadRequiredError``."""
        plan, path = change.plan, change.target.path
        if not await self._classify(plan, path, old, new):
            return False
        related, values = self._related(state), routing.Values()
        if partial := self._partial.pop(path, None):
            old = partial[1] if await pid_at(plan.haproxy) == partial[0] else old
        loaded = self._held[path].old if path in self._held else old
        if not loaded_files.is_pem(loaded, new):
            values = await asyncio.to_thread(routing.map_values, loaded, new)
        if any(other.plan.wait for other in related.values()):
            is_dependent = loaded_files.might_name_new_backend
            files = [o.plan.target.path for o in related.values() if o.plan.target]
            if not await asyncio.to_thread(is_dependent, path, loaded, new, files):
                related = {i: each for i, each in related.items() if not each.plan.wait}
        waits = (other.plan.wait.max_s for other in related.values() if other.plan.wait)
        now = anyio.current_time()
        until = now + HOLD_S + max(waits, default=0.0)
        if earlier := self._held.get(path):
            old, until = earlier.old, earlier.until
            change = replace(change, undo=earlier.change.undo)
        renders = {index: other.rendered_at for index, other in related.items()}
        self._applied.pop(path, None)
        self._held[path] = _Update(state, change, old, new, renders, until, values)
        self._groups.touch(plan.group, now)
        return True

    def _related(self, state: TemplateState) -> dict[int, TemplateState]:
        return {
            index: other
            for index, other in enumerate(self._states)
            if other is not state and is_related(state.plan, other.plan)
        }

    async def _classify(
        self, plan: TemplatePlan, path: Path, old: bytes, new: bytes
    ) -> bool:
        if (known := self.is_data_file.get(path)) is not None:
            return known
        # A PEM file is never parsed as a configuration, whose errors quote the file.
        if has_sections(new) or not loaded_files.is_pem(old, new):
            worker = await self._commands.haproxy(plan.haproxy).worker()
            try:
                if not await loaded_files.find(worker, path, old, new):
                    return False
            except ReloadRequiredError:
                if has_sections(new):
                    return False
                raise
        self.is_data_file[path] = True
        return True

    def forget(self, path: Path) -> None:
        """Drop the update of a file that a later render has removed or created."""
        self._held.pop(path, None)
        self.preferred.forget(path)
        self._partial.pop(path, None)
        self._applied.pop(path, None)

    def before_write(self, state: TemplateState) -> None:
        """Rewrite a template's withheld maps, so that a render can replace them."""
        for update in self._held.values():
            if update.state is state:
                update.rewrite()

    def waiting(self) -> list[Change]:
        """Return the written files that wait for their runtime update."""
        return [each.change for each in self._held.values() if not each.withheld]

    def remove_marker(self, plan: TemplatePlan) -> None:
        """Remove a template's marker, unless one of its files still needs it."""
        changes = (
            *self.waiting(),
            *(c for c in self._scheduler.unapplied() if not c.is_optional),
        )
        if all(change.plan.source != plan.source for change in changes):
            pending_marker.remove(plan)

    async def release(
        self, timers: Timers, now: float, new_workers: Mapping[str, str]
    ) -> None:
        """Apply the files that are due, and repeat recent updates for new workers."""
        for path, update in list(self._applied.items()):
            if new_workers.get(update.change.plan.haproxy, update.pid) != update.pid:
                if path in self._held:  # The map's other entries are withheld.
                    await self._deliver(update, routing.Missing())
                else:
                    self._held[path], update.renders = self._applied.pop(path), {}
        # A map comes last, because it must not join another file's reload unchecked.
        for path in sorted(self._held, key=lambda p: bool(self._held[p].values.added)):
            update = self._held[path]
            joins_reload = self._joins_reload(update.change)
            if not (joins_reload or self._is_due(update, timers, now)):
                continue
            try:
                missing = await self._missing_backends(update)
                if missing.after_reload and self._might_arrive(update, missing, timers):
                    await self._withhold(update, missing)
                    continue
                update.rewrite()
            except OutputError as error:
                update.state.fail(str(error))
                continue
            await self._deliver(update, missing)
            del self._held[path]
            if path in self._applied:
                self.remove_marker(update.change.plan)

    async def _deliver(
        self, update: _Update, missing: routing.Missing, *, can_reload: bool = True
    ) -> None:
        """Apply a file at run time, or else schedule its command."""
        plan, path = update.change.plan, update.change.target.path
        self._applied.pop(path, None)
        has_command = await self._can_reload(plan)
        can_reload &= has_command
        try:
            if self._joins_reload(update.change):
                raise ReloadRequiredError("pending", PENDING)
            if await self.preferred.kept_pid(path):
                can_reload = False  # Frequent changes must not keep postponing it.
            content = update.new
            if has_command and (later := missing.now - missing.after_reload):
                content = None if can_reload else await _running_part(update, later)
            await self._apply(update, content, can_reload)
        except ReloadRequiredError as error:
            if error.reason == "certificate" and not can_reload:
                update.state.unrenewed[path] = await pid_at(plan.haproxy), str(error)
            reason = error.reason if can_reload else ""
            change = await self.preferred.track(update.change, reason, update)
            is_safe = loaded_files.is_pem(update.old, update.new)
            await fall_back(self._scheduler, update.state, error, is_safe=is_safe)
            self._scheduler.changed(change)
        else:
            self.preferred.forget(path)
            update.state.unrenewed.pop(path, None)
            self._applied[path] = update
            if content is not None and content != update.new:
                self._partial[path] = update.pid, content

    async def after_commands(self, *, at_end: bool) -> None:
        """Apply the files whose preferred reload has failed or has had no effect."""
        held = {path for path, update in self._held.items() if not update.withheld}
        for path, update in self.preferred.due(held, at_end=at_end):
            try:
                pid = await self.preferred.kept_pid(path)
            except ReloadRequiredError:
                pid = ""
                # The file might have stopped HAProxy, and then needs its rollback.
                if update.change.plan.command in self._commands.errors:
                    self._scheduler.changed(update.change)
            self.preferred.forget(path)
            if pid:
                await self._replace_reload(update, pid)

    async def _replace_reload(self, update: _Update, pid: str) -> None:
        plan, path = update.change.plan, update.change.target.path
        file = (await read_files([path])).get(path)
        if file is None or file.content != update.new:
            return
        missing = await self._missing_backends(update)
        self._commands.mark_applied(update.change)
        update.pid = pid  # The children have already been reloaded.
        await self._deliver(update, missing, can_reload=False)
        if self._applied.pop(path, None):  # A later process reads the file itself.
            self._commands.mark_applied(replace(update.change, is_optional=True))
            self.remove_marker(plan)
            text = "haproxy at %s was not reloaded, so %s was updated at run time"
            log.warning(text, plan.haproxy, path)
            update.state.runtime_updates += 1

    async def release_all(self, timers: Timers) -> None:
        """Schedule the commands, because a pending render might need a reload.

        The next start renders the withheld entries again.
        """
        for update in self._held.values():
            missing = await self._missing_backends(update)
            with suppress(OutputError):
                if missing.after_reload and self._might_arrive(update, missing, timers):
                    await self._withhold(update, missing)
                else:
                    update.rewrite()
            if not update.withheld:
                self._scheduler.changed(update.change)
        self._held = {}

    async def _missing_backends(self, update: _Update) -> routing.Missing:
        if update.pid or not update.values.added:
            return routing.Missing()
        change, related = update.change, self._related(update.state).values()
        files = [other.plan.target.path for other in related if other.plan.target]
        worker = await self._commands.haproxy(change.plan.haproxy).worker()
        path = change.target.path
        return await routing.find_missing(worker, path, update.values, files)

    def _might_arrive(
        self, update: _Update, missing: routing.Missing, timers: Timers
    ) -> bool:
        """Return whether a configuration file is older than the map's data."""
        for index, other in self._related(update.state).items():
            plan, at = other.plan, other.rendered_at
            if plan.target is None or plan.target.path not in missing.configurations:
                continue
            if (
                other.error
                or other.held
                or index in timers.missing()
                or (plan.rolls_back and plan.command in self._commands.errors)
                or self._commands.rollbacks.error(plan)
                or (timers.is_rendering(index) and update.renders.get(index) == at)
            ):
                update.renders[index] = at  # An incomplete render clears the error.
                return True
        return False

    async def _withhold(self, update: _Update, missing: routing.Missing) -> None:
        """Deliver a map's other entries, and keep ``update`` for the missing ones."""
        if update.withheld == missing:
            return
        plan, target, old = update.change.plan, update.change.target, update.old
        new = await asyncio.to_thread(routing.without_missing, old, update.new, missing)
        if update.withheld and new == old:
            update.withheld = missing
            return
        pending_marker.create(plan)
        restore(target, new)
        if new != old:
            partial = replace(update, new=new)
            await self._deliver(partial, missing)
            update.change = replace(update.change, undo=lambda: restore(target, new))
        update.old, update.withheld = new, missing
        self.remove_marker(plan)
        text = "%s %s; withholding those entries until the configuration is updated"
        log.warning(text, target.path, _MISSING_BACKEND)

    def _joins_reload(self, change: Change) -> bool:
        """Return whether a pending reload must deliver a file.

        A reload that is failing because of another map or certificate blocks nothing.
        """
        plan, scheduler = change.plan, self._scheduler
        if self._groups.is_pending(plan.group) or scheduler.is_child_pending(plan):
            return True
        return any(
            other.target.path == change.target.path
            or other.plan.command not in self._commands.errors
            or not self.is_data_file.get(other.target.path)
            for other in scheduler.unapplied()
            if is_related(plan, other.plan) and not other.is_applied
        )

    async def _can_reload(self, plan: TemplatePlan) -> bool:
        if not has_reload(self._scheduler, plan):
            return False
        if plan.command is not None:
            return purpose_of(plan) != "other"
        pid = await pid_at(plan.haproxy)
        return pid.isdecimal() and await asyncio.to_thread(is_descendant, int(pid))

    async def _has_own_command(self, state: TemplateState) -> bool:
        """Return whether the rendered configurations all have another command."""
        plans = [other.plan for other in self._related(state).values()]
        commands = {p.target.path: p.command for p in plans if p.target}
        files = await read_files(p for p in commands if not self.is_data_file.get(p))
        used = {commands[p] for p, file in files.items() if has_sections(file.content)}
        return bool(used) and state.plan.command not in used

    def _is_due(self, update: _Update, timers: Timers, now: float) -> bool:
        if self._settings.once:
            return timers.all_rendered()
        return self._groups.is_due(update.change.plan.group, timers, now) and (
            now >= update.until
            or not any(
                timers.is_rendering(index) and self._states[index].rendered_at == at
                for index, at in update.renders.items()
            )
        )

    async def _apply(
        self, update: _Update, content: bytes | None, can_reload: bool
    ) -> None:
        """Give HAProxy ``content``, which is ``None`` if it needs a new backend."""
        plan, path = update.change.plan, update.change.target.path
        kind = purpose_of(plan)
        self._require_equivalence(plan, path, kind)
        worker = await self._commands.haproxy(plan.haproxy).worker()
        if self._commands.reload_error(plan):  # The old worker might lack a backend.
            raise ReloadRequiredError("pending", "the last reload has not completed")
        if content is None:
            raise ReloadRequiredError("backend", f"{path} {_MISSING_BACKEND}")
        noun = await loaded_files.update(
            worker, path, update.old, content, can_reload=can_reload
        )
        is_repeated, update.pid = bool(update.pid), worker.pid
        update.until = anyio.current_time() + NEW_WORKER_S
        if is_repeated:
            return
        if kind == "other":
            # If that service is not HAProxy, only the update has delivered the file.
            is_own = await self._has_own_command(update.state)
            update.change = replace(update.change, is_applied=True, is_for_other=is_own)
            text = "the command might reload another service; see command_only_reloads"
            raise ReloadRequiredError("command", text)
        report_update(update.state, f"the {noun} {path}")
        if (command := plan.command) is None:
            return
        # With a command for HAProxy, the children are other programs.
        self._scheduler.queue_child_action(update.change)
        if command not in self._replaced_commands and kind == "unknown":
            self._replaced_commands.add(command)
            text = (
                "%s is applied at run time, so its command does not run: %s. If that "
                "does more than reload HAProxy, set command_only_reloads = false"
            )
            log.warning(text, path, command)

    def _require_equivalence(self, plan: TemplatePlan, path: Path, kind: str) -> None:
        """Raise ``ReloadRequiredError`` if a reload would do more than an update."""
        others = (u for p, u in self._held.items() if p != path and not u.withheld)
        if plan.group and any(u.change.plan.group == plan.group for u in others):
            text = f"several files of the notify group {plan.group} changed together"
            raise ReloadRequiredError("group", text)
        if kind == "more":
            text = "the command might do more than reload HAProxy"
            raise ReloadRequiredError("command", text)
        has_others = len(self._settings.children) > 1 and plan.child_action != NONE
        if plan.command is None and has_others:
            raise ReloadRequiredError("command", "other children must also be reloaded")

    def deadlines(self) -> list[float]:
        """Return when each held file stops waiting for other templates."""
        return [update.until for update in self._held.values()]

    def watched(self) -> Iterator[tuple[str, str]]:
        """Yield the socket and the worker's PID of each recent update."""
        now = anyio.current_time()
        self._applied = {p: u for p, u in self._applied.items() if u.until > now}
        for update in self._applied.values():
            yield update.change.plan.haproxy, update.pid


async def _running_part(update: _Update, later: Set[bytes]) -> bytes:
    """Return a map without the entries of the backends that a reload adds later."""
    missing = routing.Missing(after_reload=later)
    without = routing.without_missing
    return await asyncio.to_thread(without, update.old, update.new, missing)
