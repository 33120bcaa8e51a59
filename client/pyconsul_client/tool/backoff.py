"""Exponential backoff with jitter, a maximum delay and a retry limit."""

from __future__ import annotations

DEFAULT_ATTEMPTS = 12
DEFAULT_BASE = 0.25
DEFAULT_CAP = 60.0
MAX_CAP = 24 * 3600.0
MAX_EXPONENT = 32
"""Limits the exponent, which exceeds any cap by then and could overflow a float."""


class Backoff:
    """Counts consecutive failures and computes the retry delay, in seconds.

    ``attempts=0`` retries indefinitely, and ``enabled=False`` never retries.
    """

    def __init__(
        self,
        attempts: int = DEFAULT_ATTEMPTS,
        base: float = DEFAULT_BASE,
        cap: float = DEFAULT_CAP,
        *,
        enabled: bool = True,
    ) -> None:
        self._attempts = attempts
        self._base = base
        self._cap = min(cap, MAX_CAP)
        self._enabled = enabled
        self.failures = 0

    def reset(self) -> None:
        """Reset the failure count after a success."""
        self.failures = 0

    def failed(self, jitter: float = 1.0) -> float | None:
        """Record a failure; return the delay, or ``None`` if no retries are left.

        ``jitter``, from 0 to 1, scales the delay between 50% and 100%.
        """
        self.failures += 1
        used_up = self._attempts and self.failures > self._attempts
        if not self._enabled or used_up:
            return None
        exponent = min(self.failures - 1, MAX_EXPONENT)
        return min(self._base * 2**exponent, self._cap) * (0.5 + jitter / 2)
