"""The health of a host between its changes."""

from __future__ import annotations

import math

from ..rules import Rules
from .baseline import CONFIRM_S


class Readiness:
    """Follows a host with its accepted data. The result never fails a change."""

    def __init__(self, rules: Rules) -> None:
        self._rules = rules
        self._first_at = self._healthy_since = math.inf
        self._stable_s = 0.0
        self.health = ""
        """``unknown`` after a start, ``failing``, or ``""`` while it is healthy."""

    def reset(self, health: str, *, is_start: bool = False) -> None:
        """Forget the results so far. After a start, one good result is not enough."""
        self.health = health
        self._stable_s = self._rules.stable_s if is_start else 0.0
        self._first_at = self._healthy_since = math.inf

    def measured(self, now: float, is_healthy: bool | None) -> None:
        """Report the host's health; ``None`` if it is unknown."""
        if is_healthy is None and not self.health:
            return
        self._first_at = min(self._first_at, now)
        self._healthy_since = min(self._healthy_since, now) if is_healthy else math.inf
        grace_s = self._rules.timeout_s if self.health else CONFIRM_S
        if now - self._healthy_since >= self._stable_s:
            self.reset("")
        elif not is_healthy and now - self._first_at >= grace_s:
            self.health = "failing"
