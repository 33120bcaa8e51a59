"""A token bucket rate limiter."""

from __future__ import annotations

from collections.abc import Callable


class TokenBucket:
    """A rate limiter that allows ``rate`` calls per second and bursts of ``burst``."""

    def __init__(self, rate: float, burst: int, clock: Callable[[], float]) -> None:
        self._rate = rate
        self._burst = float(burst)
        self._tokens = float(burst)
        self._clock = clock
        self._at = clock()

    def try_acquire(self) -> bool:
        """Consume a token if one is available; return whether the call is allowed."""
        now = self._clock()
        self._tokens = min(self._burst, self._tokens + (now - self._at) * self._rate)
        self._at = now
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True

    def reserve(self) -> float:
        """Consume a token, and return the seconds to wait until it is available."""
        if self.try_acquire():
            return 0.0
        self._tokens -= 1.0
        return -self._tokens / self._rate
