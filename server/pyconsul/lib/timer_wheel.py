"""A timer wheel, which handles many timeouts with a single event loop timer.

Deadlines are rounded up to a multiple of ``RESOLUTION_S``, so that many waiters share
one time slot. Only the earliest slot has an event loop timer. Adding or removing a
waiter is one dict operation, whereas a timer per waiter would cost an allocation and an
entry in the event loop's heap.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop, TimerHandle
from heapq import heappop, heappush
from math import ceil
from typing import Protocol

RESOLUTION_S = 0.02
"""The timer resolution: a deadline is handled at most this many seconds late."""


class Waiter(Protocol):
    """An object whose timeout a ``TimerWheel`` manages, such as a blocking query.

    It must be hashed by identity.
    """

    def answer(self) -> None:
        """Handle the timeout; the timer wheel calls this when the deadline passes."""
        ...


class TimerWheel:
    """Manages the timeouts of many waiters with a single event loop timer.

    Waiters with similar deadlines share a time slot and time out together.
    """

    def __init__(self) -> None:
        self._slots: dict[int, dict[Waiter, None]] = {}
        self._order: list[int] = []
        self._timer: TimerHandle | None = None
        self._armed = 0

    def add(self, loop: AbstractEventLoop, waiter: Waiter, delay_s: float) -> int:
        """Schedule ``waiter.answer()`` to run after ``delay_s`` seconds.

        Returns the slot number, which ``remove`` needs to cancel the call.
        """
        slot = ceil((loop.time() + delay_s) / RESOLUTION_S)
        waiters = self._slots.get(slot)
        if waiters is None:
            waiters = self._slots[slot] = {}
            heappush(self._order, slot)
            if self._timer is None or slot < self._armed:
                self._arm(loop)
        waiters[waiter] = None
        return slot

    def remove(self, waiter: Waiter, slot: int) -> None:
        """Cancel a waiter's deadline, given the slot number that ``add`` returned.

        A slot that becomes empty is not deleted until it is due.
        """
        waiters = self._slots.get(slot)
        if waiters is not None:
            waiters.pop(waiter, None)
            if not waiters:
                waiters.clear()  # This frees the hash table.

    def _arm(self, loop: AbstractEventLoop) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._order:
            self._armed = self._order[0]
            self._timer = loop.call_at(self._armed * RESOLUTION_S, self._run, loop)

    def _run(self, loop: AbstractEventLoop) -> None:
        self._timer = None
        now = loop.time()
        # The timer can fire slightly early, so the armed slot always counts as due.
        while self._order and (
            self._order[0] <= self._armed or self._order[0] * RESOLUTION_S <= now
        ):
            for waiter in list(self._slots.pop(heappop(self._order))):
                waiter.answer()
        self._arm(loop)
