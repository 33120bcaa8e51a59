"""Exponential backoff, which the agent, the client and the tools use for retries."""

from __future__ import annotations

from collections.abc import Callable

_MAX_DOUBLINGS = 32
"""The maximum number of times that the delay is doubled.

Any delay has reached its cap by then, and a much larger exponent would overflow a
float.
"""


def backoff_delay(failures: int, base: float, cap: float) -> float:
    """Return the delay after ``failures`` consecutive failures, counted from 1.

    The delay starts at ``base`` and doubles up to ``cap``.
    """
    return min(base * 2 ** min(failures - 1, _MAX_DOUBLINGS), cap)


class Backoff:
    """Counts consecutive failures and computes the delay, in seconds, after each.

    ``jitter`` is an optional function that returns a random number from 0 to 1. It is
    used to shorten each delay by up to half, so that clients do not all retry at the
    same time. ``retries`` is the number of failures that may be retried, or ``None``
    for no limit.
    """

    __slots__ = ("_base", "_cap", "_jitter", "_retries", "failures")

    def __init__(
        self,
        base: float,
        cap: float,
        jitter: Callable[[], float] | None = None,
        *,
        retries: int | None = None,
    ) -> None:
        self._base = base
        self._cap = cap
        self._jitter = jitter
        self._retries = retries
        self.failures = 0

    @property
    def exhausted(self) -> bool:
        """Whether the retry limit is used up, so that the caller must give up."""
        return self._retries is not None and self.failures > self._retries

    def next_delay(self) -> float:
        """Record a failure and return the delay before the next attempt."""
        self.failures += 1
        delay = backoff_delay(self.failures, self._base, self._cap)
        return delay * (0.5 + self.random() / 2)

    def random(self) -> float:
        """Return the next number from ``jitter``, or 1 if there is no jitter."""
        return 1.0 if self._jitter is None else self._jitter()

    def reset(self) -> None:
        """Reset the failure count, so that the next delay is ``base`` again."""
        self.failures = 0
