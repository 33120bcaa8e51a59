"""The data types of the Raft core: entries, messages, configuration and ``Ready``.

Indexes start at 1, and 0 means none. Times are seconds on the driver's clock. Entry
types have the same numbers as in Consul's log.
"""

from __future__ import annotations

import msgspec

COMMAND = 0
NOOP = 1
BARRIER = 4
CONFIGURATION = 5

VOTER = 0
NONVOTER = 1
STAGING = 2


class Entry(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A Raft log entry. A configuration entry's ``data`` is msgpack.

    If ``data`` is one chunk of a large command, ``extensions`` identifies the chunk.
    """

    index: int
    term: int
    type: int
    data: bytes
    extensions: bytes = b""


class Peer(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A server in the Raft cluster; ``suffrage`` is VOTER, NONVOTER or STAGING."""

    id: str
    address: str
    suffrage: int = VOTER


class Configuration(msgspec.Struct, frozen=True, kw_only=True):
    """The membership of a Raft cluster."""

    servers: tuple[Peer, ...] = ()

    def voters(self) -> frozenset[str]:
        """Return the IDs of the servers that count toward a quorum."""
        return frozenset(s.id for s in self.servers if s.suffrage == VOTER)

    def get(self, server_id: str) -> Peer | None:
        """Return the server with this ID, or ``None`` if it is not a member."""
        for server in self.servers:
            if server.id == server_id:
                return server
        return None

    def with_server(self, server: Peer) -> Configuration:
        """Return this configuration with ``server`` added or replaced."""
        kept = [s for s in self.servers if s.id != server.id]
        if len(kept) == len(self.servers):
            return Configuration(servers=(*kept, server))
        return Configuration(
            servers=tuple(server if s.id == server.id else s for s in self.servers)
        )

    def without(self, server_id: str) -> Configuration:
        """Return a copy of this configuration without the server ``server_id``."""
        return Configuration(
            servers=tuple(s for s in self.servers if s.id != server_id)
        )


class HardState(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The term and vote, which must be durable before a response is sent."""

    term: int = 0
    vote: str = ""


class SnapshotMeta(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot's metadata: its last log index and term, and its configuration."""

    index: int
    term: int
    configuration: Configuration = Configuration()
    configuration_index: int = 0


class Message(msgspec.Struct, frozen=True, kw_only=True):
    """The base of all Raft messages; ``sender`` and ``target`` are server IDs.

    ``tag`` is the transport's ID for a request and is copied to its response.
    """

    sender: str
    target: str
    term: int
    tag: int = 0


class AppendRequest(Message, frozen=True, kw_only=True):
    """Raft's AppendEntries request.

    It carries the entries that follow the entry at ``prev_index`` and ``prev_term``,
    and the leader's commit index. A rejection repeats its ``epoch``.
    """

    prev_index: int
    prev_term: int
    entries: list[Entry] = msgspec.field(default_factory=list[Entry])
    commit: int = 0
    epoch: int = 0


class AppendResponse(Message, frozen=True, kw_only=True):
    """The response to an ``AppendRequest``.

    On success, ``index`` is the last matching index and ``commit`` is the commit index
    that the follower has learned. On rejection, ``index`` is the rejected
    ``prev_index``, and ``hint_index`` is the last index at which the logs might match.
    """

    success: bool
    index: int
    hint_index: int = 0
    commit: int = 0
    epoch: int = 0


class HeartbeatRequest(Message, frozen=True, kw_only=True):
    """A leader's heartbeat.

    ``round`` is a sequence number that the response repeats. ``commit`` is the leader's
    commit index, or 0 if it is unknown. It only tells the follower how far it lags.
    """

    round: int = 0
    commit: int = 0


class HeartbeatResponse(Message, frozen=True, kw_only=True):
    """A follower's acknowledgement of the leader's heartbeat number ``round``."""

    round: int = 0


class VoteRequest(Message, frozen=True, kw_only=True):
    """A candidate's request for a vote in ``term``.

    If ``pre`` is true, it is a pre-vote: it only asks whether the receiver would grant
    the vote, and does not change the receiver's term or vote.
    """

    last_index: int
    last_term: int
    pre: bool = False
    transfer: bool = False


class VoteResponse(Message, frozen=True, kw_only=True):
    """The response to a vote or pre-vote request."""

    granted: bool
    pre: bool = False


class SnapshotRequest(Message, frozen=True, kw_only=True):
    """Asks a follower to install a snapshot; its data is sent separately."""

    meta: SnapshotMeta


class TimeoutNow(Message, frozen=True, kw_only=True):
    """Asks the target of a leadership transfer to start an election immediately.

    The ``term`` field is ignored.
    """


class TimeoutNowResponse(Message, frozen=True, kw_only=True):
    """Acknowledges a ``TimeoutNow`` request, or rejects it."""

    accepted: bool = True


class ReadState(msgspec.Struct, frozen=True, gc=False):
    """A consistent read for which a quorum has confirmed this server's leadership.

    The read can be served once the log is applied up to ``index``.
    """

    context: int
    index: int


class SoftState(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """This server's view of the current Raft term and leader; it is not persisted."""

    term: int = 0
    leads: bool = False
    """Whether this server is the leader and has applied all earlier terms' entries."""
    leader: str = ""


class Ready(msgspec.Struct, kw_only=True):
    """A batch of work that the Raft core hands to its driver.

    The driver processes it in this order:

    1. If ``lost_after`` is set, this server lost leadership and only its proposals up
       to that index are certain to survive; fail all other waiters. ``standing`` is set
       if the soft state changed.
    2. Send ``messages``. They need not wait for the disk.
    3. Persist ``snapshot``, then ``hard_state``, then ``entries``. An entry with an
       existing index replaces that entry and all later entries.
    4. Once this and all earlier batches are durable, call ``persisted(ready)`` and send
       ``after_persist``.

    ``committed`` entries are already durable. Apply them in order and then call
    ``applied_to(last index)``; the core returns no more of them until that call.
    """

    hard_state: HardState | None = None
    snapshot: SnapshotRequest | None = None
    entries: list[Entry] = msgspec.field(default_factory=list[Entry])
    messages: list[Message] = msgspec.field(default_factory=list[Message])
    after_persist: list[Message] = msgspec.field(default_factory=list[Message])
    committed: list[Entry] = msgspec.field(default_factory=list[Entry])
    reads: list[ReadState] = msgspec.field(default_factory=list[ReadState])
    lost_after: int | None = None
    standing: SoftState | None = None

    def must_persist(self) -> bool:
        """Return whether this batch has anything to write to disk."""
        return bool(self.entries or self.hard_state or self.snapshot)


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """Raft timings (in seconds) and limits.

    The default timings match Consul's with ``raft_multiplier = 5``.
    """

    election_timeout: float = 5.0
    """The minimum seconds without leader contact before a follower starts an election.

    The actual timeout is random, between this value and twice this value.
    """
    founding_spread: float | None = None
    """The maximum random delay before the first election after bootstrapping.

    The delay separates servers that bootstrap at the same time. ``None`` uses the
    normal election timeout.
    """
    heartbeat_interval: float = 0.75
    """Seconds between heartbeats. A longer time tolerates fewer lost heartbeats."""
    lease_timeout: float = 2.5
    """A leader steps down after this long without responses from a quorum."""
    snapshot_retry: float = 60.0
    """How long to wait for the response to a snapshot before sending another."""
    commit_interval: float = 0.002
    """Seconds that the leader waits for new entries to carry an updated commit index.

    After this time, it sends the commit index in an append without entries.
    """
    first_entries: tuple[int, ...] = (NOOP,)
    """The types of the entries that a new leader appends at the start of its term."""
    max_append_entries: int = 1024
    """Entries in one append. More let a follower catch up in fewer round trips."""
    max_append_bytes: int = 1 << 20
    """Bytes of entries in one append. More make each append take longer to send."""
    max_inflight: int = 128
    """Maximum number of unacknowledged appends per peer (hashicorp/raft: 128)."""
    max_apply_entries: int = 1024
    """Committed entries in one ``Ready``. More make each batch take longer."""
    max_apply_bytes: int = 4 << 20
    """Bytes of committed entries in one ``Ready``. More make each batch take longer."""
    cache_entries: int = 1024
    """Applied entries kept in memory. More save disk reads for a lagging follower."""
    cache_bytes: int = 4 << 20
    """The maximum bytes of applied entries kept in memory for replication to followers.

    Older entries are read from disk.
    """

    @property
    def lag_limit(self) -> float:
        """The staleness in seconds above which a server counts as lagging.

        This is the longest time that a follower waits for a silent leader.
        """
        return 2 * self.election_timeout


class NotLeaderError(Exception):
    """This server is not the leader, or it temporarily rejects operations as leader."""


class ConfigurationError(Exception):
    """A membership change is invalid or is not allowed at this time."""
