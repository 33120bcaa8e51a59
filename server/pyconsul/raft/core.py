"""The sans-IO Raft core: takes messages, time and proposals, and outputs ``Ready``.

The driver calls ``tick(now)`` at ``next_deadline()``, ``step(message, now)`` for each
message, and ``propose(...)`` for commands. Operations that depend on the time
(membership changes, transfers, reads) need a ``tick`` first. The driver then calls
``ready()`` and executes the result in the order that ``Ready`` documents.

The core implements pre-vote, check-quorum with a leader lease, pipelined appends, read
index, leadership transfer, non-voters and single-server membership changes.
"""

from __future__ import annotations

import contextlib

from pyconsul.raft import elections, follower
from pyconsul.raft.codec import encode_configuration
from pyconsul.raft.messages import (
    CONFIGURATION,
    NOOP,
    AppendRequest,
    AppendResponse,
    Configuration,
    ConfigurationError,
    Entry,
    HardState,
    HeartbeatRequest,
    HeartbeatResponse,
    Message,
    NotLeaderError,
    Ready,
    SnapshotMeta,
    SnapshotRequest,
    SoftState,
    TimeoutNow,
    TimeoutNowResponse,
    VoteRequest,
    VoteResponse,
)
from pyconsul.raft.node import Node, Role

PADDING_MAX = 1 << 16
"""The most no-ops that a leader appends to reach the end of a follower's log."""

_NOTHING = Ready()
_LEADER_REQUESTS = (AppendRequest, HeartbeatRequest, SnapshotRequest)


class Raft(Node):
    """The Raft algorithm for one server, as a state machine without I/O.

    ``configurations`` lists the membership entries from the snapshot and the log,
    oldest first. Each entry takes effect as soon as it is appended.
    """

    stalled = False
    """Whether the disk is full. The server then does not campaign, because it could not
    persist its own vote.
    """
    _soft_state = SoftState()
    """The term and leader that were last reported to the driver."""

    # --- queries ------------------------------------------------------------

    def caught_up(self) -> bool:
        """Return whether this server is a leader whose FSM is up to date.

        The FSM is up to date once it has applied all entries of earlier terms.
        """
        lead = self.leadership
        return lead is not None and self.log.applied >= lead.term_start

    def has_lease(self, now: float) -> bool:
        """Return whether this server holds the leader lease at ``now``."""
        lead = self.leadership
        if lead is None or lead.transfer_target or lead.timeout_now_sent:
            # A transfer target can win an election while this leader is alive.
            return False
        return (
            lead.is_only_voter or now - lead.lease_start < self.settings.lease_timeout
        )

    def can_read_without_quorum(self) -> bool:
        """Return whether consistent reads can be served without contacting a quorum.

        This is true for a caught-up leader that is the only voter: it has applied every
        acknowledged write, and no other server can write.
        """
        lead = self.leadership
        return lead is not None and lead.is_only_voter and self.caught_up()

    def state_index(self) -> int:
        """Return the FSM's applied index, or 0 while a snapshot is being installed.

        The log switches to the snapshot immediately, but the FSM must first load it.
        """
        return 0 if self.installing else self.log.applied

    def staleness(self, now: float) -> float | None:
        """Return the seconds since the FSM last had every acknowledged write.

        Return ``None`` if the FSM has not caught up with a leader since startup.
        """
        lead = self.leadership
        if lead is not None and self.log.applied >= lead.term_start:
            return 0.0 if self.has_lease(now) else now - lead.lease_start
        current_at = self.freshness.current_at
        return None if current_at is None else now - current_at

    def _update_freshness(self) -> None:
        index = self.state_index()
        self.freshness.on_applied(self.log.term(index) or 0, index)

    def wants_snapshot(self, message: SnapshotRequest) -> bool:
        """Return whether the snapshot in ``message`` is the one that Raft will install
        next.

        ``message`` is a snapshot request from the leader.
        """
        return self.install is message

    def needs_snapshot(self) -> bool:
        """Return whether a follower or a recovery needs a snapshot of this state."""
        lead, log = self.leadership, self.log
        if self.configuration is self.recovered:
            # Unlike pyconsul, a Consul leader does not log the recovered membership.
            return (
                log.applied > self.configuration_index
                and log.term(log.applied) == self.term
            )
        return lead is not None and any(
            log.snapshot_index < index <= log.applied
            for index in lead.awaited_snapshots().values()
        )

    def blocked_followers(self) -> dict[str, int]:
        """Return the followers whose snapshot must reach an index that cannot commit.

        Either the quorum needs such a follower, or its log is too long for padding.
        """
        if (lead := self.leadership) is None:
            return {}
        log, since = self.log, self.now - self.settings.lease_timeout
        return {
            peer: index
            for peer, index in lead.awaited_snapshots().items()
            if lead.followers[peer].snapshot_sent_at < since
            and (
                log.committed < index <= log.stable
                or index > log.last_index + PADDING_MAX
            )
        }

    def applied_meta(self) -> SnapshotMeta | None:
        """Return the metadata for a snapshot of the FSM's current state.

        Return ``None`` if no entry is applied yet or a snapshot is being installed.
        """
        index = self.state_index()
        term = self.log.term(index)
        if not index or term is None:
            return None
        where, configuration = self.applied_configuration()
        return SnapshotMeta(
            index=index,
            term=term,
            configuration=configuration,
            configuration_index=where,
        )

    def next_deadline(self) -> float | None:
        """Return when ``tick`` is next due, or ``None`` if no timer is running."""
        lead = self.leadership
        if lead is not None:
            if lead.is_only_voter and not lead.followers:
                return None
            due = lead.heartbeat_due
            if lead.transfer_target:
                due = min(due, lead.transfer_deadline)
            if lead.has_unsent_commit() and not self.held:
                due = min(due, lead.commit_due)
            return due
        waits = (self.is_voter() or self.leader_id) and not self.stalled
        return self.election_due if waits else None

    # --- inputs -------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Advance the time and handle election, heartbeat and lease timeouts."""
        self.now = max(self.now, now)
        lead = self.leadership
        if lead is None:
            if self.stalled:
                return
            voters = self.configuration.voters()
            alone = len(voters) == 1 and self.id in voters
            if alone and self.role is not Role.FOLLOWER:
                return  # Its own vote is still being persisted.
            if alone or (self.now >= self.election_due and self.is_voter()):
                elections.campaign(self, pre=not alone)
            elif self.leader_id and self.now >= self.election_due:
                # A non-voter cannot campaign, but it forgets the silent leader.
                self.become_follower(self.term, "")
            return
        if lead.transfer_target and self.now >= lead.transfer_deadline:
            lead.transfer_target = ""
        if lead.has_lost_quorum(self.now):
            self.become_follower(self.term, "")
        elif self.now >= lead.heartbeat_due:
            self.messages.extend(lead.begin_round(self.now))
            self.reads.extend(lead.confirmed_reads())

    def change_configuration(self, new: Configuration) -> int:
        """Propose the Raft membership ``new`` and return the log index of its entry.

        Raises ``NotLeaderError`` if this server is not the leader or is transferring
        leadership. Raises ``ConfigurationError`` if ``new`` is invalid or differs from
        the current membership in more than one server, if another change is in
        progress, or if the leader has not committed an entry in its term yet.
        """
        lead = self.leadership
        if lead is None or lead.transfer_target:
            raise NotLeaderError
        if self.configuration_index > self.log.committed:
            raise ConfigurationError("another configuration change is in progress")
        if self.log.committed < lead.term_start:
            raise ConfigurationError("the leader has committed nothing in its term")
        old = {s.id: s for s in self.configuration.servers}
        fresh = {s.id: s for s in new.servers}
        changed = [k for k in old.keys() | fresh.keys() if old.get(k) != fresh.get(k)]
        if len(changed) > 1:
            raise ConfigurationError(
                "a configuration change can affect only one server"
            )
        if len(fresh) != len(new.servers):
            raise ConfigurationError("found duplicate ID in configuration")
        if not new.voters():
            raise ConfigurationError("need at least one voter in configuration")
        index = self.propose(encode_configuration(new), CONFIGURATION)
        self.adopt(index, new)
        return index

    def read_index(self, context: int) -> None:
        """Start confirming with a quorum that this server is still the leader, for a
        read.

        ``context`` identifies the read. Once it is confirmed, the read appears in
        ``Ready.reads``.
        """
        if self.leadership is None:
            raise NotLeaderError
        self.leadership.want_read(context)

    def transfer_leadership(self, target: str = "") -> str:
        """Start transferring leadership to a voter and return that voter's server ID.

        An empty ``target`` selects the voter with the most complete log.
        """
        lead = self.leadership
        if lead is None:
            raise NotLeaderError
        others = [v for v in lead.voters if v in lead.followers]
        if target and target not in others:
            raise ConfigurationError(f"{target} is not another voter")
        if not others:
            raise ConfigurationError("there is no other voter")
        chosen = target or max(others, key=lambda v: (lead.followers[v].match, v))
        lead.transfer_target, lead.is_target_notified = chosen, False
        lead.is_any_target = not target
        lead.transfer_deadline = self.now + self.settings.election_timeout
        self._maybe_timeout_now()
        return chosen

    def step_down(self) -> None:
        """Become a follower with no known leader, for example after a disk failure."""
        self.become_follower(self.term, "")

    def stall(self) -> None:
        """Stop starting elections, because this server's disk is full.

        Elections resume when the caller sets the ``stalled`` attribute to false. A
        leader steps down so that the other voters can elect a new leader. A leader that
        is the only voter remains the leader, because it can still serve reads.
        """
        self.stalled = True
        if self.leadership is None or not self.leadership.is_only_voter:
            self.step_down()

    def bootstrap(self, configuration: Configuration) -> None:
        """Write the first log entry of a new cluster; can raise ``ConfigurationError``.

        Every server that bootstraps must be given the same configuration.
        """
        if self.log.last_index or self.log.snapshot_index or self.term:
            raise ConfigurationError("bootstrap only works on new clusters")
        if not configuration.voters():
            raise ConfigurationError("a cluster needs at least one voter")
        self.become_follower(1, "")
        data = encode_configuration(configuration)
        self.log.append([Entry(1, 1, CONFIGURATION, data)])
        self.adopt(1, configuration)
        self.reset_election_timer()
        spread = self.settings.founding_spread
        if spread is not None:
            # There is no leader to wait for.
            self.election_due = self.now + spread * self._rng.random()

    def can_log_recovery(self, term: int) -> bool:
        """Return whether a recovery has had no election since it skipped ``term``."""
        is_unused = (
            self.term == term and not self.vote and self.last_leader_contact is None
        )
        return is_unused and self.configuration is self.recovered

    def log_recovery(self, term: int) -> None:
        """Append the recovered membership in ``term``, unless an election has begun.

        pyconsul 0.6 does that in every recovery, so its log would otherwise always win.
        """
        members, index = self.configuration, self.log.last_index + 1
        if self.can_log_recovery(term):
            data = encode_configuration(members)
            self.log.append([Entry(index, term, CONFIGURATION, data)])
            self.adopt(index, Configuration(servers=members.servers))

    def appends_lost(self, peer: str, *, retry: bool) -> None:
        """Record that the connection to ``peer`` broke with AppendEntries requests in
        flight.

        The leader then probes the peer's log position again. If ``retry`` is true, it
        does so immediately. Otherwise it waits for the peer's next heartbeat response.
        """
        lead = self.leadership
        if lead is not None and (progress := lead.followers.get(peer)):
            progress.lost(retry=retry)

    def step(self, message: Message, now: float) -> None:
        """Process one message from another server.

        Each request gets exactly one response, in the next or a later ``Ready``.
        """
        self.now = max(self.now, now)
        if isinstance(message, TimeoutNow):
            elections.on_timeout_now(self, message)
            return
        if message.term > self.term:
            if isinstance(message, VoteRequest):
                # A leader that campaigns has stepped down. Observed: Consul can still
                # send its heartbeats.
                is_released = message.transfer or message.sender == self.leader_id
                if not is_released and elections.has_live_leader(self):
                    elections.respond_to_vote(self, message, granted=False)
                    return
                if not message.pre:
                    self.become_follower(message.term, "")
            elif not (
                isinstance(message, VoteResponse) and message.pre and message.granted
            ):
                self.become_follower(message.term, "")
        elif message.term < self.term:
            if isinstance(message, VoteRequest):
                elections.respond_to_vote(self, message, granted=False)
            elif isinstance(message, _LEADER_REQUESTS):
                follower.reject(self, message)
            return
        match message:
            case AppendRequest() | HeartbeatRequest() | SnapshotRequest():
                if self.leadership is not None:
                    # Only a server that lost its state can also lead this term.
                    follower.reject(self, message)
                    return
                follower.follow(self, message)
                if isinstance(message, AppendRequest):
                    follower.on_append(self, message)
                elif isinstance(message, HeartbeatRequest):
                    follower.on_heartbeat(self, message)
                else:
                    follower.on_snapshot(self, message)
                self._update_freshness()
            case VoteRequest():
                elections.on_vote_request(self, message)
            case VoteResponse():
                elections.on_vote_response(self, message)
            case _:
                self._on_response(message)

    # --- outputs --------------------------------------------------------------

    def ready(self) -> Ready | None:
        """Return the work that has accumulated since the last call, or ``None`` if
        there is none.

        The work includes entries to persist, messages to send and entries to apply.
        """
        if self._is_idle():
            return None
        ready = Ready()
        self._report_soft_state(ready)
        if not self.held:
            self._gather(ready)
        if self.messages:
            ready.messages, self.messages = self.messages, []
        return None if ready == _NOTHING else ready

    def _is_idle(self) -> bool:
        """Return whether this is an idle leader of a single-server cluster.

        This is a fast path for the most frequent case. The test is five times as fast
        as collecting the pending work.
        """
        lead, log = self.leadership, self.log
        return (
            lead is not None
            and self._soft_state.leads
            and not lead.followers
            and log.submitted == log.last_index
            and log.delivered == log.committed
            and not (self.messages or self.after_persist or self.reads)
            and not (self.lost_term or self.install or lead.has_unsent_reads())
            and self.submitted_state.term == self.term
        )

    def _report_soft_state(self, ready: Ready) -> None:
        """Record leadership changes in ``ready``, the next batch of work for the
        driver.

        ``ready.standing`` is set if the leader has changed. If this server has lost
        leadership, ``ready.lost_after`` is set to the index of the last entry that is
        known to be committed from its term or earlier. A new leader might overwrite
        later entries.
        """
        known = self._soft_state
        if self.lost_term:
            last, _ = self.log.last_at_most(self.log.committed, self.lost_term)
            ready.lost_after, self.lost_term = last, 0
        leads = self.caught_up()
        if leads != known.leads or self.leader_id != known.leader:
            self._soft_state = SoftState(
                term=self.term, leads=leads, leader=self.leader_id
            )
            ready.standing = self._soft_state

    def _gather(self, ready: Ready) -> None:
        """Fill ``ready`` with the pending log work and confirmed reads.

        This covers the hard state, snapshot and entries to persist, and the committed
        entries to apply. On a leader, it also queues the appends for followers.
        """
        lead = self.leadership
        if lead is not None:
            if lead.has_unsent_reads():
                self.messages.extend(lead.begin_round(self.now))
                self.reads.extend(lead.confirmed_reads())
            if lead.followers:
                self.messages.extend(lead.appends(self.now, self.snapshot))
        state = self.submitted_state
        if state.term != self.term or state.vote != self.vote:
            self.submitted_state = HardState(term=self.term, vote=self.vote)
            ready.hard_state = self.submitted_state
        if self.install is not None:
            ready.snapshot, self.install = self.install, None
            self.held = True
        log = self.log
        ready.entries = log.take_unsubmitted()
        if log.committed > log.delivered == log.applied and not self.held:
            ready.committed = log.entries(
                log.delivered + 1,
                min(log.committed, log.stable),
                self.settings.max_apply_entries,
                self.settings.max_apply_bytes,
            )
            if ready.committed:
                log.delivered = ready.committed[-1].index
        if self.after_persist:
            ready.after_persist, self.after_persist = self.after_persist, []
        if self.reads:
            ready.reads, self.reads = self.reads, []

    def persisted(self, ready: Ready) -> None:
        """Record that the driver has written the batch of work ``ready`` to disk.

        This covers the batch's snapshot, term, vote and log entries.
        """
        state = ready.hard_state
        if state is not None:
            self.durable_term = state.term
        if (
            state is not None
            and self.role is Role.CANDIDATE
            and state.term == self.term
            and state.vote == self.id
        ):
            elections.count_vote(self, self.id, granted=True)
        if ready.snapshot is not None:
            self.held = False
            self.installing = self.install is not None
            self._update_freshness()
        if ready.entries:
            last = ready.entries[-1]
            self.stable_to(last.index, last.term)

    def stable_to(self, index: int, term: int) -> None:
        """Record that the log is durable up to ``index`` in ``term``."""
        self.log.stable_to(index, term)
        if self.leadership is not None:
            self._maybe_commit()
            self._maybe_timeout_now()

    def applied_to(self, index: int) -> None:
        """Record that the FSM has applied all entries up to ``index``."""
        self.log.applied_to(index)
        if self.leadership is None:
            self._update_freshness()
        self.log.trim(self.settings.cache_entries, self.settings.cache_bytes)
        held = self._configurations
        while len(held) > 1 and held[1][0] <= index:
            held.pop(0)

    def compact(self, meta: SnapshotMeta, first_kept: int) -> None:
        """Record that the snapshot ``meta`` is on disk, and compact the Raft log.

        The log entries before index ``first_kept`` are discarded.
        """
        self.snapshot = meta
        self.log.compact(min(first_kept, meta.index + 1), meta.index, meta.term)

    def hold(self) -> None:
        """Make the leader reject proposals while a user's snapshot is restored.

        This method sets ``self.held`` to true. The caller must set it back to false
        afterwards, even if the restore fails. Raises ``NotLeaderError`` if this server
        is not the leader or ``self.held`` is already true.
        """
        if self.leadership is None or self.held:
            raise NotLeaderError
        self.held = True

    def restored(self, meta: SnapshotMeta) -> None:
        """Record that a user's restore has replaced the leader's log and state.

        ``meta`` describes the restored snapshot. The leader then sends it to the
        followers, because their state might differ.
        """
        self.log.restore(meta.index, meta.term)
        self.snapshot = meta

    def snapshot_failed(self, peer: str) -> None:
        """Record that sending a snapshot to ``peer`` failed.

        The peer is probed again after its next heartbeat response.
        """
        if self.leadership and (progress := self.leadership.followers.get(peer)):
            self.leadership.probe_again(progress)
            progress.probe_sent = True

    # --- leader ---------------------------------------------------------------------

    def _on_response(self, message: Message) -> None:
        lead = self.leadership
        if lead is None:
            return
        if isinstance(message, AppendResponse):
            if lead.on_append_response(message):
                self._maybe_commit()
                self._maybe_timeout_now()
        elif isinstance(message, HeartbeatResponse):
            probe = lead.on_heartbeat_response(message, self.now)
            if probe is not None:
                self.messages.append(probe)
            self.reads.extend(lead.confirmed_reads())
            if index := lead.awaited_snapshots().get(message.sender):
                self._pad_log(index)
        elif isinstance(message, TimeoutNowResponse) and not message.accepted:
            if progress := lead.followers.get(message.sender):
                progress.is_departing = True
            if message.sender == lead.transfer_target:
                successors = lead.successors() if lead.is_any_target else ()
                lead.transfer_target = successors[0] if successors else ""
                lead.is_target_notified = False
                self._maybe_timeout_now()

    def _pad_log(self, index: int) -> None:
        """Append no-ops, so that a snapshot can reach ``index`` without any writes."""
        missing = index - self.log.last_index
        if 0 < missing <= PADDING_MAX:
            with contextlib.suppress(NotLeaderError):
                count = min(missing, self.settings.max_append_entries)
                self.propose_many([b""] * count, NOOP)

    def _maybe_commit(self) -> None:
        lead = self.leadership
        log = self.log
        if lead is None:
            return
        index = lead.quorum_index()
        # Only current-term entries commit by majority; earlier entries follow.
        if index > log.committed and index >= lead.term_start:
            log.committed = index
            lead.committed(self.now)
            self.messages.extend(lead.removal_appends(self.now))
            if self.configuration_index <= index and not self.is_voter():
                lead.commit_due = self.now
                self.messages.extend(lead.appends(self.now, self.snapshot))
                self.become_follower(self.term, "")

    def _maybe_timeout_now(self) -> None:
        lead = self.leadership
        # A second request would make the target start a second election.
        if lead is None or not lead.transfer_target or lead.is_target_notified:
            return
        progress, log = lead.followers.get(lead.transfer_target), self.log
        # An uncommitted write would fail with an unknown outcome.
        if progress is not None and progress.match == log.last_index == log.committed:
            lead.is_target_notified = lead.timeout_now_sent = True
            self.messages.append(
                TimeoutNow(sender=self.id, target=lead.transfer_target, term=self.term)
            )
