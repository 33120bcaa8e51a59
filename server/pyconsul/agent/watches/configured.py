"""The set of watches in the agent configuration, which a reload can change."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from importlib import import_module

import anyio

from pyconsul.http.app import HttpApp
from pyconsul_toolkit.watches.plans import WatchPlan


class ConfiguredWatches:
    """Runs the configured watches; call ``configure`` after each reload."""

    def __init__(
        self, app: HttpApp, token_for: Callable[[WatchPlan], Awaitable[str]]
    ) -> None:
        self._app = app
        self._token_for = token_for
        self._plans: Sequence[WatchPlan] = ()
        self._changed = asyncio.Event()

    def configure(self, plans: Sequence[WatchPlan]) -> None:
        """Start new watches and stop removed ones. Unchanged watches keep running."""
        # `run` applies the change, because anyio needs a task and a reload has none.
        if plans or self._plans:
            self._changed.set()
        self._plans = plans

    async def run(self) -> None:
        """Run the watches until cancelled, which also stops their handlers."""
        # Most agents have no watches, and the imports for them take about 60 ms.
        await self._changed.wait()
        await asyncio.to_thread(import_module, "pyconsul.agent.watches.runner")
        from pyconsul.agent.watches.runner import new_watches

        async with anyio.create_task_group() as group:
            watches = new_watches(group, self._app, self._token_for)
            while True:
                self._changed.clear()
                watches.configure(self._plans)
                await self._changed.wait()
