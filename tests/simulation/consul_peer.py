"""A model of Consul's Raft, with the behaviour that ``docs/design/raft.md`` lists.

It is stricter than pyconsul's follower, and trusts its leader more. It reads and
writes the maps of the wire format, and shares no logic with the production core.
"""

from __future__ import annotations

from dataclasses import dataclass

import msgspec
from raft_server import SETTINGS

from pyconsul.raft.codec import decode_configuration, encode_configuration
from pyconsul.raft.messages import (
    COMMAND,
    CONFIGURATION,
    NOOP,
    Configuration,
    Entry,
    SnapshotMeta,
)
from pyconsul.raft.wire import APPEND, PRE_VOTE, SNAPSHOT, TIMEOUT_NOW, VOTE

NO_SNAPSHOT = SnapshotMeta(index=0, term=0)
BATCH = 6
LOG_FIELDS = (b"Index", b"Term", b"Type", b"Data")


class PanicError(Exception):
    """Consul would exit."""


@dataclass
class Follower:
    next: int
    contact: float
    match: int = 0
    failures: int = 0
    not_before: float = 0.0
    sent_at: float = 0.0
    is_busy: bool = False


class ConsulPeer:
    snapshot_threshold = 12
    trailing_logs = 5

    def __init__(self, name, world, entries, *, has_wal):
        self.name, self.world, self.has_wal = name, world, has_wal
        self.store = {entry.index: entry for entry in entries}
        self.snapshot, self.snapshot_data = NO_SNAPSHOT, b"[]"
        self.term, self.vote = 1, (0, b"")
        self.role = "down"

    @property
    def last(self):
        """The index and term of the last log entry, or of a later snapshot."""
        if self.last_log[0] >= self.snapshot.index:
            return self.last_log
        return self.snapshot.index, self.snapshot.term

    @property
    def members(self) -> Configuration:
        return self.latest[1]

    def start(self):
        end = max(self.store, default=0)
        self.last_log = end, self.store[end].term if end else 0
        self.commit = 0
        self.load_snapshot()
        for index in range(self.snapshot.index + 1, end + 1):
            self.note_members(self.entry(index))
        self.follow(self.term, "")

    def crash(self):
        self.role = "down"
        self.world.forget(self.name)

    def load_snapshot(self):
        meta = self.snapshot
        self.applied = msgspec.json.decode(self.snapshot_data)
        self.applied_index = meta.index
        self.latest = self.committed = meta.configuration_index, meta.configuration

    def entry(self, index):
        if index not in self.store:
            raise PanicError(f"{self.name}: log not found: {index}")
        return self.store[index]

    def note_members(self, entry):
        if entry.type == CONFIGURATION:
            self.committed = self.latest
            self.latest = entry.index, decode_configuration(entry.data)

    def write(self, entry):
        self.store[entry.index] = entry
        self.last_log = entry.index, entry.term
        self.note_members(entry)

    def commit_to(self, index):
        self.commit = index
        if self.latest[0] <= index:
            self.committed = self.latest
        while self.applied_index < index:
            self.applied_index += 1
            entry = self.entry(self.applied_index)
            self.world.check_applied(self, entry)
            if entry.type == COMMAND:
                self.applied.append(entry.data.decode())

    def take_snapshot(self):
        index = self.applied_index
        if index not in self.store or self.committed[0] > index:
            return
        self.snapshot = SnapshotMeta(
            index=index,
            term=self.store[index].term,
            configuration_index=self.committed[0],
            configuration=self.committed[1],
        )
        self.snapshot_data = msgspec.json.encode(self.applied)
        self.compact()

    def recover(self, members):
        """Apply the whole log, and replace it with a snapshot, as for peers.json."""
        self.commit_to(self.last[0])
        self.take_snapshot()
        self.snapshot = msgspec.structs.replace(self.snapshot, configuration=members)
        self.store = {}
        self.start()

    def compact(self):
        end = min(self.snapshot.index, self.last_log[0] - self.trailing_logs)
        self.store = {i: entry for i, entry in self.store.items() if i > end}

    def follow(self, term, leader):
        self.term, self.leader, self.role = term, leader, "follower"
        self.is_transfer = False
        self.reset_timer()

    def reset_timer(self):
        spread = 1 + self.world.rng.random()
        self.election_due = self.world.now + SETTINGS.election_timeout * spread

    def run(self):
        if self.role == "down":
            return
        if self.applied_index - self.snapshot.index >= self.snapshot_threshold:
            self.take_snapshot()
        if self.role == "leader":
            self.lead()
        elif self.world.now >= self.election_due:
            self.follow(self.term, "")
            if self.name in self.members.voters():
                self.campaign(PRE_VOTE)

    # --- requests from other servers

    def handle(self, kind, request, state):
        if kind == TIMEOUT_NOW:
            self.is_transfer = True
            self.campaign(VOTE)
            return {}
        if kind in (VOTE, PRE_VOTE):
            return self.on_vote(kind, request)
        response = {b"LastLog": self.last[0], b"Success": False}
        if request[b"Term"] >= self.term:
            if request[b"Term"] > self.term or not self.is_transfer:
                self.follow(request[b"Term"], request[b"ID"].decode())
            if kind == SNAPSHOT:
                self.install(request, state)
                response[b"Success"] = True
            elif self.has_position(request[b"PrevLogEntry"], request[b"PrevLogTerm"]):
                response[b"Success"] = self.append(request)
            else:
                response[b"NoRetryBackoff"] = True
        return response | {b"Term": self.term}

    def has_position(self, index, term):
        if index == self.last[0]:
            return term == self.last[1]
        return not index or (index in self.store and self.store[index].term == term)

    def append(self, request):
        for log in request[b"Entries"] or ():
            index, term, kind, data = map(log.get, LOG_FIELDS)
            if index <= self.last_log[0]:
                if index not in self.store:
                    return False
                if self.store[index].term == term:
                    continue
                self.store = {i: e for i, e in self.store.items() if i < index}
                if index <= self.latest[0]:
                    self.latest = self.committed
            self.write(Entry(index, term, kind, data or b""))
        if request[b"LeaderCommitIndex"] > self.commit:
            self.commit_to(min(request[b"LeaderCommitIndex"], self.last[0]))
        return True

    def install(self, request, state):
        self.snapshot_data = state
        self.snapshot = SnapshotMeta(
            index=request[b"LastLogIndex"],
            term=request[b"LastLogTerm"],
            configuration=decode_configuration(request[b"Configuration"]),
            configuration_index=request[b"ConfigurationIndex"],
        )
        self.load_snapshot()
        if self.has_wal:
            self.store = {}
        self.compact()

    def on_vote(self, kind, request):
        term, candidate = request[b"Term"], request[b"ID"].decode()
        is_loyal = self.leader not in ("", candidate)
        if term < self.term or (is_loyal and not request.get(b"LeadershipTransfer")):
            return {b"Term": self.term, b"Granted": False}
        if self.members.servers and candidate not in self.members.voters():
            return {b"Term": self.term, b"Granted": False}
        granted = (request[b"LastLogTerm"], request[b"LastLogIndex"]) >= self.last[::-1]
        if kind == VOTE:
            if term > self.term:
                self.follow(term, "")
            if self.vote[0] == term:
                granted = self.vote[1] == request[b"Addr"]
            elif granted:
                self.vote = term, request[b"Addr"]
                self.reset_timer()
        return {b"Term": term, b"Granted": granted}

    # --- candidate

    def call(self, peer, kind, fields, done, state=b""):
        """Send a request. ``done`` gets ``None`` for a connection error."""
        header = {
            b"ProtocolVersion": 3,
            b"ID": self.name.encode(),
            b"Addr": f"{self.name}:8300".encode(),
            b"Term": self.term,
        }
        sent_as = self.role, self.term

        def on_response(response):
            if (self.role, self.term) == sent_as:
                done(response)

        self.world.call(self.name, peer, kind, header | fields, state, on_response)

    def is_quorum(self, names):
        voters = self.members.voters()
        return 2 * len(voters.intersection(names)) > len(voters)

    def campaign(self, kind):
        self.role = "candidate" if kind == VOTE else "pre-candidate"
        self.leader, term, votes = "", self.term + 1, {self.name}
        self.reset_timer()
        if kind == VOTE:
            self.term, self.vote = term, (term, f"{self.name}:8300".encode())

        def count(peer, response):
            if response and response[b"Term"] > term:
                self.follow(response[b"Term"], "")
            elif response and response[b"Granted"]:
                votes.add(peer)
                if self.is_quorum(votes):
                    self.become_leader() if kind == VOTE else self.campaign(VOTE)

        fields = {
            b"Term": term,
            b"LastLogIndex": self.last[0],
            b"LastLogTerm": self.last[1],
            b"LeadershipTransfer": self.is_transfer,
        }
        for peer in sorted(self.members.voters() - votes):
            self.call(peer, kind, fields, lambda reply, peer=peer: count(peer, reply))

    # --- leader

    def become_leader(self):
        self.role, self.leader, self.is_transfer = "leader", self.name, False
        self.followers, self.heartbeat_due = {}, 0.0
        self.term_start = self.last[0] + 1
        self.propose(b"", NOOP)

    def propose(self, data, kind=COMMAND):
        index = self.last[0] + 1
        self.write(Entry(index, self.term, kind, data))
        self.followers = {
            peer.id: self.followers.get(peer.id) or Follower(index, self.world.now)
            for peer in self.members.servers
            if peer.id != self.name
        }

    def change_configuration(self, members):
        if self.commit >= max(self.term_start, self.latest[0]):
            self.propose(encode_configuration(members), CONFIGURATION)

    def transfer_leadership(self, peer):
        is_voter = peer in self.members.voters() & self.followers.keys()
        if is_voter and self.followers[peer].match == self.last[0]:
            self.call(peer, TIMEOUT_NOW, {}, lambda _: None)

    def has_quorum(self, counts):
        others = (name for name, one in self.followers.items() if counts(one))
        return self.is_quorum({self.name, *others})

    def lead(self):
        now = self.world.now
        if not self.has_quorum(lambda one: now - one.contact < SETTINGS.lease_timeout):
            self.follow(self.term, "")
            return
        if now >= self.heartbeat_due:
            self.heartbeat_due = now + SETTINGS.heartbeat_interval
            for peer, follower in self.followers.items():
                self.heartbeat(peer, follower)
        for peer, follower in self.followers.items():
            is_due = follower.next <= self.last[0] or now - follower.sent_at > 0.1
            if is_due and not follower.is_busy and now >= follower.not_before:
                self.replicate(peer, follower)

    def heartbeat(self, peer, follower):
        def done(response):
            if response:
                follower.contact = self.world.now

        self.call(peer, APPEND, append_fields(0, 0, [], 0), done)

    def replicate(self, peer, follower):
        prev, meta = follower.next - 1, self.snapshot
        end = min(prev + BATCH, self.last[0])
        try:
            known = {0: 0, meta.index: meta.term}
            term = known[prev] if prev in known else self.entry(prev).term
            entries = [self.entry(index) for index in range(prev + 1, end + 1)]
            kind, fields = APPEND, append_fields(prev, term, entries, self.commit)
        except PanicError:
            kind, end = SNAPSHOT, meta.index
            fields = {
                b"SnapshotVersion": 1,
                b"LastLogIndex": meta.index,
                b"LastLogTerm": meta.term,
                b"Configuration": encode_configuration(meta.configuration),
                b"ConfigurationIndex": meta.configuration_index,
            }

        def done(response):
            follower.is_busy = False
            follower.failures += 1
            if response and response[b"Term"] > self.term:
                self.follow(response[b"Term"], "")
            elif response and response[b"Success"]:
                follower.next, follower.failures = end + 1, 0
                follower.match = max(follower.match, end)
                is_new = end > self.commit and end >= self.term_start
                if is_new and self.has_quorum(lambda one: one.match >= end):
                    self.commit_to(end)
            elif response:
                follower.next = max(min(prev, response.get(b"LastLog", 0) + 1), 1)
                if response.get(b"NoRetryBackoff"):
                    follower.failures = 0
            delay = 0.001 * (2 ** min(follower.failures, 10) - 1)
            follower.not_before = self.world.now + delay

        follower.is_busy, follower.sent_at = True, self.world.now
        self.call(peer, kind, fields, done, self.snapshot_data)


def append_fields(prev, term, entries, commit):
    return {
        b"PrevLogEntry": prev,
        b"PrevLogTerm": term,
        b"LeaderCommitIndex": commit,
        b"Entries": [
            dict(zip(LOG_FIELDS, (e.index, e.term, e.type, e.data), strict=True))
            for e in entries
        ],
    }
