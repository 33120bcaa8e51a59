"""Whether a host and the fleet-wide probe were already failing before a change."""

from __future__ import annotations

import math

from ..rules import Rules

CONFIRM_S = 3.0
"""How long a host must fail to count as unhealthy. A healthy host uses that time to
become the canary."""
STARTUP_S = 20.0
"""The longest time after a start in which a failure means that the child is booting."""
FLEET_VALID_S = 5.0
"""How long a result of the fleet-wide probe can be the baseline of a new trial."""


class Baseline:
    """The measurements that one host makes while it could begin a change."""

    def __init__(self, rules: Rules) -> None:
        self._startup_s = min(rules.timeout_s, STARTUP_S)
        self._started_at: float | None = None
        self._failing_since: float | None = None
        self._fleet_at = -math.inf
        self.is_failing: bool | None = None
        """The last result, or ``None`` until there is one."""
        self.is_unhealthy: bool | None = None
        """The verdict, or ``None`` while a failure might be temporary."""
        self.is_fleet_failing = False

    def running(self, now: float) -> None:
        """Report that the tool has started its workload."""
        if self._started_at is None:
            self._started_at = now

    def clear(self) -> None:
        """Forget the host's results, which are no longer kept up to date."""
        self.is_failing = self.is_unhealthy = self._failing_since = None

    def measured(self, now: float, is_healthy: bool | None) -> None:
        """Report the host's health. Only a measured failure excuses a later one."""
        self.is_failing = is_healthy is False
        if is_healthy:
            self._started_at = -math.inf
        if not self.is_failing:
            self.is_unhealthy, self._failing_since = False, None
            return
        if self._failing_since is None:
            self._failing_since = now
        started_at = now if self._started_at is None else self._started_at
        due_at = max(self._failing_since + CONFIRM_S, started_at + self._startup_s)
        self.is_unhealthy = True if now >= due_at else None

    def fleet_measured(self, now: float, *, is_failing: bool) -> None:
        """Report a result of the fleet-wide probe from outside a trial."""
        self._fleet_at, self.is_fleet_failing = now, is_failing

    def forget_fleet(self) -> None:
        """Require a new result, because a change can be the response to new errors."""
        self._fleet_at = -math.inf

    def knows_fleet(self, now: float) -> bool:
        """Return whether ``is_fleet_failing`` is recent."""
        return now - self._fleet_at <= FLEET_VALID_S
