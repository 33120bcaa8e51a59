"""Reload child processes one at a time, waiting for each to become healthy.

A child with a ``healthy`` setting must become healthy after it starts and after each
reload. Until then, no other reload begins. A child without that setting does not delay
the other children.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from pyconsul_client.options import Options
from pyconsul_support.runtime.daemon import background, cancel
from pyconsul_template.actions.health import wait_healthy
from pyconsul_template.settings.plans import RESTART, HealthPlan

if TYPE_CHECKING:
    from pyconsul_template.actions.child import Child

_STARTED = "started"


class RollingReloader:
    """A queue that reloads children one at a time."""

    def __init__(self, consul: Callable[[], Options]) -> None:
        """Create an empty queue.

        ``consul`` is a function that returns the options for connecting to the agent.
        It is a function because a configuration reload can change them.
        """
        self._consul = consul
        self._due: list[tuple[Child, str]] = []
        self._task: asyncio.Task[None] | None = None
        self.waits_for = ""
        """The service or check that must be healthy before the next reload, or
        ``""``.
        """

    @property
    def has_pending(self) -> bool:
        """Whether a child is waiting for its turn to reload."""
        return any(action != _STARTED for _, action in self._due)

    def started(self, child: Child) -> None:
        """Record that a child process has started.

        If the child has a ``healthy`` setting, later reloads of all children wait until
        it is healthy.
        """
        if child.plan.health is not None:
            self._add(child, _STARTED)

    def changed(self, child: Child, action: str) -> None:
        """Reload or restart a child process, as ``action`` says, after a file change.

        If other children are queued, this child waits for its turn.
        """
        if child.plan.health is None and self._task is None:
            child.changed(force=action == RESTART)
        else:
            self._add(child, action)

    async def aclose(self) -> None:
        """Cancel the queued reloads."""
        await cancel(self._task)

    def _add(self, child: Child, action: str) -> None:
        # A child that is already queued is notified once, for all changes so far.
        for at, (other, before) in enumerate(self._due):
            if other is child and before != _STARTED:
                if action == RESTART:
                    self._due[at] = child, action
                return
        self._due.append((child, action))
        if self._task is None:
            self._task = asyncio.create_task(self._drive())

    async def _drive(self) -> None:
        try:
            while self._due:
                child, action = self._due.pop(0)
                if child.done.done():
                    continue
                if action != _STARTED:
                    child.changed(force=action == RESTART)
                await self._wait(child)
        finally:
            self._task = None

    async def _wait(self, child: Child) -> None:
        plan = child.plan.health
        if plan is None:
            return
        self.waits_for = plan.name
        async with background(self._settled(child, plan)) as (waiting,):
            try:
                # Stop waiting if the child exits: it can no longer become healthy.
                await asyncio.wait(
                    {waiting, child.done}, return_when=asyncio.FIRST_COMPLETED
                )
            finally:
                self.waits_for = ""

    async def _settled(self, child: Child, plan: HealthPlan) -> None:
        await child.wait_settled()
        await wait_healthy(self._consul(), plan)
