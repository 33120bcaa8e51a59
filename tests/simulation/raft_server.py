"""The production Raft core on a simulated disk, for the simulations of Raft."""

from __future__ import annotations

import random
from collections import deque

import msgspec

from pyconsul.raft import wire
from pyconsul.raft.codec import decode_configuration, encode_configuration
from pyconsul.raft.core import Raft
from pyconsul.raft.log import RaftLog
from pyconsul.raft.messages import (
    COMMAND,
    CONFIGURATION,
    AppendResponse,
    Configuration,
    Entry,
    HardState,
    HeartbeatResponse,
    Ready,
    Settings,
    SnapshotMeta,
    TimeoutNowResponse,
    VoteResponse,
)

SETTINGS = Settings(
    election_timeout=0.3,
    heartbeat_interval=0.05,
    lease_timeout=0.2,
    snapshot_retry=0.5,
    max_append_entries=4,
    max_inflight=3,
    max_apply_entries=5,
    cache_entries=3,
)
STEP = 0.01
ANSWERS = (AppendResponse, HeartbeatResponse, TimeoutNowResponse, VoteResponse)


class Disk:
    """What survives a crash."""

    def __init__(self, configuration: Configuration) -> None:
        self.state = HardState(term=1)
        self.first = 1
        data = encode_configuration(configuration)
        self.entries = [Entry(1, 1, CONFIGURATION, data)]
        self.snapshot: SnapshotMeta | None = None
        self.snapshot_data = b""

    @property
    def last(self) -> int:
        return self.first + len(self.entries) - 1

    def read(self, first: int, last: int, max_bytes: int) -> list[Entry]:
        found = self.entries[first - self.first : last - self.first + 1]
        assert found
        assert found[0].index == first
        return found

    def write(self, ready: Ready, arrived: dict[int, bytes]) -> None:
        if ready.snapshot is not None:
            self.snapshot = ready.snapshot.meta
            self.snapshot_data = arrived.pop(ready.snapshot.tag)
            self.first = self.snapshot.index + 1
            self.entries = []
        if ready.hard_state is not None:
            self.state = ready.hard_state
        if ready.entries:
            at = ready.entries[0].index - self.first
            assert 0 <= at <= len(self.entries)
            self.entries[at:] = ready.entries

    def compact(self, meta: SnapshotMeta, data: bytes, first_kept: int) -> None:
        self.snapshot = meta
        self.snapshot_data = data
        drop = first_kept - self.first
        if drop > 0:
            del self.entries[:drop]
            self.first = first_kept


class Server:
    snapshot_threshold = 12
    trailing_max = 5

    def __init__(self, name: str, configuration: Configuration, world) -> None:
        self.name = name
        self.world = world
        self.disk = Disk(configuration)
        self.encoder = wire.Encoder(name, f"{name}:8300")
        self.arrived: dict[int, bytes] = {}
        self.core: Raft | None = None
        self.applied: list[str] = []
        self.syncing: deque[tuple[float, Ready]] = deque()
        self.start()

    def start(self) -> None:
        disk = self.disk
        meta = disk.snapshot
        runs: list[tuple[int, int]] = []
        known: list[tuple[int, Configuration]] = []
        if meta is not None:
            known.append((meta.configuration_index, meta.configuration))
        for entry in disk.entries:
            if not runs or runs[-1][1] != entry.term:
                runs.append((entry.index, entry.term))
            if entry.type == CONFIGURATION and (not meta or entry.index > meta.index):
                known.append((entry.index, decode_configuration(entry.data)))
        self.applied = msgspec.json.decode(disk.snapshot_data) if meta else []
        log = RaftLog(
            disk,
            first_index=disk.first,
            last_index=disk.last,
            terms=runs,
            snapshot_index=meta.index if meta else 0,
            snapshot_term=meta.term if meta else 0,
        )
        self.core = Raft(
            self.name,
            log,
            hard_state=disk.state,
            configurations=known,
            snapshot=meta,
            settings=SETTINGS,
            rng=random.Random(self.world.rng.random()),
            now=self.world.now,
        )

    def crash(self) -> None:
        self.core = None
        self.syncing.clear()
        self.arrived.clear()
        self.world.forget(self.name)

    def run(self) -> None:
        core = self.core
        if core is None:
            return
        now = self.world.now
        while self.syncing and self.syncing[0][0] <= now:
            _, ready = self.syncing.popleft()
            self.disk.write(ready, self.arrived)
            core.persisted(ready)
            self.world.send(self, ready.after_persist)
        due = core.next_deadline()
        if due is not None and now >= due:
            core.tick(now)
        while (ready := core.ready()) is not None:
            self.world.send(self, ready.messages)
            if ready.snapshot is not None:
                self.applied = msgspec.json.decode(self.arrived[ready.snapshot.tag])
            for entry in ready.committed:
                self.world.check_applied(self, entry)
                if entry.type == COMMAND:
                    self.applied.append(entry.data.decode())
            if ready.committed:
                core.applied_to(ready.committed[-1].index)
            delay = self.world.rng.choice((0.0, 0.0, 0.01, 0.05))
            last = self.syncing[-1][0] if self.syncing else 0.0
            self.syncing.append((max(now + delay, last), ready))
        self.maybe_compact(core)

    def maybe_compact(self, core: Raft) -> None:
        # Only what is on disk already may be cut there.
        installing = any(ready.snapshot for _, ready in self.syncing)
        index = min(core.log.applied, self.disk.last)
        is_due = index - core.log.snapshot_index >= self.snapshot_threshold
        if installing or not (is_due or core.needs_snapshot()):
            return
        if index != core.log.applied:
            return
        where, configuration = core.applied_configuration()
        term = core.log.term(index)
        assert term is not None
        meta = SnapshotMeta(
            index=index,
            term=term,
            configuration=configuration,
            configuration_index=where,
        )
        first_kept = index - self.world.rng.randrange(self.trailing_max + 1)
        self.disk.compact(meta, msgspec.json.encode(self.applied), first_kept)
        core.compact(meta, first_kept)
