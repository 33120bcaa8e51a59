"""The log store under crashes and damage: a torn tail is cut, no more."""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import threading
from pathlib import Path

import pytest
from system_features import needs

from pyconsul.net.disk.records import (
    HEADER_BYTES,
    RECORD_BYTES,
    is_corruption,
    record_size,
)
from pyconsul.net.disk.store import MemoryStore, RecoveredState
from pyconsul.net.disk.writer import DiskStore
from pyconsul.raft.messages import (
    COMMAND,
    CONFIGURATION,
    Configuration,
    Entry,
    HardState,
    Peer,
    SnapshotMeta,
)
from pyconsul.types.errors import CorruptLogError

SEGMENT = 4096
SNAPSHOT_OF_2 = SnapshotMeta(
    index=2,
    term=1,
    configuration=Configuration(servers=(Peer(id="a", address="127.0.0.1:8300"),)),
    configuration_index=1,
)


def command(index: int, term: int = 1, size: int = 40) -> Entry:
    return Entry(index, term, COMMAND, bytes([65 + index % 26]) * size)


def write(store: DiskStore, *batches: list[Entry], state: HardState | None = None):
    """Write each batch with its own sync."""
    for batch in batches:
        done = threading.Event()
        errors: list[OSError | None] = []
        store.submit(state, batch, lambda e, d=done, r=errors: (r.append(e), d.set()))
        assert done.wait(60)
        assert errors == [None]


def opened(path: Path) -> tuple[DiskStore, RecoveredState]:
    store = DiskStore(path, segment_bytes=SEGMENT)
    return store, store.open()


def snapshot(store: DiskStore, index: int) -> SnapshotMeta:
    """Take one that ends at an index."""
    meta = SnapshotMeta(index=index, term=1)
    writer = store.snapshots.create(meta)
    writer.write(b"state")
    writer.sync()
    writer.commit()
    return meta


def entries_in(path: Path) -> list[Entry]:
    store, found = opened(path)
    try:
        if found.last_index < found.first_index:
            return []
        return store.read(found.first_index, found.last_index, 1 << 30)
    finally:
        store.close()


def only_segment(path: Path) -> Path:
    (segment,) = (path / "log").glob("*.seg")
    return segment


def test_entries_and_state_survive_reopening(tmp_path: Path) -> None:
    store, found = opened(tmp_path)
    assert (found.first_index, found.last_index) == (1, 0)
    written = [command(1), Entry(2, 1, CONFIGURATION, b"conf"), command(3, term=2)]
    write(store, written[:1], written[1:], state=HardState(term=2, vote="b"))
    store.close()
    store, found = opened(tmp_path)
    assert found.hard_state == HardState(term=2, vote="b")
    assert found.terms == [(1, 1), (3, 2)]
    assert found.configurations == [(2, b"conf")]
    assert store.read(1, 3, 1 << 20) == written
    store.close()


def test_extensions_survive_reopening_and_say_nothing_of_the_type(
    tmp_path: Path,
) -> None:
    written = [
        Entry(1, 1, COMMAND, b"part", b"\x08\x01"),
        Entry(2, 1, CONFIGURATION, b"conf"),
        Entry(3, 1, COMMAND, b"", b"only"),
    ]
    store, _ = opened(tmp_path)
    write(store, written)
    store.close()
    store, found = opened(tmp_path)
    assert found.configurations == [(2, b"conf")]
    assert store.read(1, 3, 1 << 20) == written
    store.close()


@pytest.mark.long
def test_each_truncation_of_the_tail_keeps_the_synced_prefix(tmp_path: Path) -> None:
    base = tmp_path / "base"
    store, _ = opened(base)
    write(store, [command(1)], [command(2), command(3)], [command(4, size=13)])
    store.close()
    whole = only_segment(base).read_bytes()
    end = len(whole.rstrip(b"\0"))
    ends = [32]
    for size in (40, 40, 40, 13):
        ends.append(ends[-1] + record_size(size))
    for cut in range(32, end):
        copy = tmp_path / "copy"
        shutil.copytree(base, copy)
        os.truncate(only_segment(copy), cut)
        survivors = entries_in(copy)
        expected = sum(1 for e in ends[1:] if e <= cut)
        # Padding is not part of a record: a cut inside it loses nothing.
        assert len(survivors) in (expected, expected + 1), cut
        assert [e.index for e in survivors] == list(range(1, len(survivors) + 1))
        store, _ = opened(copy)
        write(store, [command(len(survivors) + 1, term=7)])
        store.close()
        assert entries_in(copy) == [*survivors, command(len(survivors) + 1, term=7)]
        shutil.rmtree(copy)


def test_a_zeroed_sector_in_the_last_batch_is_torn(tmp_path: Path) -> None:
    store, _ = opened(tmp_path)
    write(store, [command(1)], [command(i, size=300) for i in range(2, 8)])
    store.close()
    with only_segment(tmp_path).open("r+b") as file:
        file.seek(1024)
        file.write(bytes(512))
    survivors = entries_in(tmp_path)
    assert 1 <= len(survivors) < 7
    assert survivors[0] == command(1)


def test_each_flipped_byte_in_the_middle_is_refused(tmp_path: Path) -> None:
    base = tmp_path / "base"
    store, _ = opened(base)
    write(store, [command(1)], [command(2)], [command(3)])
    store.close()
    start = 32 + record_size(40)
    unpadded = start + 40 + 40
    for at in range(start, unpadded):
        copy = tmp_path / "copy"
        shutil.copytree(base, copy)
        segment = only_segment(copy)
        data = bytearray(segment.read_bytes())
        data[at] ^= 0x10
        segment.write_bytes(data)
        with pytest.raises(CorruptLogError) as error:
            opened(copy)
        assert str(segment) in str(error.value)
        assert f"offset {start}" in str(error.value)
        assert "snapshot restore" in str(error.value)
        assert segment.read_bytes() == data, "evidence must stay"
        shutil.rmtree(copy)


def test_a_flip_inside_the_last_batch_is_no_torn_write(tmp_path: Path) -> None:
    store, _ = opened(tmp_path)
    write(store, [command(i) for i in range(1, 5)])
    store.close()
    segment = only_segment(tmp_path)
    data = bytearray(segment.read_bytes())
    data[32 + record_size(40) + 45] ^= 1
    segment.write_bytes(data)
    with pytest.raises(CorruptLogError):
        opened(tmp_path)


@pytest.mark.parametrize("data", [b"", b"value", b"value\0\0", b"v" * 1100])
def test_each_flipped_bit_of_the_last_entry_is_reported(
    tmp_path: Path, data: bytes
) -> None:
    store, _ = opened(tmp_path)
    write(store, [command(1)], [Entry(2, 1, COMMAND, data)])
    store.close()
    segment = only_segment(tmp_path)
    whole = segment.read_bytes()
    start = HEADER_BYTES + record_size(40)
    end = start + RECORD_BYTES + len(data)
    for at in {*range(start, min(start + 48, end)), end - 1}:
        for bit in range(8):
            changed = bytearray(whole)
            changed[at] ^= 1 << bit
            if changed[end - 8 : end] == bytes(8):
                continue  # This is also what an interrupted write leaves.
            assert is_corruption(bytes(changed), start, 2), (at, bit)
    damaged(segment, start + 4)
    evidence = segment.read_bytes()
    with pytest.raises(CorruptLogError, match=f"{segment.name} at offset {start}"):
        opened(tmp_path)
    assert segment.read_bytes() == evidence


def test_a_damaged_last_entry_is_skipped_if_the_snapshot_includes_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store, _ = opened(tmp_path)
    write(store, [command(1)], [command(2)])
    snapshot(store, 2)
    store.close()
    damaged(only_segment(tmp_path), HEADER_BYTES + record_size(40) + 50)
    store, found = opened(tmp_path)
    assert found.last_index == 2
    assert "the snapshot covers the lost entries" in caplog.text
    write(store, [command(3)])
    store.close()
    assert entries_in(tmp_path) == [command(3)]


def test_damage_in_an_older_segment_and_a_missing_one(tmp_path: Path) -> None:
    base = tmp_path / "base"
    store, _ = opened(base)
    for index in range(1, 40):
        write(store, [command(index, size=500)])
    store.close()
    segments = sorted((base / "log").glob("*.seg"))
    assert len(segments) > 3
    data = bytearray(segments[1].read_bytes())
    last_of_second = data.rfind(b"\xa5RL1")
    data[last_of_second + 60] ^= 1
    copy = tmp_path / "copy"
    shutil.copytree(base, copy)
    (copy / "log" / segments[1].name).write_bytes(data)
    with pytest.raises(CorruptLogError):
        opened(copy)
    shutil.rmtree(copy)
    shutil.copytree(base, copy)
    (copy / "log" / segments[1].name).unlink()
    with pytest.raises(CorruptLogError, match="missing"):
        opened(copy)


def test_a_replaced_suffix_stays_replaced(tmp_path: Path) -> None:
    store, _ = opened(tmp_path)
    for index in range(1, 30):
        write(store, [command(index, size=500)])
    write(store, [command(5, term=2, size=500)])
    assert store.read(4, 9, 1 << 20) == [
        command(4, size=500),
        command(5, term=2, size=500),
    ]
    store.close()
    found = entries_in(tmp_path)
    assert [e.index for e in found] == [1, 2, 3, 4, 5]
    assert found[-1].term == 2


def test_reads_are_cut_but_never_empty(tmp_path: Path) -> None:
    store, _ = opened(tmp_path)
    write(store, [command(i, size=500) for i in range(1, 5)])
    write(store, [command(i, size=500) for i in range(5, 40)])
    assert [e.index for e in store.read(3, 39, 1)] == [3]
    assert [e.index for e in store.read(3, 39, 1200)] in ([3, 4], [3, 4, 5])
    assert [e.index for e in store.read(3, 39, 1 << 20)] == list(range(3, 40))
    assert store.bytes_since(38) == record_size(500)
    store.close()


def test_compaction_deletes_whole_segments_and_needs_the_snapshot(
    tmp_path: Path,
) -> None:
    store, _ = opened(tmp_path)
    for index in range(1, 40):
        write(store, [command(index, size=500)])
    before = len(list((tmp_path / "log").glob("*.seg")))
    snapshot(store, 24)
    meta = snapshot(store, 30)
    store.compact(25)
    store.close()
    assert len(list((tmp_path / "log").glob("*.seg"))) < before
    store, found = opened(tmp_path)
    assert found.snapshot == meta
    assert 1 < found.first_index <= 25
    assert found.last_index == 39
    store.close()
    shutil.rmtree(tmp_path / "snapshots")
    with pytest.raises(CorruptLogError, match="no snapshot"):
        opened(tmp_path)


def damaged(path: Path, at: int) -> None:
    """Flip a bit."""
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)


def test_the_log_reaches_back_to_the_older_snapshot(tmp_path: Path) -> None:
    store, _ = opened(tmp_path)
    for index in range(1, 20):
        write(store, [command(index, size=500)])
    older = snapshot(store, 19)
    store.compact(20)
    for index in range(20, 40):
        write(store, [command(index, size=500)])
    newer = snapshot(store, 39)
    store.compact(40)
    store.close()
    for file in ("meta.json", "state.bin"):
        (path,) = (tmp_path / "snapshots").glob(f"1-39-*/{file}")
        whole = path.read_bytes()
        name = whole.find(b'"Checksum"')
        for at in range(len(whole)):
            damaged(path, at)
            # Without the name of its checksum it is one of an earlier version.
            right = {older, newer} if name <= at < name + 10 else {older}
            assert store.snapshots.newest() in right, (file, at)
            path.write_bytes(whole)
        assert store.snapshots.newest() == newer
    damaged(path, 0)
    store, found = opened(tmp_path)
    assert (found.snapshot, found.last_index) == (older, 39)
    assert [entry.index for entry in store.read(20, 39, 1 << 20)] == [*range(20, 40)]
    store.close()


def test_snapshots_of_earlier_versions_have_no_checksum(tmp_path: Path) -> None:
    store, _ = opened(tmp_path)
    write(store, [command(1)])
    meta = snapshot(store, 1)
    store.close()
    (path,) = (tmp_path / "snapshots").glob("*/meta.json")
    plain = re.sub(rb',"Checksum":"\w+"', b"", path.read_bytes())
    path.write_bytes(plain)
    assert store.snapshots.newest() == meta
    path.write_bytes(plain.replace(b'"Index":1', b'"Index":9'))
    assert store.snapshots.newest() is None


def test_damage_is_borne_where_the_snapshot_has_what_is_lost(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store, _ = opened(tmp_path)
    for index in range(1, 40):
        write(store, [command(index, size=500)])
    snapshot(store, 30)
    store.close()
    segments = sorted((tmp_path / "log").glob("*.seg"))
    wholes = [path.read_bytes() for path in segments]
    (holding_30,) = [
        at for at, path in enumerate(segments) if 30 in range(*span(segments, path))
    ]
    assert 0 < holding_30 < len(segments) - 1
    for spot in (0, HEADER_BYTES + 60, HEADER_BYTES + 700):
        for at in range(holding_30):
            caplog.clear()
            damaged(segments[at], spot)
            store, found = opened(tmp_path)
            assert "the snapshot covers the lost entries" in caplog.text
            assert found.first_index <= 31
            assert found.last_index == 39
            write(store, [command(40)])
            store.close()
            # Later starts find the same.
            store, found = opened(tmp_path)
            last = store.read(31, 40, 1 << 20)
            assert [entry.index for entry in last] == [*range(31, 41)]
            store.close()
            for path, whole in zip(segments, wholes, strict=True):
                path.write_bytes(whole)
    damaged(segments[-1], HEADER_BYTES + 60)
    with pytest.raises(CorruptLogError, match="but later entries exist"):
        opened(tmp_path)


def span(segments: list[Path], path: Path) -> tuple[int, int]:
    """Return the first index of a file, and of the next."""
    after = segments.index(path) + 1
    last = int(segments[after].stem) if after < len(segments) else 1 << 60
    return int(path.stem), last


def test_two_snapshots_are_kept_and_a_damaged_one_is_skipped(tmp_path: Path) -> None:
    store, _ = opened(tmp_path)
    write(store, [command(i) for i in range(1, 6)])
    for index in (1, 2, 4):
        meta = SnapshotMeta(
            index=index,
            term=1,
            configuration=SNAPSHOT_OF_2.configuration,
            configuration_index=1,
        )
        writer = store.snapshots.create(meta)
        writer.write(b"state of %d" % index)
        writer.sync()
        writer.commit()
    store.close()
    kept = sorted(p.name.split("-")[1] for p in (tmp_path / "snapshots").iterdir())
    assert kept == ["2", "4"]
    (newest,) = (tmp_path / "snapshots").glob("1-4-*")
    (newest / "state.bin").write_bytes(b"state of 5")
    store, found = opened(tmp_path)
    assert found.snapshot == SNAPSHOT_OF_2
    assert b"".join(store.snapshots.read(SNAPSHOT_OF_2)) == b"state of 2"
    store.close()


def test_an_installed_snapshot_replaces_a_log_that_disagrees(tmp_path: Path) -> None:
    store, _ = opened(tmp_path)
    write(store, [command(i) for i in range(1, 6)])
    meta = SnapshotMeta(index=3, term=9)
    writer = store.snapshots.create(meta)
    writer.write(b"")
    writer.sync()
    writer.commit()
    store.close()
    store, found = opened(tmp_path)
    assert (found.first_index, found.last_index) == (4, 3)
    write(store, [command(4, term=9)])
    store.close()
    assert entries_in(tmp_path) == [command(4, term=9)]


def test_a_damaged_vote_is_refused(tmp_path: Path) -> None:
    store, _ = opened(tmp_path)
    write(store, [command(1)], state=HardState(term=3, vote="a"))
    store.close()
    data = bytearray((tmp_path / "state").read_bytes())
    data[-1] ^= 1
    (tmp_path / "state").write_bytes(data)
    with pytest.raises(CorruptLogError):
        opened(tmp_path)


def test_a_full_disk_fails_this_and_all_later_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, _ = opened(tmp_path)
    write(store, [command(1)])

    def full(fd: int, data: bytes, at: int) -> int:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "pwrite", full)
    results: list[OSError | None] = []
    store.submit(None, [command(2)], results.append)
    store.submit(None, [command(3)], results.append)
    store.close()
    assert [e.errno if e else 0 for e in results] == [28, 28]
    monkeypatch.undo()
    assert entries_in(tmp_path) == [command(1)]


def test_memory_store_keeps_the_same_contract() -> None:
    store = MemoryStore()
    results: list[OSError | None] = []
    store.submit(None, [command(i) for i in range(1, 9)], results.append)
    store.submit(None, [command(5, term=2)], results.append)
    assert results == [None, None]
    assert [e.term for e in store.read(4, 5, 1 << 20)] == [1, 2]
    assert [e.index for e in store.read(1, 5, 1)] == [1]
    store.compact(3)
    assert [e.index for e in store.read(3, 5, 1 << 20)] == [3, 4, 5]
    assert store.bytes_since(4) > 0
    store.reset(10, results.append)
    store.submit(None, [command(11)], results.append)
    assert store.read(11, 11, 1) == [command(11)]


def _may_come_first() -> bool:
    """Whether a thread here may have real-time priority."""
    tried: list[bool] = []

    def attempt() -> None:
        try:
            os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))
        except OSError:
            tried.append(False)
        else:
            tried.append(True)

    thread = threading.Thread(target=attempt)
    thread.start()
    thread.join()
    return tried[0]


@needs("os.sched_setscheduler")
def test_the_writer_does_not_wait_for_a_core(tmp_path: Path) -> None:
    if not _may_come_first():
        pytest.skip("real-time priority is not allowed here")
    store = DiskStore(tmp_path)
    store.open()
    try:
        (writer,) = (one for one in threading.enumerate() if one.name == "raft-log")
        assert writer.native_id is not None
        policy = os.sched_getscheduler(writer.native_id)
        assert policy & ~os.SCHED_RESET_ON_FORK == os.SCHED_RR
        assert os.sched_getscheduler(threading.get_native_id()) == os.SCHED_OTHER
    finally:
        store.close()


def test_a_log_that_is_gone_from_beside_its_snapshot_is_told(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store, _ = opened(tmp_path)
    write(store, [command(index) for index in range(1, 6)])
    snapshot(store, 3)
    store.close()
    opened(tmp_path)[0].close()
    assert "but no log" not in caplog.text
    for path in (tmp_path / "log").iterdir():
        path.unlink()
    store, found = opened(tmp_path)
    store.close()
    assert found.last_index == 3
    assert "a snapshot but no log" in caplog.text


@needs("os.sched_setscheduler")
@pytest.mark.parametrize(
    ("realtime", "is_permitted", "logged"),
    [
        (True, True, "priority=real-time"),
        (True, False, 'priority=normal reason="Operation not permitted; '),
        (False, True, 'priority=normal reason="performance.raft_realtime_priority'),
    ],
)
def test_the_writer_logs_its_priority(
    tmp_path, monkeypatch, caplog, realtime, is_permitted, logged
):
    requests = []

    def set_scheduler(*arguments):
        requests.append(arguments)
        if not is_permitted:
            raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "sched_setscheduler", set_scheduler)
    store = DiskStore(tmp_path, realtime=realtime)
    with caplog.at_level("INFO"):
        store.open()
        store.close()
    assert logged in caplog.text
    assert len(requests) == realtime


def test_every_log_write_is_synchronous(tmp_path: Path, monkeypatch):
    flags, pwrite = [], os.pwrite

    def recorded(fd, data, at):
        flags.append(fcntl.fcntl(fd, fcntl.F_GETFL))
        return pwrite(fd, data, at)

    monkeypatch.setattr(os, "pwrite", recorded)
    for first in (1, 101):  # The second run appends to a recovered segment.
        store, _ = opened(tmp_path)
        write(store, *([command(index)] for index in range(first, first + 100)))
        store.close()
    assert len(list((tmp_path / "log").glob("*.seg"))) > 2
    assert len(flags) >= 200
    assert all(flag & os.O_DSYNC for flag in flags)
