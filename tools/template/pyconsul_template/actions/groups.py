"""Notify groups, which delay the commands of several templates to run them together.

The templates of a group can have different ``wait`` periods, so one data change can
update their files at different times. The group first waits for the pending renders of
its templates. It runs their commands once no file has been written for a short quiet
period. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from msgspec import Struct, field
from msgspec.structs import replace

from pyconsul_template.actions.commands import Change
from pyconsul_template.actions.quiescence import Quiescence, Timers
from pyconsul_template.settings.plans import NONE, GroupPlan


class _Deferred(Struct):
    """The file changes of one notify group whose commands have not run yet."""

    quiet: Quiescence
    changes: dict[Path, Change] = field(default_factory=dict[Path, Change])


class Groups:
    """Delays the commands of templates that belong to a notify group.

    A notify group is a set of templates whose commands run together after all their
    files are written. Times are monotonic seconds.
    """

    def __init__(self, plans: Sequence[GroupPlan], *, once: bool) -> None:
        """Set up the notify groups: sets of templates whose commands run together.

        A group normally waits until none of its files has been written for a short
        time. If ``once`` is true, the commands run without that delay.
        """
        self._plans = {plan.name: plan for plan in plans}
        self._once = once
        self._held: dict[str, _Deferred] = {}

    def accept(self, change: Change, now: float) -> bool:
        """Postpone the command for a changed file if its template is in a group.

        Templates in the same notify group run their commands together, after all their
        files are written. Returns ``True`` if the command was postponed, or ``False``
        if the template is in no group.
        """
        name = change.plan.group
        if not name:
            return False
        self.touch(name, now)
        held = self._held[name]
        path = change.target.path
        before = held.changes.get(path)
        if before is not None:
            # A rollback restores the content that the command last saw.
            change = replace(change, undo=before.undo, is_new=before.is_new)
        # The children were already notified of this file; do not notify them again.
        plan = replace(change.plan, child_action=NONE)
        held.changes[path] = replace(change, plan=plan)
        return True

    def touch(self, name: str, now: float) -> None:
        """Restart the quiet period of a group, if ``name`` is not empty."""
        if group := self._plans.get(name):
            if name not in self._held:
                self._held[name] = _Deferred(Quiescence(group.members, group.window_s))
            self._held[name].quiet.changed(now)

    def is_due(self, name: str, timers: Timers, now: float) -> bool:
        """Return whether the group ``name``, if there is one, has stopped waiting."""
        at = self._release_at(name, timers) if name in self._held else now
        return at is not None and at <= now

    def is_pending(self, name: str) -> bool:
        """Return whether the notify group ``name`` has commands waiting to run."""
        return name in self._held and bool(self._held[name].changes)

    def unapplied(self) -> list[Change]:
        """Return the file changes whose commands are postponed."""
        return [c for group in self._held.values() for c in group.changes.values()]

    async def release(self, timers: Timers, now: float) -> list[Change]:
        """Remove and return the file changes whose postponed commands must run now.

        Commands are postponed per notify group, which is a set of templates whose
        commands run together. ``timers`` reports which templates still have a render
        pending. The caller must run the commands of the returned changes.
        """
        changes: list[Change] = []
        for name in list(self._held):
            if self.is_due(name, timers, now):
                changes += self._held.pop(name).changes.values()
        return changes

    def release_now(self, name: str) -> list[Change]:
        """Return the delayed file changes of one group, without waiting."""
        return [*self._held.pop(name).changes.values()] if name in self._held else []

    def release_all(self) -> list[Change]:
        """Return all delayed file changes, so their commands can run at shutdown."""
        changes, self._held = self.unapplied(), {}
        return changes

    def next_timer(self, timers: Timers) -> float | None:
        """Return the earliest time at which postponed template commands can run.

        ``timers`` reports which templates still have a render pending. Returns ``None``
        if no command is postponed, or if the time is not known yet.
        """
        times = (self._release_at(name, timers) for name in self._held)
        return min((at for at in times if at is not None), default=None)

    def _release_at(self, name: str, timers: Timers) -> float | None:
        plan, held = self._plans[name], self._held[name]
        if plan.all_first and not all(map(timers.has_output, plan.members)):
            return None
        return 0.0 if self._once else held.quiet.due_at(timers)
