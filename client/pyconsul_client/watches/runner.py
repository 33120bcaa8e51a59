"""Any number of watches, which may be configured anew.

A watch that is defined alike before and after goes on as if nothing had happened:
its handler is not called again for what it has seen.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

import anyio

from .watcher import Watcher

if TYPE_CHECKING:
    from anyio.abc import TaskGroup

    from .plans import WatchPlan


class _Running:
    def __init__(self, plan: WatchPlan, watcher: Watcher) -> None:
        self.plan = plan
        self.watcher = watcher
        self.scope = anyio.CancelScope()


class Watches:
    """Runs plans in a task group; ``configure`` may be called again."""

    def __init__(
        self,
        group: TaskGroup,
        make: Callable[[WatchPlan], Watcher],
        watch: Callable[[WatchPlan, Watcher], Awaitable[None]],
        over: Callable[[], None] = lambda: None,
    ) -> None:
        """Begin with none; ``watch`` lets a watcher that ``make`` made do its work.

        What it raises ends the group. ``over`` is called when the last has ended.
        """
        self._group = group
        self._make = make
        self._watch = watch
        self._over = over
        self._running: list[_Running] = []

    def configure(self, plans: Sequence[WatchPlan]) -> None:
        """Begin new watches and end those that are gone; equal ones go on."""
        left = [*self._running]
        kept: list[_Running | WatchPlan] = []
        for plan in plans:
            same = next((one for one in left if one.plan == plan), None)
            if same is not None:
                left.remove(same)
            kept.append(same or plan)
        for one in left:
            # Before others begin: they may take over what it has seen.
            one.watcher.release()
            one.scope.cancel()
        self._running = []
        for one in kept:
            if not isinstance(one, _Running):
                one = _Running(one, self._make(one))
                self._group.start_soon(self._run, one)
            self._running.append(one)

    async def stop(self, number: int) -> None:
        """Pass a signal to all handlers and give them time to end."""
        async with anyio.create_task_group() as group:
            for one in self._running:
                group.start_soon(one.watcher.stop, number)

    async def _run(self, one: _Running) -> None:
        with one.scope:
            try:
                await self._watch(one.plan, one.watcher)
            finally:
                with anyio.CancelScope(shield=True):
                    await one.watcher.aclose()
        if one in self._running:
            self._running.remove(one)
        if not self._running:
            self._over()
