"""Tells the crashes of finished nodes from their other outages. It has no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto

from .checks import MISSING, Check

_TOLERATED_SHARE = 0.25
"""The share of the finished nodes that can crash and recover, as when a check flaps."""


class Cause(Enum):
    """Why a finished node does not pass."""

    OPEN = auto()
    """Its instance is not critical, but might still crash."""
    CRASH = auto()
    PLANNED = auto()
    """Maintenance, an orderly stop or the restart of a batch explains it."""
    AGENT = auto()
    """Its agent has left or failed, as in a reboot."""


@dataclass
class Outage:
    """A period in which a finished node does not pass."""

    cause: Cause = Cause.OPEN
    problem: str = ""


class Crashes:
    """Remembers the crashes that a recovery erases from the catalog."""

    def __init__(self) -> None:
        self._outages: dict[str, Outage] = {}
        self._recovered: dict[str, str] = {}
        """The problem of each node that has crashed and recovered."""

    def record(
        self, node: str, problem: str, checks: Sequence[Check], *, has_settled: bool
    ) -> None:
        """Record a node that has a problem, or else is in maintenance mode.

        A restart can disturb its peers, so a crash needs a batch that ``has_settled``.
        """
        outage = self._outages.setdefault(node, Outage())
        outage.problem = outage.problem or problem
        if any(one.is_dead_agent for one in checks):
            outage.cause = Cause.AGENT
        elif outage.cause is Cause.OPEN:
            if not (problem and has_settled) or any(one.is_stopping for one in checks):
                outage.cause = Cause.PLANNED
            elif problem == MISSING or _has_critical_instance(checks):
                outage.cause, outage.problem = Cause.CRASH, problem

    def depart(self, node: str) -> None:
        """Forget the crashes of a node that is no longer in the cluster."""
        self._outages[node] = Outage(Cause.AGENT)
        self._recovered.pop(node, None)

    def recover(self, node: str) -> Outage:
        """End a node's outage, and return it."""
        outage = self._outages.pop(node, Outage())
        if outage.cause is Cause.CRASH:
            self._recovered[node] = outage.problem
        return outage

    def failures(self, finished: int) -> dict[str, str]:
        """Return the recovered crashes by node, unless they are few enough."""
        is_tolerated = len(self._recovered) <= finished * _TOLERATED_SHARE
        return {} if is_tolerated else dict(self._recovered)


def _has_critical_instance(checks: Sequence[Check]) -> bool:
    held = {one.service_id for one in checks if one.is_maintenance} | {""}
    return any(c.status == "critical" and c.service_id not in held for c in checks)
