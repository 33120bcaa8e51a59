"""Notify groups: run the commands of several templates once all are written.

When templates of a group change together, each after its own quiescence period, their
commands run once. The group waits for members whose timer is running, and then for a
short window without another write. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from msgspec import Struct, field
from msgspec.structs import replace

from pyconsul_template.actions.commands import Change
from pyconsul_template.settings.plans import NONE, GroupPlan


class Timers(Protocol):
    """The engine's render schedule, as notify groups need it."""

    def is_rendered(self, index: int) -> bool:
        """Return whether a template has been rendered completely at least once."""
        ...

    def due_at(self, index: int) -> float | None:
        """Return when a template's next render is due, or ``None`` if none is."""
        ...

    def all_rendered(self) -> bool:
        """Return whether every template has been rendered completely at least once."""
        ...


class _Deferred(Struct):
    """The file changes whose commands a notify group has deferred, by path.

    It also holds the times of the first and the last change.
    """

    first_at: float
    last_at: float
    changes: dict[Path, Change] = field(default_factory=dict[Path, Change])


class Groups:
    """Defers the commands of all notify groups. Times are monotonic seconds."""

    def __init__(self, plans: Sequence[GroupPlan], *, once: bool) -> None:
        """Set up the notify groups; with ``once``, commands skip the quiet period."""
        self._plans = {plan.name: plan for plan in plans}
        self._once = once
        self._held: dict[str, _Deferred] = {}

    def accept(self, change: Change, now: float) -> bool:
        """Defer a change for its group; return ``False`` if it belongs to no group."""
        name = change.plan.group
        if not name:
            return False
        held = self._held.setdefault(name, _Deferred(now, now))
        held.last_at = now
        path = change.target.path
        before = held.changes.get(path)
        if before is not None:
            # A rollback restores the content that the command last saw.
            change = replace(change, undo=before.undo, is_new=before.is_new)
        # The children were already notified of this file; do not notify them again.
        plan = replace(change.plan, child_action=NONE)
        held.changes[path] = replace(change, plan=plan)
        return True

    def is_pending(self, name: str) -> bool:
        """Return whether a group has deferred commands."""
        return name in self._held

    async def release(self, timers: Timers, now: float) -> list[Change]:
        """Remove and return the deferred file changes whose commands are due."""
        found: list[Change] = []
        for name in list(self._held):
            at = self._release_at(name, timers)
            if at is not None and at <= now:
                found += self._held.pop(name).changes.values()
        return found

    def release_all(self) -> list[Change]:
        """Remove and return all deferred changes, for shutdown."""
        held, self._held = self._held, {}
        return [change for one in held.values() for change in one.changes.values()]

    def next_timer(self, timers: Timers) -> float | None:
        """Return the earliest time at which ``release`` might return changes."""
        times = (self._release_at(name, timers) for name in self._held)
        return min((at for at in times if at is not None), default=None)

    def _release_at(self, name: str, timers: Timers) -> float | None:
        plan, held = self._plans[name], self._held[name]
        if plan.all_first and not all(map(timers.is_rendered, plan.members)):
            return None
        if self._once:
            return 0.0
        due = (timers.due_at(index) for index in plan.members)
        last = max((at for at in due if at is not None), default=0.0)
        return min(
            max(last, held.last_at) + plan.window_s, held.first_at + plan.limit_s
        )
