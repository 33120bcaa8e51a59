"""The leader's state: follower progress, heartbeat rounds and pending reads (sans-IO).

A *round* is one numbered broadcast of heartbeats. A response to round ``r`` proves that
the follower still accepted this leader when round ``r`` was *sent*. The round number is
therefore enough to renew the leader lease, to detect a lost quorum, and to confirm
consistent reads.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable

from pyconsul.raft.log import RaftLog
from pyconsul.raft.messages import (
    AppendRequest,
    AppendResponse,
    Configuration,
    HeartbeatRequest,
    HeartbeatResponse,
    Message,
    ReadState,
    Settings,
    SnapshotMeta,
    SnapshotRequest,
)
from pyconsul.raft.quorum import quorum_value
from pyconsul.raft.tracker import Progress, ReplicationMode


class Leadership:
    """The leader's state for one term, from its election until it steps down."""

    def __init__(
        self,
        server_id: str,
        term: int,
        log: RaftLog,
        settings: Settings,
        now: float,
    ) -> None:
        self.id = server_id
        self.term = term
        self.log = log
        self.settings = settings
        self.term_start = log.last_index + 1
        self.followers: dict[str, Progress] = {}
        self._departing: dict[str, tuple[Progress, int]] = {}
        """The removed servers whose removal is not committed yet, by server ID.

        Each value is the server's replication progress and the log index of its
        removal.
        """
        self.voters: frozenset[str] = frozenset()
        self.is_only_voter = False
        """Whether this leader is the only voter."""
        self.round = 0
        self.lease_start = now
        self._stalled_at = -math.inf
        self.heartbeat_due = now
        self.commit_due = now
        """When to send the commit index to followers if no append has carried it."""
        self.transfer_target = ""
        self.transfer_deadline = 0.0
        self.is_any_target = False
        """Whether another voter can replace a target that rejects the transfer."""
        self.is_target_notified = False
        self.timeout_now_sent = False
        """Whether a ``TimeoutNow`` was sent, which voids the lease for this term."""
        self._rounds: deque[tuple[int, float]] = deque()
        self._unsent_reads: list[int] = []
        self._reads: deque[tuple[int, int, int]] = deque()

    def adopt(self, configuration: Configuration, now: float) -> None:
        """Update the set of followers to match a new Raft configuration.

        The leader starts replicating to added servers and stops regular replication to
        removed servers.
        """
        if self.is_only_voter:
            # A sole voter sends no rounds, so give new voters a full lease period.
            self.lease_start = now
            self.heartbeat_due = now
        self.voters = configuration.voters()
        self.is_only_voter = len(self.voters) == 1 and self.id in self.voters
        members = {s.id for s in configuration.servers if s.id != self.id}
        for gone in self.followers.keys() - members:
            self._departing[gone] = self.followers.pop(gone), self.log.last_index
        for server_id in sorted(members - self.followers.keys()):
            self._departing.pop(server_id, None)
            self.followers[server_id] = Progress(
                self.log.last_index + 1, self.settings.max_inflight
            )

    def quorum_index(self) -> int:
        """Return the highest index that a majority of voters has stored durably."""
        if self.is_only_voter:
            return self.log.stable
        return int(quorum_value(self._match(v) for v in self.voters))

    def _match(self, voter: str) -> int:
        if voter == self.id:
            return self.log.stable
        progress = self.followers.get(voter)
        return progress.match if progress else 0

    def successors(self) -> list[str]:
        """Return the voters that can take over, the most complete log first."""
        return sorted(
            (
                peer
                for peer, progress in self.followers.items()
                if peer in self.voters
                and progress.flow is ReplicationMode.REPLICATE
                and not progress.is_departing
            ),
            key=self._match,
            reverse=True,
        )

    # --- rounds: heartbeats, lease, reads -------------------------------

    def begin_round(self, now: float) -> Iterable[Message]:
        """Yield one heartbeat for each follower, all with the next round number.

        The responses repeat the round number, which shows which heartbeat they
        acknowledge.
        """
        self.round += 1
        self._rounds.append((self.round, now))
        for context in self._unsent_reads:
            index = max(self.log.committed, self.term_start)
            self._reads.append((self.round, context, index))
        self._unsent_reads.clear()
        self.heartbeat_due = now + self.settings.heartbeat_interval
        for peer in self.followers:
            yield HeartbeatRequest(
                sender=self.id,
                target=peer,
                term=self.term,
                round=self.round,
                commit=self.log.committed,
            )

    def has_lost_quorum(self, now: float) -> bool:
        """Return whether the leader must step down because no quorum responds.

        An expired leader lease is not sufficient, because the cause might be a pause of
        this process. After a pause, the followers get the usual time to respond to new
        heartbeats. The extra wait is safe, because reads require a valid lease.
        """
        settings, silent_s = self.settings, now - self.lease_start
        if self.is_only_voter or silent_s <= settings.lease_timeout:
            return False
        if silent_s > 2 * settings.election_timeout:
            return True  # The followers have started an election.
        if now - self.heartbeat_due > settings.heartbeat_interval:
            self._stalled_at = now
        asked_at = max(self._rounds[0][1] if self._rounds else now, self._stalled_at)
        return now - asked_at >= settings.lease_timeout - settings.heartbeat_interval

    def want_read(self, context: int) -> None:
        """Queue a consistent read until a quorum confirms this server's leadership.

        The responses to the next heartbeats provide the confirmation. ``context``
        identifies the read.
        """
        self._unsent_reads.append(context)

    def has_unsent_reads(self) -> bool:
        """Return whether a consistent read needs heartbeats that are still unsent."""
        return bool(self._unsent_reads)

    def confirmed_reads(self) -> list[ReadState]:
        """Return the pending reads that a quorum's heartbeat responses have confirmed.

        This also renews the leader lease from the time when the last confirmed
        heartbeat round was sent.
        """
        confirmed = int(
            quorum_value(
                self.round
                if v == self.id
                else (p.round if (p := self.followers.get(v)) else 0)
                for v in self.voters
            )
        )
        while self._rounds and self._rounds[0][0] <= confirmed:
            self.lease_start = max(self.lease_start, self._rounds.popleft()[1])
        reads: list[ReadState] = []
        while self._reads and self._reads[0][0] <= confirmed:
            _, context, index = self._reads.popleft()
            reads.append(ReadState(context, index))
        return reads

    # --- appends ---------------------------------------------------------

    def committed(self, now: float) -> None:
        """Schedule sending the new commit index to the followers."""
        if self.commit_due <= now:
            self.commit_due = now + self.settings.commit_interval

    def removal_appends(self, now: float) -> list[Message]:
        """Return the AppendEntries requests that tell removed servers of their removal.

        Each server gets one such request once its removal is committed, provided that
        its log position is known (the ``REPLICATE`` mode). A server that learns of its
        removal can leave immediately and will not start an election.
        """
        out: list[Message] = []
        for peer, (progress, index) in sorted(self._departing.items()):
            if index > self.log.committed:
                continue
            del self._departing[peer]
            if progress.flow is ReplicationMode.REPLICATE:
                message = self._append(peer, progress, now)
                if message is not None:
                    out.append(message)
        return out

    def has_unsent_commit(self) -> bool:
        """Return whether any follower still needs to be sent the commit index."""
        committed = self.log.committed
        for progress in self.followers.values():
            if progress.sent_commit < committed and not progress.paused():
                return True
        return False

    def appends(self, now: float, snapshot: SnapshotMeta | None) -> list[Message]:
        """Return all AppendEntries and snapshot requests that the leader can send now.

        ``snapshot`` describes the latest snapshot. It is sent to followers that need
        entries which log compaction has deleted.
        """
        out: list[Message] = []
        tell_commit = now >= self.commit_due
        for peer, progress in self.followers.items():
            while not progress.paused():
                behind = progress.next <= self.log.last_index
                stale_commit = tell_commit and progress.sent_commit < self.log.committed
                probing = progress.flow is ReplicationMode.PROBE
                if not behind and not stale_commit and not probing:
                    break
                if message := self._append(peer, progress, now):
                    out.append(message)
            if (
                progress.flow is ReplicationMode.AWAIT_SNAPSHOT
                and snapshot is not None
                and snapshot.index >= progress.snapshot_index
            ):
                progress.begin_snapshot(snapshot.index, now)
                out.append(
                    SnapshotRequest(
                        sender=self.id, target=peer, term=self.term, meta=snapshot
                    )
                )
        return out

    def awaited_snapshots(self) -> dict[str, int]:
        """Return the index that a new snapshot must reach for each waiting follower."""
        return {
            peer: progress.snapshot_index
            for peer, progress in self.followers.items()
            if progress.flow is ReplicationMode.AWAIT_SNAPSHOT
        }

    def probe_again(self, progress: Progress) -> None:
        """Find out whether a follower needs a snapshot, and how far it must reach."""
        progress.begin_probe(max(self.log.snapshot_index, progress.match, 1))

    def _append(self, peer: str, progress: Progress, now: float) -> Message | None:
        """Return the next append, or prepare a snapshot if no append is possible."""
        log = self.log
        prev = progress.next - 1
        prev_term = log.term(prev)
        if (
            prev_term is None
            or progress.next < log.first_index
            or prev < progress.match
        ):
            if progress.is_end_current:
                progress.await_snapshot(now)
            else:
                self.probe_again(progress)
                progress.probe_sent = progress.next - 1 == progress.lowest_rejected
            return None
        # Stepping back can take thousands of probes, so they must be small.
        is_stepping_back = prev < progress.reported_end
        entries = log.entries(
            progress.next,
            log.last_index,
            1 if is_stepping_back else self.settings.max_append_entries,
            self.settings.max_append_bytes,
        )
        progress.sent(prev + len(entries), len(entries))
        progress.sent_commit = log.committed
        return AppendRequest(
            sender=self.id,
            target=peer,
            term=self.term,
            prev_index=prev,
            prev_term=prev_term,
            entries=entries,
            commit=log.committed,
            epoch=progress.epoch,
        )

    def on_append_response(self, message: AppendResponse) -> bool:
        """Update a follower's progress; return whether its match index advanced."""
        progress = self.followers.get(message.sender)
        if progress is None:
            return False
        if message.success:
            progress.known_commit = max(progress.known_commit, message.commit)
            return progress.accepted(min(message.index, self.log.last_index))
        if message.epoch == progress.epoch:
            progress.rejected(message.index, message.hint_index, self.log.last_index)
        return False

    def on_heartbeat_response(
        self, message: HeartbeatResponse, now: float
    ) -> Message | None:
        """Record a follower's heartbeat response.

        If earlier appends might have been lost, return an empty append that checks the
        follower's log position. Otherwise return ``None``.
        """
        progress = self.followers.get(message.sender)
        if progress is None:
            return None
        progress.round = max(progress.round, min(message.round, self.round))
        if progress.flow is ReplicationMode.SNAPSHOT:
            if now - progress.snapshot_sent_at >= self.settings.snapshot_retry:
                self.probe_again(progress)
            return None
        if progress.flow is ReplicationMode.AWAIT_SNAPSHOT:
            # The follower might have restarted with another log.
            if now - progress.snapshot_sent_at >= self.settings.election_timeout:
                self.probe_again(progress)
            return None
        progress.probe_sent = False
        if progress.flow is ReplicationMode.PROBE:
            return None
        lost = progress.inflight and progress.match < self.log.last_index
        if not lost and progress.known_commit >= self.log.committed:
            return None
        if len(progress.inflight) >= progress.max_inflight:
            progress.inflight.popleft()
        prev = progress.next - 1
        prev_term = self.log.term(prev)
        if prev_term is None:
            return None
        progress.sent_commit = self.log.committed
        return AppendRequest(
            sender=self.id,
            target=message.sender,
            term=self.term,
            prev_index=prev,
            prev_term=prev_term,
            commit=self.log.committed,
            epoch=progress.epoch,
        )
