"""The readers of Consul's stores return what was written, or report the damage."""

import contextlib
import io
import struct
from random import Random

import pytest
from consul_directories import STORES, unpack
from parser_table import mutated
from raft_directories import ENTRIES, bolt_file, wal_segment
from scale import scaled

from pyconsul.agent.takeover.survey import survey
from pyconsul.net.consul_store import bolt, log, wal
from pyconsul.net.consul_store.bolt_writer import PAGE_SIZE, write_bolt
from pyconsul.net.consul_store.checksums import crc32c, crc64, fnv1a
from pyconsul.net.consul_store.errors import DamagedError, StoreError, UnsupportedError
from pyconsul.raft.messages import Entry

LARGE = [Entry(n, 1, 0, bytes([n]) * 700) for n in range(1, 7)]
BATCHES = [LARGE[:2], LARGE[2:4], LARGE[4:]]


def read_wal(data, min_index=1, max_index=0):
    segment = wal.Segment(0, 1, min_index, max_index, wal.CODEC)
    return [*wal.read_segment(io.BytesIO(data), segment)]


def read_bolt(data, first=0):
    return [*log.bolt_entries(io.BytesIO(data), first)]


def test_the_checksums_have_their_standard_check_values():
    assert crc32c(b"6789", crc32c(b"", crc32c(b"12345"))) == 0xE3069283
    assert crc64(b"6789", crc64(b"12345")) == 0x995DC9BBDF1939FA
    assert fnv1a(b"foobar") == 0x85944171F73967E8


def test_a_wal_that_ends_at_any_byte_has_its_complete_batches():
    data = wal_segment(BATCHES)
    ends = [len(wal_segment(BATCHES[:count])) for count in (1, 2, 3)]
    for cut in {*range(0, len(data), 8), *range(50), *ends}:
        expected = LARGE[: 2 * sum(end <= cut for end in ends)]
        assert read_wal(data[:cut]) == expected
        if cut % 8 == 0 and not 0 < cut < wal.HEADER.size:  # A write is cut at a page.
            assert read_wal(data[:cut].ljust(8192, b"\0")) == expected


@pytest.mark.parametrize("count", [1, 3])
def test_a_last_batch_that_lacks_any_sector_is_dropped(count):
    data = wal_segment(BATCHES[:count]).ljust(8192, b"\0")
    start = len(wal_segment(BATCHES[: count - 1])) if count > 1 else 0
    for sector in range(start // 512 * 512, len(data.rstrip(b"\0")), 512):
        first = max(sector, start)
        torn = data[:first] + bytes(sector + 512 - first) + data[sector + 512 :]
        assert read_wal(torn) == LARGE[: 2 * (count - 1)]


def test_damage_at_any_byte_before_the_last_batch_is_reported():
    data, end = wal_segment(BATCHES) + bytes(512), len(wal_segment(BATCHES[:2]))
    for at in range(end):
        with pytest.raises(DamagedError):
            read_wal(data[:at] + bytes([data[at] ^ 0x10]) + data[at + 1 :])
    for sector in range(0, end - 512, 512):
        with pytest.raises(DamagedError):
            read_wal(data[:sector] + bytes(512) + data[sector + 512 :])


def test_truncated_entries_stay_out_and_a_sealed_segment_must_be_complete():
    assert read_wal(wal_segment(BATCHES), 2, 3) == LARGE[1:3]
    with pytest.raises(DamagedError):
        read_wal(wal_segment(BATCHES[:2]), 1, 6)


@pytest.mark.parametrize("count", [0, 1, 101, 10_100])
def test_a_bolt_tree_of_any_depth_is_read_from_any_key(count):
    size = 2100 if count < 10_000 else 30
    items = [
        (n.to_bytes(8), bytes([n % 256]) * size) for n in range(2, 2 * count + 2, 2)
    ]
    write_bolt(file := io.BytesIO(), {b"a": [], b"b": items})
    for first in {0, 2, 3, count, count + 1, 2 * count, 2 * count + 1}:
        start = first.to_bytes(8)
        found = [*bolt.BoltReader(file).items(b"b", start)]
        assert found == [item for item in items if item[0] >= start]


def test_only_the_older_meta_page_of_bolt_can_be_damaged():
    def damaged(page):
        data = bytearray(bolt_file(ENTRIES))
        data[page * PAGE_SIZE + 32] ^= 1
        return data

    assert read_bolt(damaged(0)) == ENTRIES
    with pytest.raises(DamagedError, match="checksum of a meta page"):
        read_bolt(damaged(1))


def test_an_unknown_bolt_version_is_reported(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(bolt, "VERSION", 3)
        data = bolt_file(ENTRIES)
    with pytest.raises(UnsupportedError, match="BoltDB version 3"):
        read_bolt(data)


def test_a_cycle_in_a_bolt_tree_is_reported():
    data = bytearray(bolt_file(LARGE))
    [branch] = [
        at for at in range(0, len(data), PAGE_SIZE) if data[at + 8] == bolt.BRANCH_PAGE
    ]
    struct.pack_into("<Q", data, branch + 24, branch // PAGE_SIZE)
    with pytest.raises(DamagedError, match="more than once"):
        read_bolt(data)


@pytest.mark.parametrize("store", STORES)
def test_a_mutated_directory_of_consul_raises_only_store_errors(tmp_path, store):
    raft = unpack(store, tmp_path)[0] / "raft"
    newest = max(
        raft.glob("snapshots/*"), key=lambda path: int(path.name.split("-")[1])
    )
    paths = [*raft.glob("raft.db"), *sorted(raft.glob("wal/*")), newest / "meta.json"]
    complete = survey(raft).entries
    for seed in range(scaled(200, 5000, quick=15)):
        rng = Random(seed)
        original = (path := rng.choice(paths)).read_bytes()
        # Most of a file is values and zeros, so the mutations aim at the page headers.
        at = rng.randrange(0, len(original.rstrip(b"\0")), 4096)
        part = mutated(rng, original[at : at + 128])[:128].ljust(128, b"\0")
        path.write_bytes(original[:at] + part + original[at + 128 :])
        with contextlib.suppress(StoreError):
            assert survey(raft).entries <= complete
        path.write_bytes(original)
