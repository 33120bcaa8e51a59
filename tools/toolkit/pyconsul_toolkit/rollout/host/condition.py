"""Whether the version that a host runs between its turns works."""

from __future__ import annotations

import math

from ..rules import Rules

CONFIRM_S = 3.0
"""How long a host that was healthy must fail to count as unhealthy."""


class Condition:
    """Follows a host with its accepted data. The result never fails a change."""

    def __init__(self, rules: Rules) -> None:
        self._rules = rules
        self._first_at = self._healthy_since = self.failing_since = math.inf
        self._stable_s = 0.0
        self.health = ""
        """``unknown`` after a start, ``failing``, or ``""`` while it is healthy."""
        self.is_failing: bool | None = None
        """The last result, or ``None`` if the host needs a new one."""
        self.was_healthy = False
        """Whether the host has ever been healthy."""
        self.crashes = 0
        """How often in a row the child has crashed, or 0 while it is running."""

    @property
    def is_unhealthy(self) -> bool | None:
        """The verdict, or ``None`` while a failure might be temporary."""
        if self.is_failing is None:
            return None
        if self.health == "failing" and self.failing_since < math.inf:
            return True
        return None if self.is_failing else False

    def reset(self, health: str, *, is_start: bool = False) -> None:
        """Forget the results so far. After a start, one good result is not enough."""
        self.health = health
        self.was_healthy |= not health
        self._stable_s = self._rules.stable_s if is_start else 0.0
        self._first_at = self._healthy_since = math.inf
        if health != "failing":
            self.failing_since = math.inf

    def measured(self, now: float, is_healthy: bool | None, lag_s: float = 0.0) -> None:
        """Report the host's health; ``None`` if it is unknown.

        A failure can be up to ``lag_s`` seconds old, and so predate the child's start.
        """
        is_healthy = not self.crashes and is_healthy
        self.is_failing = is_healthy is False
        if self.is_failing:
            self.failing_since = min(self.failing_since, now)
        if is_healthy is None and not self.health:
            return
        self._first_at = min(self._first_at, now)
        self._healthy_since = min(self._healthy_since, now) if is_healthy else math.inf
        grace_s = self._rules.timeout_s + lag_s if self.health else CONFIRM_S
        if now - self._healthy_since >= self._stable_s:
            self.reset("")
        elif not is_healthy and now - self._first_at >= grace_s:
            self.health = "failing"
