"""The leader's record of one follower's log position and in-flight appends."""

from __future__ import annotations

import sys
from collections import deque
from enum import Enum


class ReplicationMode(Enum):
    """The mode in which the leader replicates to a follower."""

    PROBE = "probe"
    """The follower's log position is unknown: send one append at a time."""
    REPLICATE = "replicate"
    """The follower's log position is known: pipeline the appends."""
    SNAPSHOT = "snapshot"
    """The follower needs compacted entries: wait until it installs a snapshot."""
    AWAIT_SNAPSHOT = "await-snapshot"
    """The follower needs a newer snapshot than the leader has: wait for one."""


class Progress:
    """The leader's replication state for one follower.

    ``match`` is the highest index known to be stored on the follower. ``next`` is the
    first index of the next append. It is at most ``match`` only if the follower has
    rejected every position, so that it needs a snapshot.
    """

    __slots__ = (
        "epoch",
        "flow",
        "inflight",
        "is_departing",
        "is_end_current",
        "known_commit",
        "lowest_rejected",
        "match",
        "max_inflight",
        "next",
        "probe_sent",
        "reported_end",
        "round",
        "sent_commit",
        "snapshot_index",
        "snapshot_sent_at",
    )

    def __init__(self, next_index: int, max_inflight: int) -> None:
        self.match = 0
        self.next = next_index
        self.flow = ReplicationMode.PROBE
        self.probe_sent = False
        self.inflight: deque[int] = deque()
        self.max_inflight = max_inflight
        self.round = 0
        self.sent_commit = 0
        self.known_commit = 0
        self.snapshot_index = 0
        self.snapshot_sent_at = 0.0
        self.epoch = 1
        """Counts the changes of position, which outdate the rejections in flight."""
        self.lowest_rejected = sys.maxsize
        self.reported_end = -1
        """The end of the follower's log, according to its latest rejection."""
        self.is_end_current = False
        """Whether the follower cannot have stored anything since that rejection."""
        self.is_departing = False
        """Whether the follower has rejected the leadership, and not restarted since."""

    def paused(self) -> bool:
        """Return whether the leader must await a response to send more entries."""
        if self.flow is ReplicationMode.PROBE:
            return self.probe_sent
        if self.flow is ReplicationMode.REPLICATE:
            return len(self.inflight) >= self.max_inflight
        return True

    def sent(self, last: int, count: int) -> None:
        """Record a sent append of ``count`` entries that ends at index ``last``."""
        if self.flow is ReplicationMode.PROBE:
            self.probe_sent = True
            self.is_end_current = False
        elif count:
            self.inflight.append(last)
            self.next = last + 1

    def accepted(self, index: int) -> bool:
        """Record that the follower has stored the log up to ``index``.

        Return whether ``match`` advanced.
        """
        moved = index > self.match
        if moved:
            self.match = index
        self.next = max(self.next, self.match + 1)
        while self.inflight and self.inflight[0] <= index:
            self.inflight.popleft()
        if self.flow is not ReplicationMode.REPLICATE and (
            self.flow is not ReplicationMode.SNAPSHOT
            or self.match >= self.snapshot_index
        ):
            self.lowest_rejected, self.reported_end = sys.maxsize, -1
            self._enter(ReplicationMode.REPLICATE)
            self.next = self.match + 1
        return moved

    def rejected(self, prev_index: int, end: int, leader_end: int) -> None:
        """Choose the next position after a rejection of the one at ``prev_index``.

        ``end`` is the follower's last index, or the last one that might match. The
        leader tries that position once, and otherwise steps back. ``match`` can
        decrease, because a follower that lost its disk no longer has its entries.
        """
        is_probe = self.flow is ReplicationMode.PROBE
        self._enter(ReplicationMode.PROBE)
        # Later appends in the pipeline might succeed, unless they start past the end.
        self.is_end_current = is_probe or end < prev_index
        self.match = min(self.match, end)
        self.lowest_rejected = min(self.lowest_rejected, prev_index)
        # Consul rejects compacted positions, so a later one can still match.
        is_untried = end not in (self.reported_end, prev_index) and end <= leader_end
        position = end if is_untried else min(self.lowest_rejected - 1, end)
        self.reported_end = end
        # Position 0 verifies nothing, so it suits only an empty follower.
        self.next = position + 1 if position or not end else 0

    def lost(self, *, retry: bool) -> None:
        """Record that AppendEntries requests to this follower were lost.

        A probe keeps its position, because ``match`` is 0 until one has succeeded. If
        ``retry`` is true, the next request is sent immediately instead of after a
        heartbeat response.
        """
        if self.flow is ReplicationMode.REPLICATE:
            self.begin_probe(self.match)
        self.probe_sent = not retry
        self.is_departing = False

    def await_snapshot(self, now: float) -> None:
        """Wait for a snapshot that reaches the end of the follower's log.

        Consul installs an older one too, and then loses entries and members.
        """
        self._enter(ReplicationMode.AWAIT_SNAPSHOT)
        self.snapshot_index = max(self.reported_end, self.match + 1)
        self.snapshot_sent_at = now

    def begin_snapshot(self, index: int, now: float) -> None:
        """Record that a snapshot up to ``index`` was sent at time ``now``."""
        self._enter(ReplicationMode.SNAPSHOT)
        self.snapshot_index = index
        self.snapshot_sent_at = now

    def begin_probe(self, position: int) -> None:
        """Search for the follower's log position, starting at ``position``."""
        self._enter(ReplicationMode.PROBE)
        self.next = position + 1

    def _enter(self, flow: ReplicationMode) -> None:
        self.flow = flow
        self.epoch += 1
        self.is_end_current = False
        self.probe_sent = False
        self.inflight.clear()
