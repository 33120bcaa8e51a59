"""The interface between the sender and what it reports."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Mapping

import anyio

from .core import Alert, Condition, Tracker, recovery_of

TICK_S = 0.25


class Source(ABC):
    """Observes the subjects of some kinds of alerts.

    To add a kind, add its wording to ``core.KINDS``, and pass its source to the
    ``Sender``. Every process runs every source, so that a new sender can continue
    immediately.
    """

    kinds: tuple[str, ...]

    def __init__(self, duration: float) -> None:
        self.tracker = Tracker(duration)
        self.error = ""
        """Why some subjects cannot be observed. The ``cluster`` alert reports it."""
        self.observed_at = 0.0
        """The Unix time of the last observation."""

    @abstractmethod
    async def run(self) -> None:
        """Call ``report`` about every ``TICK_S`` seconds until cancelled."""

    def report(self, conditions: Mapping[str, Condition | None] | None) -> None:
        """Record the unhealthy subjects by ID; ``None`` means unknown."""
        if conditions is None:
            self.tracker.interrupt()
        else:
            self.observed_at = time.time()
            self.tracker.observe(conditions, anyio.current_time(), self.observed_at)

    def recovery(self, id: str) -> Alert | None:
        """Return the recovery of a subject, unless it is firing or undecided."""
        return recovery_of(id) if self.tracker.is_recovered(id) else None
