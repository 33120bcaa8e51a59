"""The set of watches in the agent configuration, which a reload can change."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import TYPE_CHECKING

import anyio

from pyconsul.http.app import HttpApp
from pyconsul_client.watches.plans import WatchPlan

if TYPE_CHECKING:
    from pyconsul_client.watches.runner import Watches


class ConfiguredWatches:
    """Runs the configured watches; call ``configure`` after each reload."""

    def __init__(self, app: HttpApp, default_token: Callable[[], str]) -> None:
        self._app = app
        self._default_token = default_token
        self._plans: Sequence[WatchPlan] = ()
        self._wanted = asyncio.Event()
        self._watches: Watches | None = None

    def configure(self, plans: Sequence[WatchPlan]) -> None:
        """Start new watches and stop removed ones. Unchanged watches keep running."""
        self._plans = plans
        if plans:
            self._wanted.set()
        if self._watches is not None:
            self._watches.configure(plans)

    async def run(self) -> None:
        """Run the watches until cancelled, which also stops their handlers."""
        # Most agents have no watches, and the imports for them take about 60 ms.
        await self._wanted.wait()
        await asyncio.to_thread(import_module, "pyconsul.agent.watches.runner")
        from pyconsul.agent.watches.runner import new_watches

        async with anyio.create_task_group() as group:
            self._watches = new_watches(group, self._app, self._default_token)
            self._watches.configure(self._plans)
            await anyio.sleep_forever()
