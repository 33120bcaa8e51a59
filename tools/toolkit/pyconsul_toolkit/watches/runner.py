"""Run a set of watches that can be reconfigured while running.

A watch whose definition is unchanged keeps running after a reconfiguration, so its
handler is not invoked again for data that the handler has already seen. A watch that
only gets a new token also keeps its position and its running handler.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

import anyio
from msgspec.structs import replace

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
    """Runs watch plans in a task group; call ``configure`` to set or replace them."""

    def __init__(
        self,
        group: TaskGroup,
        make: Callable[[WatchPlan], Watcher],
        watch: Callable[[WatchPlan, Watcher], Awaitable[None]],
        over: Callable[[], None] = lambda: None,
    ) -> None:
        """Create an empty set of watches that will run in the task group ``group``.

        The other arguments are callbacks. ``make`` builds the ``Watcher`` for a watch
        definition. ``watch`` runs that ``Watcher``, and any exception that it raises
        cancels the task group. ``over`` is called when no watch is running any more.
        """
        self._group = group
        self._make = make
        self._watch = watch
        self._on_finished = over
        self._running: list[_Running] = []

    def configure(self, plans: Sequence[WatchPlan]) -> None:
        """Start new watches, stop removed watches and keep unchanged ones running."""
        left = [*self._running]
        kept = [_take(left, plan, _definition) for plan in plans]
        kept = [
            watch or _take(left, plan, _without_token)
            for plan, watch in zip(plans, kept, strict=True)
        ]
        for watch in left:
            # Release first, so that a new watch can take over the stored event IDs.
            watch.watcher.release()
            watch.scope.cancel()
        self._running = []
        for plan, watch in zip(plans, kept, strict=True):
            if watch is None:
                watch = _Running(plan, self._make(plan))
                if replaced := _take(left, plan, _request):
                    watch.watcher.resume(replaced.watcher)
                self._group.start_soon(self._run, watch)
            elif watch.plan != plan:
                watch.plan = plan
                watch.watcher.reconnect()
            self._running.append(watch)

    def running(self) -> list[tuple[WatchPlan, Watcher]]:
        """Return the running watches, in the order of their plans."""
        return [(watch.plan, watch.watcher) for watch in self._running]

    async def stop(self, number: int) -> None:
        """Send signal ``number`` to all running handlers; wait briefly for exits."""
        async with anyio.create_task_group() as group:
            for watch in self._running:
                group.start_soon(watch.watcher.stop, number)

    async def _run(self, watch: _Running) -> None:
        with watch.scope:
            try:
                await self._watch(watch.plan, watch.watcher)
                while watch.watcher.must_reconnect:
                    watch.watcher.must_reconnect = False
                    await self._watch(watch.plan, watch.watcher)
            finally:
                with anyio.CancelScope(shield=True):
                    await watch.watcher.aclose()
        if watch in self._running:
            self._running.remove(watch)
        if not self._running:
            self._on_finished()


def _take(
    watches: list[_Running], plan: WatchPlan, key: Callable[[WatchPlan], object]
) -> _Running | None:
    """Remove and return the first watch whose plan has the same ``key`` as ``plan``."""
    wanted = key(plan)
    for at, watch in enumerate(watches):
        if watch.plan.path == plan.path and key(watch.plan) == wanted:
            return watches.pop(at)
    return None


def _definition(plan: WatchPlan) -> object:
    return plan


def _without_token(plan: WatchPlan) -> object:
    return replace(plan, token="")


def _request(plan: WatchPlan) -> object:
    return plan.path, plan.params
