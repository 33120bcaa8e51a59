"""Whether a host has been healthy with data that it accepted without that result."""

from __future__ import annotations

import math

from ..rules import Rules


class Readiness:
    """Follows a starting or unhealthy host until it is healthy, for its record only."""

    def __init__(self, rules: Rules) -> None:
        self._rules = rules
        self._first_at = self._healthy_since = math.inf
        self.health = ""
        """``unknown`` after a start, ``failing``, or ``""`` once it is healthy."""

    def reset(self, health: str) -> None:
        """Forget the results so far."""
        self.health = health
        self._first_at = self._healthy_since = math.inf

    def measured(self, now: float, is_healthy: bool | None) -> None:
        """Report the host's health; ``None`` if it is unknown."""
        self._first_at = min(self._first_at, now)
        self._healthy_since = min(self._healthy_since, now) if is_healthy else math.inf
        stable_s = self._rules.stable_s if self.health == "unknown" else 0.0
        if now - self._healthy_since >= stable_s:
            self.health = ""
        elif not is_healthy and now - self._first_at >= self._rules.timeout_s:
            self.health = "failing"
