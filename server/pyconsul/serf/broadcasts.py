"""Serf's queue of messages to broadcast.

A new message never replaces a queued message. The message with the fewest transmissions
is sent first. Ties go to the longest message, and then to the newest. A message that
does not fit in the packet is skipped in favour of shorter messages. The cost of
``take`` depends on the number of messages taken, not on the queue length.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable

from pyconsul.gossip.queue import BACKLOG_MAX

Done = Callable[[], None]
# The length and sequence number are negated so that a tier sorts in sending order.
_Entry = tuple[int, int, bytes, Done | None, bool]


class BroadcastQueue:
    """A queue of Serf messages to piggyback on gossip packets.

    Each message is sent a limited number of times and is then removed.
    """

    def __init__(self) -> None:
        self._tiers: dict[int, list[_Entry]] = {}  # by transmits
        self._count = 0
        self._number = 0
        self._number_at_push_pull = 0

    def __len__(self) -> int:
        return self._count

    def add(
        self, payload: bytes, done: Done | None = None, *, is_droppable: bool = False
    ) -> None:
        """Queue a message; ``done`` is called after its last transmission.

        A message is droppable if a push/pull also carries its content.
        """
        self._number += 1
        entry = (-len(payload), -self._number, payload, done, is_droppable)
        insort(self._tiers.setdefault(0, []), entry)
        self._count += 1

    def next_batch(self, overhead: int, limit: int, transmits_max: int) -> list[bytes]:
        """Return the next messages to send, at most ``limit`` bytes in total.

        Each message counts as its length plus ``overhead`` bytes. A message is removed
        from the queue after ``transmits_max`` transmissions.
        """
        if not self._count:
            return []
        taken: list[tuple[int, _Entry]] = []
        free = limit - overhead
        for transmits in sorted(self._tiers):
            tier = self._tiers[transmits]
            at = bisect_left(tier, (-free,))
            while at < len(tier):
                entry = tier.pop(at)
                taken.append((transmits + 1, entry))
                free -= overhead - entry[0]
                at = bisect_left(tier, (-free,), at)
            if not tier:
                del self._tiers[transmits]
        finished: list[Done] = []
        for transmits, entry in taken:
            if transmits < transmits_max:
                insort(self._tiers.setdefault(transmits, []), entry)
                continue
            self._count -= 1
            if entry[3] is not None:
                finished.append(entry[3])
        for done in finished:
            done()
        return [entry[2] for _, entry in taken]

    def next_batch_bytes(self, overhead: int, limit: int, enough: float) -> int:
        """Return the size of the first messages that ``next_batch`` would return.

        The count includes their overhead, and stops once it has reached ``enough``.
        """
        free = limit
        for transmits in sorted(self._tiers):
            tier = self._tiers[transmits]
            at = bisect_left(tier, (overhead - free,))
            while at < len(tier) and limit - free < enough:
                free -= overhead - tier[at][0]
                at = bisect_left(tier, (overhead - free,), at + 1)
        return limit - free

    def drop_backlog(self) -> None:
        """Apply ``BACKLOG_MAX`` to the droppable messages after a push/pull."""
        old, self._number_at_push_pull = self._number_at_push_pull, self._number
        if not BACKLOG_MAX.is_below(self._count):
            return
        self._tiers = {
            transmits: kept
            for transmits, tier in self._tiers.items()
            if (kept := [entry for entry in tier if -entry[1] > old or not entry[4]])
        }
        self._count = sum(map(len, self._tiers.values()))

    def prune(self, depth: int) -> None:
        """Shrink the queue to ``depth`` messages, dropping the most-sent first."""
        finished: list[Done] = []
        while self._count > depth:
            transmits = max(self._tiers)
            entry = self._tiers[transmits].pop()
            self._count -= 1
            if not self._tiers[transmits]:
                del self._tiers[transmits]
            if entry[3] is not None:
                finished.append(entry[3])
        for done in finished:
            done()
