"""The settings of one host's rollout, as the protocol uses them."""

from __future__ import annotations

import math

from msgspec import Struct

GRANT_S = 5.0
"""Seconds within which a claim must be confirmed; a later confirmation is not used."""


class Step(Struct, frozen=True):
    """A stage of a trial. ``size`` includes the hosts of the earlier steps."""

    size: int
    is_percent: bool = False
    bake_s: float = 0.0

    def hosts(self, total: int) -> int:
        """Return how many of ``total`` hosts the step allows."""
        return max(total * self.size // 100, 1) if self.is_percent else self.size


class Rules(Struct, frozen=True, kw_only=True):
    """The settings of a host; times are in seconds."""

    limit: int = 1
    is_percent: bool = False
    steps: tuple[Step, ...] = ()
    """Without steps, the first healthy host releases a change."""
    needs_promotion: bool = False
    has_probe: bool = False
    timeout_s: float = 60.0
    """The time from the start of a change until the host must be healthy."""
    stable_s: float = 5.0
    check_s: float = 0.0
    """The expected time until an agent's check counts, which extends the timeout."""
    starts_unproven: bool = False
    """Whether a starting host accepts its newest data if it has nothing else."""
    starts_early: bool = True
    """Whether such a host runs a change that was not aborted, without accepting it."""
    is_brief: bool = False
    """Whether the tool only starts, as with ``-once``, and so cannot prove anything."""

    def slots(self, hosts: int) -> int:
        """Return how many of ``hosts`` can apply a change at a time."""
        return Step(self.limit, self.is_percent).hosts(hosts)

    def step(self, number: int) -> Step:
        """Return a step of a trial, which can come from a host with other settings."""
        if not self.steps:
            return Step(self.limit, self.is_percent)
        return self.steps[min(number, len(self.steps) - 1)]

    @property
    def reserved_s(self) -> float:
        """The longest time from a claim to the verdict; 0 if there is no timeout."""
        total = GRANT_S + self.check_s + self.timeout_s + self.stable_s
        return total if math.isfinite(total) else 0.0
