"""The Lamport clock that orders Serf's membership intents, events and queries."""

from __future__ import annotations

from typing import Final

LTIME_MAX: Final = 1 << 62
"""The upper bound of valid Lamport times.

Received times at or above it are ignored, so that a peer cannot make a clock overflow.
"""


class LamportClock:
    """A Lamport clock; ``time`` is the timestamp for this node's next message."""

    __slots__ = ("time",)

    def __init__(self, time: int = 1) -> None:
        """Create the clock.

        It starts at 1 by default, because 0 means "never" on the wire.
        """
        self.time = time

    def increment(self) -> int:
        """Advance the Lamport clock by one and return its previous value."""
        before = self.time
        self.time = before + 1
        return before

    def witness(self, time: int) -> None:
        """Advance the clock past a timestamp received from another node."""
        if self.time <= time < LTIME_MAX:
            self.time = time + 1
