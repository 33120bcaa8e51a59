"""A timer heap for sans-IO code; the caller supplies the current time as ``now``."""

from __future__ import annotations

import math
from collections.abc import Callable
from heapq import heappop, heappush

import msgspec

Action = Callable[[float], None]
ACTIONS_PER_RUN = 64
"""The maximum number of timers that one ``Timers.run`` call executes.

The limit matters after a network partition, when thousands of suspicion timers expire
together.
"""


class Timer(msgspec.Struct, eq=False):
    """A scheduled callback that can be cancelled.

    The ``deadline`` field is the time at which the callback is due. The ``action``
    field is the callback, or ``None`` after cancellation.
    """

    deadline: float
    action: Action | None

    def cancel(self) -> None:
        """Cancel the timer; its heap entry is removed lazily."""
        self.action = None


class Timers:
    """A heap of timers; timers with equal deadlines run in creation order."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Timer]] = []
        self._number = 0

    def at(self, deadline: float, action: Action) -> Timer:
        """Call ``action(now)`` once ``deadline`` is reached."""
        timer = Timer(deadline, action)
        self._number += 1
        heappush(self._heap, (deadline, self._number, timer))
        return timer

    def next_deadline(self) -> float:
        """Return the earliest deadline; infinity when there is none."""
        heap = self._heap
        while heap and heap[0][2].action is None:
            heappop(heap)
        return heap[0][0] if heap else math.inf

    def run(self, now: float) -> None:
        """Run up to ``ACTIONS_PER_RUN`` of the timers that are due at ``now``.

        The remaining due timers run in the next call. Timers that are created during
        this call also wait for the next call.
        """
        heap = self._heap
        last = self._number
        left = ACTIONS_PER_RUN
        while left and heap and heap[0][0] <= now and heap[0][1] <= last:
            action = heappop(heap)[2].action
            if action is not None:
                left -= 1
                action(now)
