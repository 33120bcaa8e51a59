"""The share of each gossip packet that membership messages must leave to Serf.

Membership messages go first, and a backlog of them fills every packet for minutes. A
token bucket therefore reserves space for queries, events and leaves. One message can be
larger than one packet's share, so the bucket can go into debt for it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pyconsul.serf.broadcasts import BroadcastQueue

SHARE: Final = 0.04
"""The fraction of the packets' bytes that can be reserved over time.

A flood of events delays a backlog of membership messages by about this much.
"""
BURST_BYTES: Final = 256
"""The bucket's size. A larger one delays the joins of a short backlog."""


class PacketShare:
    """Reserves space in the next packet for ``queues``, the most urgent first."""

    def __init__(self, queues: Sequence[BroadcastQueue]) -> None:
        self.reserved: dict[BroadcastQueue, int] = {}
        """The bytes that each queue has in the packet that is being filled."""
        self._queues = queues
        self._credit: float = BURST_BYTES

    def reserve(self, overhead: int, limit: int) -> int:
        """Start a packet with ``limit`` free bytes, and return the reserved bytes."""
        self._credit = min(self._credit + SHARE * limit, BURST_BYTES)
        self.reserved = {}
        free = limit
        for queue in self._queues:
            if queue and self._credit > 0:
                size = queue.next_batch_bytes(overhead, free, self._credit)
                self.reserved[queue] = size
                self._credit -= size
                free -= size
        return limit - free
