"""Sans-IO debouncing of changes; the caller passes in the current time."""

from __future__ import annotations

import math


class Burst:
    """A series of changes in quick succession that are handled together.

    The constructor takes two durations in seconds. The series ends when no change has
    occurred for the duration ``quiet``, or at the latest when the duration ``most`` has
    passed since its first change.
    """

    def __init__(self, quiet: float, most: float, now: float) -> None:
        self._quiet = quiet
        self._end = now + most
        self._last = now

    def changed(self, now: float) -> None:
        """Record another change, which restarts the quiet period."""
        self._last = now

    def ends_at(self, expected: float = -math.inf) -> float:
        """Return when the burst ends, given the time of an ``expected`` change."""
        return min(max(self._last, expected) + self._quiet, self._end)

    def left(self, now: float) -> float:
        """Return the seconds until the burst ends; zero or less if it has ended."""
        return self.ends_at() - now
