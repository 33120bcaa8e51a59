"""Repeat the checks that set tags after the agent's process was frozen.

The cluster can fail over in that time, so a tag such as ``primary`` might be outdated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from pyconsul.agent.checks.runner import TimedRunner
from pyconsul.lib.tasks import Timer

TICK_S = 0.5
FROZEN_S = 1.5
"""A delay that is shorter than the time in which gossip declares a member failed."""


class FreezeWatch:
    """Notices a late timer. ``hold`` is ``AntiEntropy.hold_unsynced``."""

    def __init__(self, hold: Callable[[], Callable[[], None]]) -> None:
        self._hold = hold
        self._runners: dict[str, TimedRunner | None] = {}
        self._timer = Timer()
        self._due = 0.0

    def add(self, check_id: str, runner: object) -> None:
        """Follow a check that sets tags or weights."""
        # A TTL check needs no repetition, but its expiry must also be synced first.
        self._runners[check_id] = runner if isinstance(runner, TimedRunner) else None
        if not self._timer.is_pending:
            self._schedule()

    def remove(self, check_id: str) -> None:
        """Stop following a check, if it is followed."""
        self._runners.pop(check_id, None)
        if not self._runners:
            self._timer.cancel()

    def _schedule(self) -> None:
        self._due = asyncio.get_running_loop().time() + TICK_S
        self._timer.start(TICK_S, self._tick)

    def _tick(self) -> None:
        if asyncio.get_running_loop().time() - self._due > FROZEN_S:
            release = self._hold()
            probes = [r.restart() for r in self._runners.values() if r is not None]
            done = asyncio.gather(*probes, return_exceptions=True)
            done.add_done_callback(lambda _: release())
        self._schedule()
