"""What becomes of rendered texts: files, sets of them, variables, and commands.

A text goes to the ``Holder`` of its kind, or into its file at once. What changed
runs its command at once too, or when its group has come to rest.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypeVar

import anyio
from msgspec.structs import replace

from pyconsul_template.actions.commands import Change, Commands
from pyconsul_template.actions.groups import Groups, Timers
from pyconsul_template.actions.haproxy_socket import HaproxyError
from pyconsul_template.actions.quiescence import WINDOW_S, Quiescence, limit_s
from pyconsul_template.data.result import Made, Output, Rendered, Written
from pyconsul_template.data.source import Entry
from pyconsul_template.errors import OutputError, RefusedError, RunError
from pyconsul_template.output.atomic_dirs import Swaps
from pyconsul_template.output.files import restore
from pyconsul_template.output.for_each import Ledger, write_all
from pyconsul_template.output.variables import Variables
from pyconsul_template.output.writer import TemplateState, Writer
from pyconsul_template.settings.plans import (
    NONE,
    Settings,
    Target,
    TemplatePlan,
    strongest,
)

log = logging.getLogger("pyconsul_template")
T = TypeVar("T", contravariant=True)


class Holder(Protocol[T]):
    """Keeps what belongs together until it has come to rest."""

    def take(self, one: T, now: float, /) -> bool:
        """Keep the newest; ``False`` for what is not of its kind."""
        ...

    async def release(self, timers: Timers, now: float) -> Sequence[Change]:
        """Use what has come to rest; return the changes whose commands are due."""
        ...

    def next_timer(self, timers: Timers) -> float | None:
        """Return when ``release`` may next have something to do."""
        ...


class Delivery:
    """The files, sets and variables of a run, and the commands after them."""

    def __init__(
        self,
        settings: Settings,
        states: Sequence[TemplateState],
        print_dry: Callable[[str], None],
    ) -> None:
        """``states`` are the templates', in their order."""
        self._settings = settings
        self._states = states
        self._print_dry = print_dry
        self.commands = Commands(settings.consul, once=settings.once)
        self.writer = Writer(settings, self.commands, print_dry)
        self.variables = Variables(settings, states)
        self._groups = Groups(settings.groups, once=settings.once)
        swaps = Swaps(settings, states, self.commands)
        self._texts: tuple[Holder[Output], ...] = (self.variables, swaps)
        self._holders: tuple[Holder[Any], ...] = (*self._texts, self._groups)
        self._ledgers: dict[int, Ledger] = {}
        self.child_action = NONE
        """What changes that they were not told of yet do to the children."""
        waits = [plan.wait.max_s for plan in settings.templates if plan.wait]
        members = range(len(settings.templates))
        self._news = Quiescence(members, WINDOW_S, limit_s(WINDOW_S, waits))
        self._is_told = False
        """Whether they know of what was there at their start."""

    async def take(
        self,
        index: int,
        made: Rendered | Made,
        causes: Iterable[Entry],
        *,
        is_first: bool,
    ) -> None:
        """Write or keep what a template made; raises ``RunError``."""
        if self._settings.explain:
            return
        plan = self._settings.templates[index]
        for written in made.written:
            self._states[index].wrote()
            await self._changed(index, _beside(plan, written))
        try:
            changes = await self._take(index, plan, made, causes, is_first)
        except OutputError as error:
            self._states[index].error = str(error)
            once = self._settings.once
            ends = once or plan.error_fatal
            if isinstance(error, RefusedError):
                ends = error.ends(plan.shape.on_empty, once=once)
            if ends:
                raise RunError(str(error)) from error
            log.error("%s", error)
            return
        for change in changes:
            await self._changed(index, change)

    async def _changed(self, index: int, change: Change) -> None:
        if await self._told_haproxy(index, change):
            return
        self._tell_children(change)
        if not self._groups.take(change, anyio.current_time()):
            self.commands.add(change)

    def _tell_children(self, change: Change) -> None:
        if change.plan.child_action != NONE:
            self.child_action = strongest({self.child_action, change.plan.child_action})
            self._news.changed(anyio.current_time())

    async def _take(
        self,
        index: int,
        plan: TemplatePlan,
        made: Rendered | Made,
        causes: Iterable[Entry],
        is_first: bool,
    ) -> list[Change]:
        """Return what changed on disk."""
        state, is_dry = self._states[index], self._settings.dry
        if plan.variable and is_dry:
            # Its value is nobody's business but the child's.
            size = len(made.content) if isinstance(made, Rendered) else 0
            self._print_dry(f"> ${plan.variable}\n({size} bytes)")
            return []
        if not is_dry:
            output, now = Output(index, plan, made), anyio.current_time()
            if any(holder.take(output, now) for holder in self._texts):
                return []

        async def write(plan: TemplatePlan, content: bytes) -> Change | None:
            change = await self.writer.write(
                plan, state, content, causes, is_first=is_first
            )
            if change is not None:
                state.wrote()
            return change

        if isinstance(made, Rendered):
            change = await write(plan, made.content)
            return [] if change is None else [change]

        def show(path: Path) -> None:
            self._print_dry(f"- {path}")

        if index not in self._ledgers:
            self._ledgers[index] = Ledger(plan.source)
        ledger = self._ledgers[index]
        changes = await write_all(plan, made, ledger, write, show if is_dry else None)
        for path in state.texts.keys() - (made.names or state.texts.keys()):
            del state.texts[path]
        return changes

    async def _told_haproxy(self, index: int, change: Change) -> bool:
        """Set HAProxy's servers at run time; ``False`` when it has to reload."""
        plan = change.plan
        if change.update is None:
            return False
        if self._groups.holds(plan.group) or self.commands.is_owed(plan.command):
            return False  # It does not run the old file yet.
        try:
            count = await self.commands.haproxy(plan.haproxy).apply(change.update)
        except HaproxyError as error:
            log.warning("haproxy at %s; it is reloaded", error)
            return False
        self._states[index].runtime_updates += 1
        log.info("haproxy at %s: set by %d commands, no reload", plan.haproxy, count)
        return True

    async def release(self, timers: Timers) -> None:
        """Use what has come to rest, and run the commands that are due."""
        for holder in self._holders:
            for change in await holder.release(timers, anyio.current_time()):
                self._tell_children(change)
                self.commands.add(change)
        await self.commands.run()

    def next_timer(self, timers: Timers) -> float | None:
        """Return when ``release`` may next have something to do."""
        times = [holder.next_timer(timers) for holder in self._holders]
        times.append(self.commands.next_retry())
        if self._is_told:
            times.append(self._news.at(timers))
        return min((at for at in times if at is not None), default=None)

    def action(self, timers: Timers) -> str | None:
        """Return what changed files do to the children, once.

        ``None`` while a variable is held back, or others may change with them.
        """
        is_shown = self._settings.dry or self._settings.explain
        if not (is_shown or self.variables.are_given):
            return None
        at = self._news.at(timers)
        if self._is_told and at is not None and at > anyio.current_time():
            return None
        self._is_told = True
        self._news.done()
        action, self.child_action = self.child_action, NONE
        return action

    async def run_held(self) -> None:
        """Run the commands of files that are written already: the run ends."""
        for change in self._groups.release_all():
            self.commands.add(change)
        await self.commands.run(at_end=True)


def _beside(plan: TemplatePlan, written: Written) -> Change:
    """Return the change of a file that a template wrote beside its own."""
    target = Target(path=written.path)
    # What was appended cannot be told from what others have appended since.
    plan = replace(plan, rolls_back=plan.rolls_back and not written.is_appended)
    undo = partial(restore, target, written.old)
    return Change(plan, target, undo, written.old is None)
