"""Memberlist's broadcast queue.

Messages are ordered by fewest transmissions, then longest, then newest. A message is
removed once it reaches the retransmit limit.
"""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections.abc import Callable

import msgspec

from pyconsul.gossip.packet import COMPOUND_PART_BYTES
from pyconsul_support.limits import Limit

BACKLOG_MAX = Limit(1024, "gossip_backlog")
"""Membership messages in a gossip queue after a periodic push/pull; the messages about
other members that were already queued at the previous push/pull are dropped.

That exchange has carried their content. Packets carry only about five new members a
second, so a larger backlog could delay newer changes for hours.
"""


def retransmit_limit(retransmit_mult: int, node_count: int) -> int:
    """Return how many times to send a broadcast in a pool of ``node_count`` nodes."""
    return retransmit_mult * math.ceil(math.log10(node_count + 1))


def reliable_retransmit_limit(retransmit_mult: int, node_count: int) -> int:
    """Return how many times to send a Serf event, query or intent.

    The result is at least ``retransmit_limit``. That limit suffices for membership
    messages, because probes repair their losses. A lost event, however, is repaired
    only by the next push/pull. If each of 9 nodes sends an event four times, 1 in 24
    events fails to reach some node. If each of 99 nodes sends it eight times, 1 in 45
    events does.

    With ``k`` transmissions, a given node is missed with probability ``exp(-k)``. For
    ``n`` nodes, ``ln(n) + 9`` transmissions therefore lower the rate to about 1 in
    10,000 events. A small pool needs fewer, because two transmissions per other node
    reach every node.
    """
    others = max(node_count - 1, 0)
    enough = min(2 * others, math.log(others + 1) + 9)
    usual = retransmit_limit(retransmit_mult, node_count)
    return max(usual, math.ceil(retransmit_mult / 4 * enough))


class _Broadcast(msgspec.Struct, eq=False):
    parts: tuple[bytes, ...]
    name: str | None
    done: Callable[[], None] | None
    key: tuple[int, int]  # (-length, -number): the order inside a tier
    sent: int = 0


_Entry = tuple[int, int, _Broadcast]


class BroadcastQueue:
    """A queue of gossip messages that are added to outgoing packets when space allows.

    Each message is sent several times, until it reaches the retransmit limit.
    """

    def __init__(self, retransmit_mult: int) -> None:
        self.retransmit_mult = retransmit_mult
        self._tiers: list[list[_Entry]] = [[]]  # Indexed by transmit count.
        self._by_name: dict[str, _Broadcast] = {}
        self._number = 0
        self._number_at_push_pull = 0
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(
        self,
        data: bytes,
        name: str | None = None,
        done: Callable[[], None] | None = None,
        *,
        after: bytes = b"",
    ) -> None:
        """Queue the message ``data`` for broadcast.

        If ``name`` is given, the message replaces any queued message with that name.
        The callback ``done`` runs when the message reaches the retransmit limit, or is
        replaced or pruned. The message ``after`` precedes ``data`` in each packet.
        """
        if name is not None:
            self.discard(name)
        self._number += 1
        parts = (after, data) if after else (data,)
        length = len(data) + (len(after) + COMPOUND_PART_BYTES if after else 0)
        broadcast = _Broadcast(parts, name, done, (-length, -self._number))
        if name is not None:
            self._by_name[name] = broadcast
        self._insert(broadcast)
        self._count += 1

    def discard(self, name: str) -> None:
        """Remove the queued message with this name, if there is one."""
        old = self._by_name.get(name)
        if old is not None:
            self._drop(old)

    def next_batch(self, overhead: int, limit: int, node_count: int) -> list[bytes]:
        """Return the next messages to send, at most ``limit`` bytes in total.

        Each message counts as its length plus ``overhead`` bytes. The transmit count of
        each returned message is incremented.
        """
        taken: list[bytes] = []
        if not self._count:
            return taken
        free = limit - overhead
        again: list[_Broadcast] = []
        for tier in self._tiers:
            at = 0
            while at < len(tier) and free > 0:
                entry = tier[at]
                if -entry[0] > free:
                    # Skip to the longest message that fits.
                    at = bisect_left(tier, (-free,), at)
                    continue
                del tier[at]
                taken += entry[2].parts
                free -= overhead - entry[0]
                again.append(entry[2])
        transmits_max = retransmit_limit(self.retransmit_mult, node_count)
        for broadcast in again:
            broadcast.sent += 1
            if broadcast.sent >= transmits_max:
                self._finish(broadcast)
            else:
                self._insert(broadcast)
        return taken

    def prune(self, retain: int) -> None:
        """Drop the most-transmitted messages until only ``retain`` remain."""
        for tier in reversed(self._tiers):
            while tier and self._count > retain:
                self._finish(tier.pop()[2])

    def drop_backlog(self, keep: str) -> None:
        """Apply ``BACKLOG_MAX`` after a push/pull, except to the name ``keep``."""
        old, self._number_at_push_pull = self._number_at_push_pull, self._number
        if not BACKLOG_MAX.is_below(self._count):
            return
        for tier in self._tiers:
            entries, tier[:] = tier.copy(), ()
            for entry in entries:
                if -entry[1] > old or entry[2].name in (None, keep):
                    tier.append(entry)
                else:
                    self._finish(entry[2])

    def _insert(self, broadcast: _Broadcast) -> None:
        while len(self._tiers) <= broadcast.sent:
            self._tiers.append([])
        insort(self._tiers[broadcast.sent], (*broadcast.key, broadcast))

    def _drop(self, broadcast: _Broadcast) -> None:
        tier = self._tiers[broadcast.sent]
        del tier[bisect_left(tier, broadcast.key)]  # type: ignore[type-var]
        self._finish(broadcast)

    def _finish(self, broadcast: _Broadcast) -> None:
        self._count -= 1
        if broadcast.name is not None:
            del self._by_name[broadcast.name]
        if broadcast.done is not None:
            broadcast.done()
