"""The asyncio shell: group commit, restart, snapshots, failures, three servers."""

from __future__ import annotations

import asyncio
import errno
import gc
import os
import threading
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from polling import until_async

from pyconsul.net.disk import snapshots
from pyconsul.net.disk.store import LogStore, MemoryStore
from pyconsul.net.disk.writer import DiskStore
from pyconsul.net.raft.driver import RaftDriver
from pyconsul.net.raft.pending import CHUNK_BYTES
from pyconsul.net.raft.snapshots import SnapshotLimits
from pyconsul.raft import wire, wire_readers
from pyconsul.raft.messages import COMMAND, AppendRequest, Entry
from pyconsul.state.chunks import ChunkAssembler
from pyconsul.types.errors import (
    CommandError,
    ConsulError,
    NoLeaderError,
    StartError,
    UnknownCommandError,
)


class View:
    def __init__(self, rows: dict[str, int]) -> None:
        self.rows = rows

    def chunks(self) -> Iterator[bytes]:
        data = msgspec.json.encode(self.rows)
        for at in range(0, len(data), 7):
            yield data[at : at + 7]


class Rows:
    """Keeps the index of each command's last application."""

    def __init__(self) -> None:
        self.rows: dict[str, int] = {}
        self.order: list[int] = []

    def apply(self, index: int, data: bytes) -> object:
        self.order.append(index)
        text = data.decode()
        if text == "refuse":
            return CommandError("refused")
        if text == "crash":
            raise ValueError("a bug")
        if text == "unreadable":
            raise CommandError("no map")
        if text == "of later":
            raise UnknownCommandError("type 99")
        self.rows[text] = index
        return index

    def snapshot(self) -> View:
        return View(dict(self.rows))

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.rows = msgspec.json.decode(b"".join(chunks), type=dict[str, int])


def go(main: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(main, 20))


async def lone(store: LogStore, fsm: Rows, **options: Any) -> RaftDriver:
    driver = RaftDriver(store, fsm, "a", "127.0.0.1:8300", **options)
    await driver.start()
    await until_async(lambda: driver.is_leader)
    return driver


def stores(tmp_path: Path) -> list[LogStore]:
    return [MemoryStore(), DiskStore(tmp_path / "raft", segment_bytes=1 << 16)]


class ChunkedRows(Rows):
    """Applies a command when its second chunk is there."""

    def __init__(self) -> None:
        super().__init__()
        self.parts: list[tuple[int, bytes, bytes]] = []

    def apply_chunk(
        self, index: int, term: int, data: bytes, extensions: bytes
    ) -> object:
        self.parts.append((term, data, extensions))
        if len(self.parts) < 2:
            return None
        return self.apply(index, b"".join(data for _, data, _ in self.parts))


def test_a_command_of_a_later_version_ends_the_part_that_a_server_takes(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        driver = await lone(DiskStore(tmp_path), fsm := Rows())
        with pytest.raises(CommandError, match="no map"):
            await driver.propose(b"unreadable")
        await driver.propose(b"before")
        results = await asyncio.gather(
            driver.propose(b"of later"),
            driver.propose(b"after"),
            return_exceptions=True,
        )
        assert [str(result) for result in results] == [str(results[0])] * 2
        text = r"does not know log entry \d+: type 99"
        with pytest.raises(ConsulError, match=text):
            await driver.propose(b"more")
        assert not driver.is_leader
        assert list(fsm.rows) == ["before"]
        await driver.stop()
        # It is met again, until a version that knows it is started.
        store = DiskStore(tmp_path)
        again = RaftDriver(store, fresh := Rows(), "a", "127.0.0.1:8300")
        await again.start()
        await until_async(lambda: again.stats()["state"] == "Shutdown")
        assert list(fresh.rows) == ["before"]
        await again.stop()

    go(main())


@pytest.mark.parametrize("fsm", [Rows(), ChunkedRows()])
def test_chunks_in_the_log_go_to_the_state_machine_as_chunks(fsm: Rows) -> None:
    async def main() -> None:
        store = MemoryStore()
        driver = await lone(store, fsm)
        core = driver.core
        assert core is not None
        # Our own leaders cut only what is large; another's log holds these.
        first = core.log.last_index + 1
        parts = [
            Entry(first, 1, COMMAND, b"ab", b"1"),
            Entry(first + 1, 1, 0, b"c", b"2"),
        ]
        core.log.append(parts)
        assert await driver.propose(b"after") == first + 2
        if isinstance(fsm, ChunkedRows):
            assert fsm.parts == [(1, b"ab", b"1"), (1, b"c", b"2")]
            assert fsm.rows == {"abc": first + 1, "after": first + 2}
        else:
            assert fsm.rows == {"after": first + 2}, "half a command is none"
        await driver.stop()

    go(main())


@pytest.mark.parametrize("which", [0, 1])
def test_results_refusals_and_order(tmp_path: Path, which: int) -> None:
    async def main() -> None:
        fsm = Rows()
        driver = await lone(stores(tmp_path)[which], fsm)
        # Configuration, noop, barrier: the first command is entry 4.
        futures = [driver.propose(b"k%d" % i) for i in range(500)]
        refused = driver.propose(b"refuse")
        crashed = driver.propose(b"crash")
        after = driver.propose(b"after")
        futures[3].cancel()
        first = 4 if which else int(str(await futures[0]))
        assert await futures[0] == first
        assert await futures[499] == first + 499
        with pytest.raises(CommandError, match="refused"):
            await refused
        with pytest.raises(ConsulError, match="internal error"):
            await crashed
        assert await after == first + 502
        assert fsm.order == list(range(first, first + 503))
        assert fsm.rows["k3"] == first + 3, "a gone client's write still happens"
        assert driver.leader_address == "127.0.0.1:8300"
        assert driver.peers() == ["127.0.0.1:8300"]
        assert driver.last_contact_ms() == 0
        await driver.verify_leader()
        stats = driver.stats()
        assert stats["state"] == "Leader"
        assert stats["num_peers"] == stats["fsm_pending"] == "0"
        lone_voter = "[{Suffrage:Voter ID:a Address:127.0.0.1:8300}]"
        assert stats["latest_configuration"] == lone_voter
        assert stats["applied_index"] == str(first + 502)
        await driver.stop()
        with pytest.raises(ConsulError, match="shutting down"):
            await driver.propose(b"late")

    go(main())


def test_a_lone_server_that_lost_its_id_says_whose_log_it_has(tmp_path: Path) -> None:
    async def main() -> None:
        file = tmp_path / "peers.json"
        await (await lone(DiskStore(tmp_path), Rows(), peers_file=file)).stop()
        other = RaftDriver(
            DiskStore(tmp_path), Rows(), "b", "127.0.0.1:8300", peers_file=file
        )
        with pytest.raises(StartError, match="Write a into it"):
            await other.start()
        await other.stop()
        await (await lone(DiskStore(tmp_path), Rows(), peers_file=file)).stop()

    go(main())


def test_everything_acknowledged_is_there_after_a_restart(tmp_path: Path) -> None:
    async def main() -> None:
        driver = await lone(DiskStore(tmp_path), Rows())
        for future in [driver.propose(b"k%d" % i) for i in range(3000)]:
            await future
        await driver.stop()
        fsm = Rows()
        driver = await lone(DiskStore(tmp_path), fsm)
        assert len(fsm.rows) == 3000
        assert driver.stats()["term"] == "3"
        await driver.stop()

    go(main())


@pytest.mark.parametrize("which", [0, 1])
def test_snapshots_bound_the_log_and_restore(tmp_path: Path, which: int) -> None:
    async def main() -> None:
        limits = SnapshotLimits(threshold=100, interval_s=0.0, trailing_logs=20)
        options = {"snapshot_limits": limits}
        store = stores(tmp_path)[which]
        driver = await lone(store, Rows(), **options)
        for burst in range(20):
            batch = [
                driver.propose(b"%05d" % i + b"x" * 300)
                for i in range(burst * 100, burst * 100 + 100)
            ]
            await asyncio.gather(*batch)
            if burst == 18:
                # The log is kept since the last but one, which comes when it can.
                await driver.snapshot()
        await driver.snapshot()
        stats = driver.stats()
        assert stats["last_snapshot_index"] == stats["applied_index"]
        await driver.propose(b"tail")
        await driver.stop()
        if which == 0:
            return
        used = sum(f.stat().st_size for f in (tmp_path / "raft" / "log").iterdir())
        assert used < 5 * (1 << 16), "segments before the snapshot are deleted"
        assert len(list((tmp_path / "raft" / "snapshots").iterdir())) == 2
        fsm = Rows()
        driver = await lone(DiskStore(tmp_path / "raft"), fsm, **options)
        assert len(fsm.rows) == 2001
        assert len(fsm.order) == 1, "only what follows the snapshot is applied again"
        await driver.stop()

    go(main())


def test_trailing_entries_are_bounded_in_bytes(tmp_path: Path) -> None:
    async def main() -> None:
        store = DiskStore(tmp_path, segment_bytes=1 << 15)
        limits = SnapshotLimits(trailing_bytes=50_000)
        driver = await lone(store, Rows(), snapshot_limits=limits)
        for i in range(100):
            await driver.propose(b"%05d" % i + b"y" * 5000)
        await driver.snapshot()
        await driver.propose(b"more")
        await driver.snapshot()  # the log is kept since the snapshot before
        await driver.barrier()
        assert store.bytes_since(0) < 50_000 + 3 * (1 << 15)
        await driver.stop()

    go(main())


def test_a_broken_disk_fails_writes_and_ends_leading(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        driver = await lone(DiskStore(tmp_path), Rows())
        seen: list[bool] = []
        driver.on_leader_change.append(seen.append)
        await driver.propose(b"before")

        def broken(fd: int, data: bytes, at: int) -> int:
            raise OSError(5, "Input/output error")

        monkeypatch.setattr(os, "pwrite", broken)
        lost = [driver.propose(b"lost"), driver.propose(b"lost too")]
        for future in lost:
            with pytest.raises(ConsulError, match="Input/output error"):
                await future
        with pytest.raises(ConsulError, match="Input/output"):
            await driver.propose(b"later")
        assert not driver.is_leader
        assert driver.leader_address == ""
        assert seen == [False]
        monkeypatch.undo()
        await driver.stop()
        fsm = Rows()
        driver = await lone(DiskStore(tmp_path), fsm)
        assert set(fsm.rows) == {"before"}
        await driver.stop()

    go(main())


class WholeRows(Rows):
    """Puts chunks together, and notes how commands came."""

    def __init__(self) -> None:
        super().__init__()
        self.chunks = ChunkAssembler()
        self.came: list[tuple[int, int]] = []

    def apply(self, index: int, data: bytes) -> object:
        self.came.append((index, len(data)))
        self.rows[str(len(data))] = index
        return len(data)

    def apply_chunk(
        self, index: int, term: int, data: bytes, extensions: bytes
    ) -> object:
        self.order.append(index)
        command = self.chunks.add(term, data, extensions)
        return None if command is None else self.apply(index, command)


def test_large_commands_are_cut_and_answered_once_whole() -> None:
    async def main() -> None:
        fsm = WholeRows()
        driver = await lone(MemoryStore(), fsm)
        sizes = [10, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES, 1, 0]
        futures = [driver.propose(bytes(size)) for size in sizes]
        assert [await future for future in futures] == sizes
        first = fsm.came[0][0]
        # Whole ones take one entry, the others as many as they have chunks.
        expected = list(zip([0, 1, 3, 6, 7, 8], sizes, strict=True))
        assert [(index - first, size) for index, size in fsm.came] == expected
        assert fsm.order == [first + at for at in (2, 3, 4, 5, 6)]
        core = driver.core
        assert core is not None
        held = core.log.entries(first, first + 8, 100, 1 << 30)
        assert max(len(entry.data) for entry in held) == CHUNK_BYTES
        await driver.stop()

    go(main())


class PreparedRows(Rows):
    """Reads snapshots in whatever thread it is told to."""

    def __init__(self) -> None:
        super().__init__()
        self.read_in: list[int] = []
        self.freed_in: list[int] = []

    def prepare(self, chunks: Iterable[bytes]) -> Callable[[], Callable[[], None]]:
        self.read_in.append(threading.get_ident())
        rows = msgspec.json.decode(b"".join(chunks), type=dict[str, int])

        def take() -> Callable[[], None]:
            self.rows = rows
            return lambda: self.freed_in.append(threading.get_ident())

        return take

    def restore(self, chunks: Iterable[bytes]) -> None:
        raise AssertionError("the loop would stand still meanwhile")


def test_a_start_reads_its_snapshot_beside_the_loop(tmp_path: Path) -> None:
    async def main() -> None:
        driver = await lone(DiskStore(tmp_path), PreparedRows())
        await driver.propose(b"kept")
        await driver.snapshot()
        await driver.stop()
        fsm = PreparedRows()
        driver = await lone(DiskStore(tmp_path), fsm)
        assert set(fsm.rows) == {"kept"}
        assert len(fsm.read_in) == 1
        await driver.stop()
        assert len(fsm.freed_in) == 1
        assert threading.get_ident() not in fsm.read_in + fsm.freed_in

    go(main())


def test_no_young_collection_scans_a_restored_state(tmp_path: Path) -> None:
    class Large(PreparedRows):
        def prepare(self, chunks):
            self.records = [[] for _ in range(100_000)]
            return super().prepare(chunks)

    scanned = []

    def note(phase, info):
        if phase == "start":
            scanned.append(len(gc.get_objects(0)) + len(gc.get_objects(1)))

    async def main() -> None:
        driver = await lone(DiskStore(tmp_path), Large())
        await driver.propose(b"kept")
        await driver.snapshot()
        await driver.stop()
        gc.collect(1)
        gc.callbacks.append(note)
        try:
            driver = await lone(DiskStore(tmp_path), fsm := Large())
            gc.collect(1)
        finally:
            gc.callbacks.remove(note)
        await driver.stop()
        assert fsm.records
        assert max(scanned) < 50_000

    go(main())


def test_a_command_that_no_follower_takes_is_refused() -> None:
    async def main() -> None:
        fsm = Rows()
        driver = await lone(MemoryStore(), fsm)
        with pytest.raises(ConsulError, match="exceeds the limit of 67043328 bytes"):
            await driver.propose(bytes(wire.MAX_COMMAND_BYTES + 1))
        assert await driver.propose(b"small")
        assert set(fsm.rows) == {"small"}
        encoder = wire.Encoder("a", "x:1")
        largest = Entry(1, 1, COMMAND, bytes(wire.MAX_COMMAND_BYTES))
        reader = wire_readers.RequestReader()
        reader.feed(
            encoder.request(
                AppendRequest(
                    sender="a",
                    target="b",
                    term=1,
                    prev_index=0,
                    prev_term=0,
                    entries=[largest],
                )
            )
        )
        assert reader.next() is not None
        await driver.stop()

    go(main())


def test_a_broken_leader_callback_stops_nothing() -> None:
    async def main() -> None:
        driver = RaftDriver(MemoryStore(), Rows(), "a", "x:1")
        seen: list[bool] = []

        def broken(leads: bool) -> None:
            raise RuntimeError("broken")

        driver.on_leader_change += [broken, seen.append]
        with pytest.raises(NoLeaderError):
            driver.transfer_leadership()
        await driver.start()
        await until_async(lambda: driver.is_leader)
        assert seen == [True]
        assert await driver.propose(b"x")
        await driver.stop()
        assert seen == [True, False]

    go(main())


def test_the_loop_is_not_held_by_a_long_batch() -> None:
    class Slow(Rows):
        def apply(self, index: int, data: bytes) -> object:
            end = time.perf_counter() + 0.0002
            while time.perf_counter() < end:
                pass
            return super().apply(index, data)

    async def main() -> None:
        driver = await lone(MemoryStore(), Slow())
        futures = [driver.propose(b"%d" % i) for i in range(1000)]
        turns = 0
        while not futures[-1].done():
            await asyncio.sleep(0)
            turns += 1
        assert turns >= 25, "200 ms of work in slices of a few milliseconds"
        await driver.stop()

    go(main())


def test_user_restore_replaces_state_and_survives(tmp_path: Path) -> None:
    async def main() -> None:
        fsm = Rows()
        driver = await lone(DiskStore(tmp_path), fsm)
        await driver.propose(b"old")
        told: list[dict[str, int]] = []
        driver.on_restored.append(lambda: told.append(dict(fsm.rows)))
        await driver.user_restore([b'{"new":', b"7}"], 5000)
        assert fsm.rows == {"new": 7}
        assert told == [{"new": 7}]
        meta, snapshot = driver.applied_state()
        assert b"".join(snapshot.chunks()) == b'{"new":7}'
        assert meta.index > 5000
        assert meta.term == driver.term
        after = await driver.propose(b"after")
        assert isinstance(after, int)
        assert after > 5001
        await driver.stop()
        fsm = Rows()
        driver = await lone(DiskStore(tmp_path), fsm)
        assert fsm.rows == {"new": 7, "after": after}
        await driver.stop()

    go(main())


def test_a_restore_onto_a_full_disk_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_full(path: Path) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    async def main() -> None:
        fsm = Rows()
        driver = await lone(DiskStore(tmp_path), fsm)
        await driver.propose(b"old")
        with monkeypatch.context() as patched:
            patched.setattr(snapshots, "sync_directory", is_full)
            with pytest.raises(ConsulError, match="No space left on device"):
                await driver.user_restore([b'{"new":7}'], 5000)
        await driver.propose(b"after")
        assert set(fsm.rows) == {"old", "after"}
        await driver.stop()

    go(main())


def test_nothing_proposed_before_a_restore_is_applied_to_what_it_brought() -> None:
    """The leader would differ from followers, who get the restored state as it is."""

    class Slow(Rows):
        def apply(self, index: int, data: bytes) -> object:
            end = time.perf_counter() + 0.0005
            while time.perf_counter() < end:
                pass
            return super().apply(index, data)

    async def main() -> None:
        fsm = Slow()
        driver = await lone(MemoryStore(), fsm)
        restoring = asyncio.ensure_future(driver.user_restore([b'{"new":7}'], 5000))
        await asyncio.sleep(0)
        late = [driver.propose(b"old%d" % i) for i in range(100)]
        await restoring
        assert fsm.rows == {"new": 7}
        assert any(future.exception() for future in late)
        await driver.stop()

    go(main())
