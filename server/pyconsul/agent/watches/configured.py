"""The set of watches in the agent configuration, which a reload can change."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Awaitable, Callable, Sequence
from importlib import import_module
from typing import TYPE_CHECKING

import anyio
import msgspec

from pyconsul.http.app import HttpApp
from pyconsul_toolkit.watches.change_filter import Position
from pyconsul_toolkit.watches.plans import WatchPlan

if TYPE_CHECKING:
    from pyconsul_toolkit.watches.runner import Watches


class WatchState(msgspec.Struct, frozen=True):
    """A watch's position, with hashes that identify the watch in another process."""

    request: str
    handler: str
    position: Position


class ConfiguredWatches:
    """Runs the configured watches; call ``configure`` after each reload."""

    def __init__(
        self, app: HttpApp, token_for: Callable[[WatchPlan], Awaitable[str]]
    ) -> None:
        self._app = app
        self._token_for = token_for
        self._plans: Sequence[WatchPlan] = ()
        self._changed = asyncio.Event()
        self._watches: Watches | None = None
        self._is_paused = False
        self._restored: list[WatchState] = []
        self.is_enabled = True
        """Whether the watches run. A bridge only passes their positions on."""

    def configure(self, plans: Sequence[WatchPlan]) -> None:
        """Start new watches and stop removed ones. Unchanged watches keep running."""
        # `run` applies the change, because anyio needs a task and a reload has none.
        if (plans or self._plans) and self.is_enabled:
            self._changed.set()
        elif self.is_enabled:
            self._restored = []  # A watch that a later reload adds is new.
        self._plans = plans

    async def run(self) -> None:
        """Run the watches until cancelled, which also stops their handlers."""
        # Most agents have no watches, and the imports for them take about 60 ms.
        await self._changed.wait()
        await asyncio.to_thread(import_module, "pyconsul.agent.watches.runner")
        from pyconsul.agent.watches.runner import new_watches

        async with anyio.create_task_group() as group:
            watches = self._watches = new_watches(
                group, self._app, self._token_for, self._label
            )
            while True:
                self._changed.clear()
                watches.configure(self._plans)
                self._apply_restored(watches)
                self.set_paused(self._is_paused)
                await self._changed.wait()

    def _label(self, plan: WatchPlan) -> str:
        """Tell apart watches that differ only in the secret parts of their handlers."""
        if plan not in self._plans:
            return "removed"
        return f"watches[{self._plans.index(plan)}]"

    # -- restarts in place

    def set_paused(self, is_paused: bool) -> None:
        """Keep further changes from the handlers, or pass them on again."""
        self._is_paused = is_paused
        for _, watcher in self._watches.running() if self._watches else ():
            watcher.set_paused(is_paused)

    @property
    def is_handling(self) -> bool:
        """Whether a handler is running."""
        running = self._watches.running() if self._watches else ()
        return any(watcher.is_handling for _, watcher in running)

    def states(self) -> list[WatchState]:
        """Return what each watch has handled. No handler must be running."""
        if self._watches is None:
            return self._restored
        return [
            WatchState(*_identity(plan), position)
            for plan, watcher in self._watches.running()
            if (position := watcher.position()) is not None
        ]

    def restore(self, states: list[WatchState]) -> None:
        """Let the watches continue from the ``states`` of another process."""
        self._restored = states

    def _apply_restored(self, watches: Watches) -> None:
        """As in a reload, a new handler gets the current data, but no handled event."""
        states, self._restored = self._restored, []
        left = list(states)
        for plan, watcher in watches.running() if states else ():
            request, handler = _identity(plan)
            same = [
                one for one in left if (one.request, one.handler) == (request, handler)
            ]
            if same:
                left.remove(same[0])
                watcher.restore(same[0].position)
            elif plan.type == "event":
                for state in states:
                    if state.request == request:
                        watcher.restore(state.position)


def _identity(plan: WatchPlan) -> tuple[str, str]:
    def digest(*values: object) -> str:
        return hashlib.sha256(json.dumps(values).encode()).hexdigest()

    return digest(plan.path, plan.params), digest(
        plan.argv, plan.http and plan.http.path
    )
