"""Raft, pure: messages, time and proposals in, ``Ready`` out.

The shell calls ``tick(now)`` when ``next_deadline()`` comes, ``step(message,
now)`` for each message, ``propose(...)`` for commands (after a ``tick`` for what
needs the time: membership, transfer, reads), then takes ``ready()``
and does what ``Ready`` says (its docstring states the order). Pre-vote,
check-quorum with a leader lease, pipelined appends, read index, leadership
transfer, non-voters, single-server membership change.
"""

from __future__ import annotations

from pyconsul.raft import elections, follower
from pyconsul.raft.codec import encode_configuration
from pyconsul.raft.messages import (
    CONFIGURATION,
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
    VoteRequest,
    VoteResponse,
)
from pyconsul.raft.node import Node, Role

_NOTHING = Ready()
_OF_LEADERS = (AppendRequest, HeartbeatRequest, SnapshotRequest)


class Raft(Node):
    """One server of a Raft cluster, as its shell knows it.

    ``configurations`` are the membership entries known from the snapshot and
    the log, oldest first; each holds from the moment it is appended.
    """

    stalled = False
    """The disk takes nothing: nobody stands for election who could not keep its
    own vote."""
    _standing = SoftState()
    """What the shell knows."""

    # --- what the shell may ask -------------------------------------------

    def caught_up(self) -> bool:
        """Tell whether a leader has applied everything of earlier terms."""
        lead = self.leadership
        return lead is not None and self.log.applied >= lead.term_start

    def has_lease(self, now: float) -> bool:
        """Tell whether no other leader can have been elected at ``now``."""
        lead = self.leadership
        if lead is None or lead.handed_over:
            # A voter told to campaign is heard although this leader is alive.
            return False
        return lead.alone() or now - lead.lease_start < self.settings.lease_timeout

    def is_current(self) -> bool:
        """Tell whether a leader's state answers consistent reads without a quorum.

        Every answered write is applied already, and nobody else can write.
        """
        lead = self.leadership
        return lead is not None and lead.alone() and self.caught_up()

    def state_index(self) -> int:
        """Return the index that the FSM stands at; 0 while a leader's snapshot comes.

        The log follows that snapshot at once, the FSM when it has read it.
        """
        return 0 if self.installing else self.log.applied

    def wants_snapshot(self, message: SnapshotRequest) -> bool:
        """Tell whether the snapshot of this request is the next to install."""
        return self.install is message

    def applied_meta(self) -> SnapshotMeta | None:
        """Return what a snapshot of everything applied stands for, if of anything."""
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
        """Return when ``tick`` is next due; ``None``: not before a message."""
        lead = self.leadership
        if lead is not None:
            if lead.alone() and not lead.followers:
                return None
            due = lead.heartbeat_due
            if lead.transfer_target:
                due = min(due, lead.transfer_deadline)
            if lead.commit_waits() and not self.held:
                due = min(due, lead.commit_due)
            return due
        waits = (self.is_voter() or self.leader_id) and not self.stalled
        return self.election_due if waits else None

    # --- inputs -------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Let time pass: elections, heartbeats, the lease."""
        self.now = max(self.now, now)
        lead = self.leadership
        if lead is None:
            if self.stalled:
                return
            voters = self.configuration.voters()
            alone = len(voters) == 1 and self.id in voters
            if alone and self.role is not Role.FOLLOWER:
                return  # its own vote is on its way to the disk
            if alone or (self.now >= self.election_due and self.is_voter()):
                elections.campaign(self, pre=not alone)
            elif self.leader_id and self.now >= self.election_due:
                # It may not stand, but knows that nobody leads it any more.
                self.become_follower(self.term, "")
            return
        if lead.transfer_target and self.now >= lead.transfer_deadline:
            lead.transfer_target = ""
        if not lead.alone() and (
            self.now - lead.lease_start > self.settings.lease_timeout
        ):
            self.become_follower(self.term, "")
        elif self.now >= lead.heartbeat_due:
            self.messages.extend(lead.begin_round(self.now))
            self.reads.extend(lead.confirmed_reads())

    def change_configuration(self, new: Configuration) -> int:
        """Propose a membership that differs in one server; return its index.

        Raises ``NotLeaderError``, or ``ConfigurationError`` when another change
        is under way, this term has committed nothing, or more would change.
        """
        lead = self.leadership
        if lead is None or lead.transfer_target:
            raise NotLeaderError
        if self.configuration_index > self.log.committed:
            raise ConfigurationError("another configuration change is under way")
        if self.log.committed < lead.term_start:
            raise ConfigurationError("the leader has committed nothing in its term")
        old = {s.id: s for s in self.configuration.servers}
        fresh = {s.id: s for s in new.servers}
        changed = [k for k in old.keys() | fresh.keys() if old.get(k) != fresh.get(k)]
        if len(changed) > 1:
            raise ConfigurationError("a change may touch one server only")
        if len(fresh) != len(new.servers):
            raise ConfigurationError("found duplicate ID in configuration")
        if not new.voters():
            raise ConfigurationError("need at least one voter in configuration")
        index = self.propose(encode_configuration(new), CONFIGURATION)
        self.adopt(index, new)
        return index

    def read_index(self, context: int) -> None:
        """Confirm leadership with a quorum; answered in ``Ready.reads``."""
        if self.leadership is None:
            raise NotLeaderError
        self.leadership.want_read(context)

    def transfer_leadership(self, target: str = "") -> str:
        """Hand over to ``target`` or the most advanced voter; return its id."""
        lead = self.leadership
        if lead is None:
            raise NotLeaderError
        others = [v for v in lead.voters if v in lead.followers]
        if target and target not in others:
            raise ConfigurationError(f"{target} is not another voter")
        if not others:
            raise ConfigurationError("there is no other voter")
        chosen = target or max(others, key=lambda v: (lead.followers[v].match, v))
        lead.transfer_target = chosen
        lead.transfer_deadline = self.now + self.settings.election_timeout
        self._maybe_timeout_now()
        return chosen

    def step_down(self) -> None:
        """Stop leading or standing, as when the disk has failed."""
        self.become_follower(self.term, "")

    def stall(self) -> None:
        """Wait until the disk takes something again and ``stalled`` is unset.

        A leader of others lets them elect another. One that is alone leads on: it
        has nobody to fall behind, and reads need no disk.
        """
        self.stalled = True
        if self.leadership is None or not self.leadership.alone():
            self.step_down()

    def bootstrap(self, configuration: Configuration) -> None:
        """Begin the log of a new cluster; raises ``ConfigurationError``.

        Every server that is told so must be told the same configuration.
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

    def appends_lost(self, peer: str, *, retry: bool) -> None:
        """Note that the connection to ``peer`` broke with appends under way.

        It is probed anew: at once with ``retry``, else after its next sign of
        life.
        """
        lead = self.leadership
        if lead is not None and (progress := lead.followers.get(peer)):
            progress.lost(retry=retry)

    def step(self, message: Message, now: float) -> None:
        """Take one message from another server.

        A request gets exactly one answer, in this or a later ``Ready``.
        """
        self.now = max(self.now, now)
        if isinstance(message, TimeoutNow):
            elections.on_timeout_now(self, message)
            return
        if message.term > self.term:
            if isinstance(message, VoteRequest):
                if not message.transfer and elections.leader_is_fresh(self):
                    elections.answer_vote(self, message, granted=False)
                    return
                if not message.pre:
                    self.become_follower(message.term, "")
            elif not (
                isinstance(message, VoteResponse) and message.pre and message.granted
            ):
                self.become_follower(message.term, "")
        elif message.term < self.term:
            if isinstance(message, VoteRequest):
                elections.answer_vote(self, message, granted=False)
            elif isinstance(message, _OF_LEADERS):
                follower.refuse(self, message)
            return
        match message:
            case AppendRequest() | HeartbeatRequest() | SnapshotRequest():
                if self.leadership is not None:
                    # Only a server that lost its memory can lead this term too.
                    follower.refuse(self, message)
                    return
                follower.follow(self, message)
                if isinstance(message, AppendRequest):
                    follower.on_append(self, message)
                elif isinstance(message, HeartbeatRequest):
                    follower.on_heartbeat(self, message)
                else:
                    follower.on_snapshot(self, message)
            case VoteRequest():
                elections.on_vote_request(self, message)
            case VoteResponse():
                elections.on_vote_response(self, message)
            case _:
                self._on_answer(message)

    # --- outputs --------------------------------------------------------------

    def ready(self) -> Ready | None:
        """Return the work that has come up since the last call, if any."""
        if self._rests():
            return None
        ready = Ready()
        self._note_standing(ready)
        if not self.held:
            self._gather(ready)
        if self.messages:
            ready.messages, self.messages = self.messages, []
        return None if ready == _NOTHING else ready

    def _rests(self) -> bool:
        """Tell of a leader that is alone, which is asked most, that it has no work.

        It costs a fifth of finding none.
        """
        lead, log = self.leadership, self.log
        return (
            lead is not None
            and self._standing.leads
            and not lead.followers
            and log.handed == log.last_index
            and log.delivered == log.committed
            and not (self.messages or self.after_persist or self.reads)
            and not (self.lost_term or self.install or lead.has_unsent_reads())
            and self.handed_state.term == self.term
        )

    def _note_standing(self, ready: Ready) -> None:
        """Say who leads where that has changed, and what may be lost by it."""
        known = self._standing
        if self.lost_term:
            last, _ = self.log.last_at_most(self.log.committed, self.lost_term)
            ready.lost_after, self.lost_term = last, 0
        leads = self.caught_up()
        if leads != known.leads or self.leader_id != known.leader:
            self._standing = SoftState(
                term=self.term, leads=leads, leader=self.leader_id
            )
            ready.standing = self._standing

    def _gather(self, ready: Ready) -> None:
        """Take what is to be persisted, sent and applied."""
        lead = self.leadership
        if lead is not None:
            if lead.has_unsent_reads():
                self.messages.extend(lead.begin_round(self.now))
                self.reads.extend(lead.confirmed_reads())
            if lead.followers:
                self.messages.extend(lead.appends(self.now, self.snapshot))
        state = self.handed_state
        if state.term != self.term or state.vote != self.vote:
            self.handed_state = HardState(term=self.term, vote=self.vote)
            ready.hard_state = self.handed_state
        if self.install is not None:
            ready.snapshot, self.install = self.install, None
            self.held = True
        log = self.log
        ready.entries = log.take_unhanded()
        if log.delivered == log.applied and not self.held:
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
        """Note that everything ``ready`` asked to be persisted is durable."""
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
        if ready.entries:
            last = ready.entries[-1]
            self.stable_to(last.index, last.term)

    def stable_to(self, index: int, term: int) -> None:
        """Note that the log is durable up to ``index`` of ``term``."""
        self.log.stable_to(index, term)
        if self.leadership is not None:
            self._maybe_commit()

    def applied_to(self, index: int) -> None:
        """Note that the FSM has applied everything up to ``index``."""
        self.log.applied_to(index)
        self.log.trim(self.settings.cache_entries, self.settings.cache_bytes)
        held = self._configurations
        while len(held) > 1 and held[1][0] <= index:
            held.pop(0)

    def advance(self, ready: Ready) -> None:
        """Do ``persisted`` and ``applied_to`` for a shell that works in place."""
        self.persisted(ready)
        if ready.committed:
            self.applied_to(ready.committed[-1].index)

    def compact(self, meta: SnapshotMeta, first_kept: int) -> None:
        """Note a durable snapshot; forget entries before ``first_kept``."""
        self.snapshot = meta
        self.log.compact(min(first_kept, meta.index + 1), meta.index, meta.term)

    def hold(self) -> None:
        """Let a leader's shell replace log and state; raises ``NotLeaderError``.

        It unsets ``held`` in the end, whatever came of it.
        """
        if self.leadership is None or self.held:
            raise NotLeaderError
        self.held = True

    def restored(self, meta: SnapshotMeta) -> None:
        """Note that a leader's shell replaced log and state by a snapshot.

        Followers get it too: what they had may differ.
        """
        self.log.restore(meta.index, meta.term)
        self.snapshot = meta

    def snapshot_failed(self, peer: str) -> None:
        """Note that a snapshot did not reach ``peer``.

        It is probed again after its next sign of life.
        """
        if self.leadership and (progress := self.leadership.followers.get(peer)):
            progress.begin_probe()
            progress.probe_sent = True

    # --- leading --------------------------------------------------------------------

    def _on_answer(self, message: Message) -> None:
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

    def _maybe_commit(self) -> None:
        lead = self.leadership
        log = self.log
        if lead is None:
            return
        index = lead.quorum_index()
        # Only entries of the own term commit by counting; earlier ones with them.
        if index > log.committed and index >= lead.term_start:
            log.committed = index
            lead.committed(self.now)
            self.messages.extend(lead.farewells(self.now))
            if self.configuration_index <= index and not self.is_voter():
                lead.commit_due = self.now
                self.messages.extend(lead.appends(self.now, self.snapshot))
                self.become_follower(self.term, "")

    def _maybe_timeout_now(self) -> None:
        lead = self.leadership
        if lead is None or not lead.transfer_target:
            return
        progress = lead.followers.get(lead.transfer_target)
        if progress is not None and progress.match == self.log.last_index:
            lead.handed_over = True
            self.messages.append(
                TimeoutNow(sender=self.id, target=lead.transfer_target, term=self.term)
            )
