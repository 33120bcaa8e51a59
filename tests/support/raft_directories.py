"""Build and read small ``raft`` directories of Consul and of pyconsul."""

import contextlib
import io
import json

from pyconsul.agent.cluster.log_rules import mark_rules_unknown
from pyconsul.agent.takeover.importer import Importer
from pyconsul.net.consul_store import log, snapshots, wal
from pyconsul.net.consul_store.bolt_writer import write_bolt
from pyconsul.net.consul_store.checksums import crc32c
from pyconsul.net.disk.hard_state import write_hard_state
from pyconsul.net.disk.segments import write_segments
from pyconsul.net.disk.writer import DiskStore
from pyconsul.raft.codec import encode_configuration
from pyconsul.raft.messages import (
    COMMAND,
    CONFIGURATION,
    Configuration,
    Entry,
    HardState,
    Peer,
    SnapshotMeta,
)
from pyconsul.state import commands
from pyconsul.state.store import StateStore
from pyconsul.types.messages import KVSRequest
from pyconsul.types.records import DirEntry

IDS = [f"0000000{n}-aaaa-4aaa-8aaa-000000000000" for n in range(3)]
MEMBERS = Configuration(
    servers=tuple(Peer(id=IDS[n], address=f"127.0.0.{n + 1}:8300") for n in range(3))
)
VOTE = log.Vote(3, "127.0.0.2:8300")
HARD_STATE = HardState(term=3, vote=IDS[1])


def put(key, value=b"v", **fields):
    entry = DirEntry(key=key, value=value, **fields)
    return commands.encode_kvs(KVSRequest(op="set", dir_ent=entry))


def log_of(written):
    """Return a log that has the members and then these commands."""
    first = Entry(1, 1, CONFIGURATION, encode_configuration(MEMBERS))
    return [first, *(Entry(n, 2, COMMAND, c) for n, c in enumerate(written, 2))]


ENTRIES = log_of(put(f"k{n}", b"%d" % n * 20) for n in range(2, 13))
KEYS = {f"k{n}": b"%d" % n * 20 for n in range(2, 13)}


def _varint(number):
    return (
        bytes([number])
        if number < 128
        else bytes([number % 128 + 128]) + _varint(number >> 7)
    )


def wal_segment(batches, number=0):
    """Encode a segment. ``tests/data`` has segments that Consul has written."""
    batch = wal.HEADER.pack(wal.MAGIC, batches[0][0].index, number, wal.CODEC)
    parts = []
    for entries in batches:
        frames = [batch]
        for entry in entries:
            numbers = entry.index, entry.term, entry.type, len(entry.data)
            payload = b"".join(map(_varint, numbers)) + entry.data
            payload += _varint(len(entry.extensions)) + entry.extensions + b"t" * 15
            frames += wal.FRAME.pack(wal.ENTRY, len(payload)), payload
            frames.append(bytes(-len(payload) % 8))
        data, batch = b"".join(frames), b""
        parts += data, wal.FRAME.pack(wal.COMMIT, crc32c(data))
    return b"".join(parts)


def bolt_file(entries, vote=VOTE):
    log.write_log(file := io.BytesIO(), vote, entries)
    return file.getvalue()


def write_wal(raft, entries, vote=VOTE, per_segment=8, per_batch=2, **listed):
    (raft / "wal").mkdir()
    segments = []
    for number, at in enumerate(range(0, len(entries), per_segment)):
        part = entries[at : at + per_segment]
        batches = [part[n : n + per_batch] for n in range(0, len(part), per_batch)]
        first = part[0].index
        path = raft / "wal" / f"{first:020d}-{number:016x}.wal"
        path.write_bytes(wal_segment(batches, number) + bytes(1024))
        last = 0 if part[-1] is entries[-1] else part[-1].index
        fields = {"ID": number, "BaseIndex": first, "MinIndex": first, "MaxIndex": last}
        segments.append(fields | {"Codec": 1} | listed)
    term = vote.term.to_bytes(8, "little")
    stable = [(b"CurrentTerm", term), (b"LastVoteCand", vote.address.encode())]
    with open(raft / log.WAL_META_FILE, "wb") as file:
        buckets = {
            b"stable": [*stable, (b"LastVoteTerm", term)],
            b"wal-meta": [(b"m", json.dumps({"Segments": segments}).encode())],
        }
        write_bolt(file, buckets)


def _state_at(entries, index):
    state = StateStore()
    _apply(state, (entry for entry in entries if entry.index <= index))
    return b"".join(state.snapshot().chunks())


def _meta(index, term=2):
    return SnapshotMeta(
        index=index, term=term, configuration=MEMBERS, configuration_index=1
    )


def write_snapshot(raft, index, state=None, term=2):
    (raft / "snapshots").mkdir(exist_ok=True)
    chunks = [state or _state_at(ENTRIES, index)]
    return snapshots.write_snapshot(raft / "snapshots", _meta(index, term), chunks)


def _new_raft(data_dir):
    (raft := data_dir / "raft").mkdir(parents=True)
    (data_dir / "node-id").write_text(IDS[0])
    return raft


def consul_directory(data_dir, store, entries=ENTRIES, snapshot=5, vote=VOTE):
    """Write a stopped Consul server's files, and return its ``raft`` directory."""
    raft = _new_raft(data_dir)
    if store == "wal":
        write_wal(raft, entries, vote)
    else:
        (raft / "raft.db").write_bytes(bolt_file(entries, vote))
    if snapshot:
        write_snapshot(raft, snapshot)
    return raft


def pyconsul_directory(data_dir, entries=ENTRIES, applied=0):
    """Write the files of one of three pyconsul servers, which never ran Consul."""
    raft = _new_raft(data_dir)
    write_segments(raft / "log", 1, entries)
    write_hard_state(raft, HARD_STATE)
    mark_rules_unknown(raft)
    if applied:
        (raft / "applied-index").write_text(f"{applied} 2\n")
    return raft


def take_over(raft):
    with contextlib.closing(Importer(raft)) as importer:
        importer.prepare()
        importer.commit()


def _apply(state, entries):
    for entry in entries:
        if entry.extensions:
            state.apply_chunk(entry.index, entry.term, entry.data, entry.extensions)
        elif entry.type == COMMAND:
            state.apply(entry.index, entry.data)


def _keys(chunks, entries):
    state = StateStore()
    if chunks is not None:
        state.restore(chunks)
    _apply(state, entries)
    return {row.record.key: row.record.value for row in state.kv_list("").value}


def seen_by_pyconsul(raft, read_only=True):
    """Return the vote and the keys with which pyconsul's store opens."""
    store = DiskStore(raft, realtime=False, read_only=read_only)
    with contextlib.closing(store):
        found = store.open()
        first = found.snapshot.index + 1 if found.snapshot else 1
        entries = []
        if first <= found.last_index:
            entries = store.read(first, found.last_index, 1 << 30)
        chunks = found.snapshot and store.snapshots.read(found.snapshot)
        return found.hard_state, _keys(chunks, entries)


def seen_by_consul(raft):
    """Return the vote and the keys in Consul's files, or ``None`` if it would exit."""
    database = raft / "raft.db"
    if database.exists() and database.read_bytes().startswith(b"pyconsul"):
        return None
    newest = snapshots.newest_directory(raft / "snapshots")
    snapshot = newest and snapshots.open_snapshot(newest)
    entries = log.read_entries(raft, snapshot.meta.index + 1 if snapshot else 1)
    return log.read_vote(raft), _keys(snapshot and snapshot.chunks(), entries)
