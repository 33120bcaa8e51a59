"""The clocks of one machine, which tests can replace or step."""

from __future__ import annotations

import time


class SystemClock:
    """A wall clock and a monotonic clock, both in nanoseconds."""

    def __init__(self) -> None:
        self.offset_ns = 0
        """The sum of the steps that a test has made."""

    def wall_ns(self) -> int:
        """Return the Unix time."""
        return time.time_ns() + self.offset_ns

    def monotonic_ns(self) -> int:
        """Return a time that no step changes."""
        return time.monotonic_ns()

    def step(self, seconds: float) -> None:
        """Move this object's wall clock, but not the operating system's."""
        self.offset_ns += round(seconds * 1e9)
