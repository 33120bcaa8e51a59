"""The Raft state that a server has in every role: follower, candidate and leader."""

from __future__ import annotations

import random
from bisect import insort
from collections.abc import Sequence
from enum import Enum
from operator import itemgetter

from pyconsul.raft.freshness import Freshness
from pyconsul.raft.log import RaftLog
from pyconsul.raft.messages import (
    COMMAND,
    VOTER,
    Configuration,
    Entry,
    HardState,
    Message,
    NotLeaderError,
    ReadState,
    Settings,
    SnapshotMeta,
    SnapshotRequest,
)
from pyconsul.raft.replication import Leadership


class Role(Enum):
    """A server's Raft role; the values are the names that Consul displays."""

    FOLLOWER = "Follower"
    PRE_CANDIDATE = "PreCandidate"
    CANDIDATE = "Candidate"
    LEADER = "Leader"


class Node:
    """A server's Raft term, log and membership, and its pending messages and reads."""

    def __init__(
        self,
        server_id: str,
        log: RaftLog,
        *,
        hard_state: HardState | None = None,
        configurations: Sequence[tuple[int, Configuration]] = (),
        snapshot: SnapshotMeta | None = None,
        settings: Settings | None = None,
        rng: random.Random,
        now: float,
    ) -> None:
        state = hard_state or HardState()
        self.id = server_id
        self.log = log
        self.settings = settings or Settings()
        self.term: int = state.term
        self.vote: str = state.vote
        self.role = Role.FOLLOWER
        self.leader_id = ""
        self.leadership: Leadership | None = None
        self.snapshot = snapshot
        self.last_leader_contact: float | None = None
        self.freshness = Freshness()
        self.elections = 0
        """The number of elections started; a pre-vote and its vote count as one."""
        self._configurations = list(configurations) or [(0, Configuration())]
        self.recovered: Configuration | None = None
        """The membership from an outage recovery, until the log or snapshot has it."""
        self._rng = rng
        self.now = now
        self.votes: dict[str, bool] = {}
        self.submitted_state = state
        self.durable_term = state.term
        """The term stored on disk; heartbeat responses never claim a later term."""
        self.transfer_term = 0
        """The latest term whose election a leadership transfer requested."""
        self.lost_term = 0
        """The term in which leadership was lost, until it is reported to the driver."""
        self.held = False
        """Whether the log and state are being replaced by a snapshot.

        On a follower, this is true while the driver installs the leader's snapshot. On
        a leader, it is true from a call to ``hold`` until the driver clears it. While
        it is true, ``ready`` returns no entries to persist or apply.
        """
        self.is_departing = False
        """Whether this server is stopping or leaving, and so avoids the leadership."""
        self.election_due = 0.0
        # Before a restart, this server may have confirmed a leader's lease.
        self.promised_until = now + self.settings.lease_timeout if state.term else now
        # The output for the next ``Ready``.
        self.install: SnapshotRequest | None = None
        self.installing = False
        """Whether the log was reset to a snapshot that the FSM has not loaded yet."""
        self.messages: list[Message] = []
        self.after_persist: list[Message] = []
        self.reads: list[ReadState] = []
        self.reset_election_timer()

    @property
    def configuration(self) -> Configuration:
        """The latest membership, committed or not."""
        return self._configurations[-1][1]

    @property
    def configuration_index(self) -> int:
        """The log index of the latest membership entry."""
        return self._configurations[-1][0]

    def applied_configuration(self) -> tuple[int, Configuration]:
        """Return the Raft configuration as of the last applied entry.

        The result is the log index of the configuration entry and the configuration.
        """
        latest = self._configurations[0]
        for index, configuration in self._configurations:
            if index <= self.log.applied:
                latest = (index, configuration)
        return latest

    def is_voter(self) -> bool:
        """Return whether this server can start an election.

        The result is true for a voter. It is also true for a former voter whose
        demotion or removal is not committed yet. The other servers might lack that log
        entry, and then only this server could win an election (Raft thesis, section
        4.2.2).
        """
        own = self.configuration.get(self.id)
        if own is not None and own.suffrage == VOTER:
            return True
        return self.configuration_index > self.log.committed and any(
            self.id in held.voters() for _, held in self._configurations
        )

    def propose(self, data: bytes, type: int = COMMAND) -> int:
        """Append one entry; return its index. Raises ``NotLeaderError``."""
        return self.propose_many((data,), type)

    def propose_many(
        self,
        batch: Sequence[bytes],
        type: int = COMMAND,
        *,
        extensions: Sequence[bytes] = (),
    ) -> int:
        """Append a log entry for each item of ``batch``; return the first new index.

        ``extensions`` is either empty or gives, for each entry, the bytes that identify
        it as a chunk of a large command.
        """
        lead = self.leadership
        if lead is None or lead.transfer_target or self.held:
            raise NotLeaderError
        term = self.term
        first = self.log.last_index + 1
        if extensions:
            entries = [
                Entry(first + at, term, type, data, extensions[at])
                for at, data in enumerate(batch)
            ]
        else:
            entries = [
                Entry(at, term, type, data) for at, data in enumerate(batch, first)
            ]
        self.log.append(entries)
        return first

    def become_follower(self, term: int, leader: str) -> None:
        """Become a follower in ``term``; ``leader`` is "" if no leader is known."""
        if self.role is not Role.FOLLOWER:
            self.reset_election_timer()
        if (lead := self.leadership) is not None:
            if self.log.applied >= lead.term_start:
                led_at = self.now if lead.is_only_voter else lead.lease_start
                self.freshness.on_step_down(led_at)
            self.last_leader_contact = self.now
            self.lost_term = self.term
        if term > self.term:
            self.term = term
            self.vote = ""
        self.role = Role.FOLLOWER
        self.leader_id = leader
        self.leadership = None

    def reset_election_timer(self) -> None:
        """Restart the election timer with a new random timeout."""
        timeout = self.settings.election_timeout
        self.election_due = self.now + timeout * (1 + self._rng.random())
        if self.is_departing:
            self.election_due += timeout

    def depart(self) -> None:
        """Reject leadership transfers, and campaign only after all other voters.

        The server still campaigns, because it might have the only log that can win.
        """
        if not self.is_departing:
            self.is_departing = True
            self.election_due += self.settings.election_timeout

    def adopt(self, index: int, configuration: Configuration) -> None:
        """Switch to the membership in a newly appended configuration entry."""
        self._configurations.append((index, configuration))
        if self.leadership is not None:
            self.leadership.adopt(configuration, self.now)

    def truncate_from(self, index: int) -> None:
        """Delete log entries from ``index`` on, and undo their membership changes."""
        self.log.truncate_from(index)
        self._configurations = [
            (min(at, index - 1), members)
            for at, members in self._configurations
            if at < index or members is self.recovered
        ]

    def recover(self, recovery: SnapshotMeta) -> None:
        """Use the membership that an operator set when the log ended at ``recovery``.

        It is not a log entry, because that would need a new term, in which a shorter
        log could win the election. Later membership entries replace it.
        """
        log, self.recovered = self.log, recovery.configuration
        if log.snapshot_index <= recovery.index and log.snapshot_term <= recovery.term:
            index, _ = log.last_at_most(recovery.index, recovery.term)
            insort(self._configurations, (index, self.recovered), key=itemgetter(0))

    def is_recovery_stored(self) -> bool:
        """Return whether a restart no longer needs the call to ``recover``."""
        if self.snapshot is not None and self.snapshot.configuration is self.recovered:
            return True
        return not self.installing and not any(
            members is self.recovered for _, members in self._configurations
        )

    def replace_log(self, meta: SnapshotMeta) -> None:
        """Reset the log and the Raft configuration to match an installed snapshot."""
        self.log.restore(meta.index, meta.term)
        self._configurations = [(meta.configuration_index, meta.configuration)]
        self.snapshot = meta
