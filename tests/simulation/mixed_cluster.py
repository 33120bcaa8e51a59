"""A cluster of pyconsul's Raft cores and models of Consul, and its invariants.

Requests travel on ordered connections, as over TCP. A connection that breaks loses its
requests and responses, and the sender notices that. Violations are collected in
``faults`` by kind, so that one does not hide its consequences.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import random
from dataclasses import dataclass, field
from functools import partial

import msgpack
import msgspec
from consul_peer import NO_SNAPSHOT, ConsulPeer
from raft_server import ANSWERS, SETTINGS, STEP, Disk, Server

from pyconsul.raft import wire
from pyconsul.raft.messages import (
    COMMAND,
    CONFIGURATION,
    AppendRequest,
    Configuration,
    ConfigurationError,
    HardState,
    NotLeaderError,
    Peer,
    SnapshotRequest,
)


@dataclass
class Connection:
    pending: list = field(default_factory=list)
    """The callbacks of the requests without a response."""
    due: list = field(default_factory=lambda: [0.0, 0.0])
    """When the last request and the last response arrive."""


def unpack(data):
    return msgpack.unpackb(data[1:], raw=True)


def peer_of(name, **fields):
    return Peer(id=name, address=f"{name}:8300", **fields)


class MixedCluster:
    def __init__(self, seed, programs, threshold=12, trailing=5):
        """``programs`` has "pyconsul", "wal" or "boltdb" for each server."""
        self.rng, self.now, self.loss = random.Random(seed), 0.0, 0.0
        self.threshold, self.trailing = threshold, trailing
        self.events, self.serial = [], itertools.count(1)
        self.connections, self.responders, self.cut = {}, {}, set()
        self.faults, self.leaders, self.committed = {}, {}, {}
        self.rejected, self.servers = {}, {}
        self.snapshots_sent = 0
        self.before_response = lambda server, kind, request: None
        names = [f"n{number}" for number in range(len(programs))]
        founders = Configuration(servers=tuple(map(peer_of, names)))
        for name, program in zip(names, programs, strict=True):
            self.install(name, program, Disk(founders))

    # --- servers

    def install(self, name, program, disk):
        """Start a program on the data in ``disk``."""
        if program == "pyconsul":
            server = Server(name, Configuration(), self)
            server.disk, server.trailing_max = disk, self.trailing
        else:
            server = ConsulPeer(name, self, disk.entries, has_wal=program == "wal")
            server.term, server.trailing_logs = disk.state.term, self.trailing
            if disk.state.vote:
                server.vote = server.term, f"{disk.state.vote}:8300".encode()
            if disk.snapshot:
                server.snapshot = disk.snapshot
                server.snapshot_data = disk.snapshot_data
        server.snapshot_threshold = self.threshold
        self.servers[name] = server
        server.start()

    def take_over(self, name):
        """Import the snapshot, the entries after it, and the vote."""
        old, disk = self.servers[name], Disk(Configuration())
        old.crash()
        vote = old.vote[1].decode().split(":")[0] if old.vote[0] == old.term else ""
        disk.state = HardState(term=old.term, vote=vote)
        disk.first, end = old.snapshot.index + 1, max(old.store, default=0)
        disk.entries = [old.entry(index) for index in range(disk.first, end + 1)]
        if old.snapshot is not NO_SNAPSHOT:
            disk.snapshot, disk.snapshot_data = old.snapshot, old.snapshot_data
        self.install(name, "pyconsul", disk)

    def hand_back(self, name):
        """Export a new snapshot, a few entries that it covers, and the later ones."""
        old = self.servers[name]
        disk = old.disk
        if old.core and (meta := old.core.applied_meta()):
            first = meta.index - self.rng.randrange(4)
            disk.compact(meta, msgspec.json.encode(old.applied), first)
        if disk.snapshot and disk.first > disk.snapshot.index:
            disk.entries.insert(0, self.committed[disk.snapshot.index])
        old.crash()
        self.install(name, "boltdb", disk)

    def is_consul(self, name):
        return isinstance(self.servers[name], ConsulPeer)

    def raft(self, name):
        """Return the core or the model of a server, or ``None`` if it is down."""
        server = self.servers[name]
        if self.is_consul(name):
            return None if server.role == "down" else server
        return server.core

    def leads(self, name):
        raft = self.raft(name)
        return bool(raft) and bool(
            raft.role == "leader" if self.is_consul(name) else raft.leadership
        )

    def leader(self):
        names = filter(self.leads, self.servers)
        return max(names, key=lambda name: self.raft(name).term, default=None)

    def members(self, name):
        raft = self.raft(name)
        return raft.members if self.is_consul(name) else raft.configuration

    def applied_index(self, name):
        raft = self.raft(name)
        return raft.applied_index if self.is_consul(name) else raft.state_index()

    def on_leader(self, method, *args):
        if name := self.leader():
            with contextlib.suppress(NotLeaderError, ConfigurationError):
                getattr(self.raft(name), method)(*args)

    def write(self, count=1):
        for _ in range(count):
            self.on_leader("propose", b"%d" % next(self.serial))

    def isolate(self, name):
        self.cut = {pair for n in self.servers for pair in ((n, name), (name, n))}

    def heal(self):
        self.cut = set()
        for name, server in self.servers.items():
            if not self.raft(name):
                server.start()

    def step(self):
        self.now += STEP
        while self.events and self.events[0][0] <= self.now:
            heapq.heappop(self.events)[2]()
        for name, server in self.servers.items():
            server.run()
            if self.leads(name):
                self.check_leader(name)

    def until(self, condition, seconds=10.0):
        deadline = self.now + seconds
        while not condition() and self.now < deadline:
            self.step()
        return condition()

    # --- network

    def at(self, due, action):
        heapq.heappush(self.events, (due, next(self.serial), action))

    def disconnect(self, key):
        for done in self.connections.pop(key).pending:
            self.at(self.now, partial(done, None))

    def forget(self, name):
        for key in [key for key in self.connections if name in key[:2]]:
            self.disconnect(key)
            # The peer also notices the end of an idle connection.
            if not self.is_consul(key[0]) and (core := self.raft(key[0])):
                core.appends_lost(name, retry=True)

    def call(self, source, target, kind, request, state, done):
        is_append = bool(request.get(b"Entries") or request.get(b"PrevLogEntry"))
        key = source, target, kind, is_append
        link = self.connections.setdefault(key, Connection())
        link.pending.append(done)

        def travel(direction, action):
            def arrive():
                if self.connections.get(key) is not link:
                    return
                is_lost = (source, target) in self.cut or self.rng.random() < self.loss
                self.disconnect(key) if is_lost or not self.raft(target) else action()

            delay = self.rng.uniform(0, 0.1 if self.rng.random() < self.loss else 0.012)
            link.due[direction] = max(link.due[direction], self.now + delay)
            self.at(link.due[direction], arrive)

        def finish(response):
            link.pending.remove(done)
            done(response)

        def respond(response):
            self.before_response(self.servers[target], kind, request)
            travel(1, partial(finish, response))

        travel(0, lambda: self.deliver(key, request, state, respond))

    def deliver(self, key, request, state, respond):
        source, target, kind, _ = key
        server = self.servers[target]
        if not self.is_consul(target):
            tag = next(self.serial)
            self.responders[tag] = kind, respond
            message = wire.decode_request(kind, request, target, tag).message
            if kind == wire.SNAPSHOT:
                server.arrived[tag] = state
            server.core.step(message, self.now)
            return
        if kind == wire.SNAPSHOT and request[b"Term"] >= server.term:
            index = request[b"LastLogIndex"]
            if index < server.last[0]:
                if self.is_consul(source):
                    # Consul can damage its own kind like this, whatever pyconsul does.
                    self.disconnect(key)
                    return
                self.fail("old snapshot", f"{target} has {server.last}, got {index}")
        respond(server.handle(kind, request, state))

    def send(self, server, messages):
        """Send the messages of a production core in the wire format."""
        for message in messages:
            if isinstance(message, ANSWERS):
                kind, respond = self.responders.pop(message.tag)
                respond(unpack(server.encoder.response(kind, message)))
                continue
            if isinstance(message, SnapshotRequest):
                assert server.disk.snapshot == message.meta
                self.snapshots_sent += 1
            elif isinstance(message, AppendRequest):
                self.check_position(message)
            data, state = server.encoder.request(message), server.disk.snapshot_data
            done = partial(self.on_response, server.core, message)
            self.call(server.name, message.target, data[0], unpack(data), state, done)

    def on_response(self, core, message, response):
        if self.raft(message.sender) is not core:
            return
        if response is not None:
            context = wire.request_context(message)
            rejected = self.rejected.setdefault((message.term, message.target), {})
            if isinstance(message, AppendRequest) and not response[b"Success"]:
                rejected.setdefault(message.prev_index, []).append(self.now)
            core.step(wire.decode_response(context, response), self.now)
        elif isinstance(message, AppendRequest):
            core.appends_lost(message.target, retry=self.rng.random() < 0.3)
        elif isinstance(message, SnapshotRequest):
            core.snapshot_failed(message.target)

    # --- invariants

    def fail(self, kind, text):
        self.faults.setdefault(kind, f"at {self.now:.2f} s: {text}")

    def check_position(self, append):
        """A position can be rejected in the pipeline, and once more per heartbeat."""
        positions = self.rejected.get((append.term, append.target), {})
        times = sorted(set(positions.get(append.prev_index, ())[-20:]))
        if len(times) >= 5 and self.now - times[-5] < 2 * SETTINGS.heartbeat_interval:
            self.fail("endless rejection", f"{append.target} at {append.prev_index}")

    def check_applied(self, server, entry):
        if self.committed.setdefault(entry.index, entry) != entry:
            self.fail("unverified commit", f"{server.name} applied {entry}")

    def check_leader(self, name):
        raft = self.raft(name)
        if self.committed and raft.term > max(self.leaders):
            newest = self.committed[max(self.committed)]
            if self.is_consul(name):
                covered = raft.snapshot.index
                has_it = raft.store.get(newest.index) == newest
            else:
                covered = raft.log.snapshot_index
                has_it = raft.log.term(newest.index) == newest.term
            if not has_it and covered < newest.index:
                self.fail("lost write", f"the leader {name} lacks {newest}")
        if self.leaders.setdefault(raft.term, name) != name:
            self.fail("two leaders", f"in term {raft.term}")

    def check_states(self):
        """Each server's data and members must be those of the committed log."""
        for name in filter(self.raft, self.servers):
            server, end = self.servers[name], self.applied_index(name)
            log = [self.committed[index] for index in range(1, end + 1)]
            commands = [entry.data.decode() for entry in log if entry.type == COMMAND]
            if log and server.applied != commands:
                self.fail("different state", f"{name} at {end}")
            changes = [entry.index for entry in log if entry.type == CONFIGURATION]
            if self.is_consul(name) and server.latest[0] < max(changes, default=0):
                self.fail("forgotten members", f"{name} has {server.latest[0]}")

    def lagging(self):
        """Return the members that have not applied the leader's whole log."""
        if not (name := self.leader()):
            return list(self.servers)
        raft = self.raft(name)
        end = raft.last[0] if self.is_consul(name) else raft.log.last_index
        names = [peer.id for peer in self.members(name).servers]
        return [n for n in names if self.raft(n) and self.applied_index(n) < end]

    def settle(self):
        """Wait without writes until every running member has caught up."""
        if not self.until(lambda: not self.lagging()):
            self.fail("stall", f"{self.lagging()} behind {self.leader()}")
        self.check_states()
