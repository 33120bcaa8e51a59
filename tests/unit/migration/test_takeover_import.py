"""A server imports Consul's Raft data, or refuses and changes nothing."""

import contextlib
import fcntl
import hashlib
import io
import json
import logging
import os
import re
import shutil

import pytest
from consul_directories import DATA, STORES, unpack
from power_cuts import read_image
from raft_directories import (
    ENTRIES,
    HARD_STATE,
    KEYS,
    consul_directory,
    log_of,
    put,
    seen_by_consul,
    seen_by_pyconsul,
    take_over,
    write_snapshot,
    write_wal,
)

from pyconsul.agent.takeover import importer, preview
from pyconsul.net.consul_store.errors import DamagedError
from pyconsul.net.consul_store.log import Vote
from pyconsul.net.disk import segments
from pyconsul.raft.messages import COMMAND, Entry, HardState
from pyconsul.state.chunks import ChunkInfo, encode_chunk_info
from pyconsul.state.commands import encode_log_rules, encode_plain
from pyconsul.state.snapshot_archive import read_archive_file
from pyconsul.types.errors import StartError
from pyconsul.types.gomsgpack import pack

pytestmark = pytest.mark.usefixtures("no_syncs")
each_store = pytest.mark.parametrize("store", STORES)


def assert_refused(raft, cause):
    """Check that the start fails and changes nothing, and that the preview agrees."""
    before = read_image(raft)
    with pytest.raises(StartError, match=f"{cause}.*Nothing was changed"):
        take_over(raft)
    predicted = preview.preview_import(raft.parent)
    assert predicted.is_refused
    assert re.search(cause, predicted.message)
    assert read_image(raft) == before


def damage(path, marker):
    data = bytearray(path.read_bytes())
    data[data.index(marker)] ^= 1
    path.write_bytes(data)


@each_store
def test_a_directory_of_consul_1_20_is_imported(tmp_path, store):
    data, hashes = unpack(store, tmp_path)
    original = read_image(raft := data / "raft")
    assert "will import" in preview.preview_import(data).message
    assert read_image(raft) == original
    take_over(raft)
    hard_state, keys = seen_by_pyconsul(raft, read_only=False)
    assert {key: hashlib.sha256(keys[key]).hexdigest() for key in hashes} == hashes
    assert hard_state == HardState(term=2, vote=(data / "node-id").read_text())
    assert seen_by_consul(raft) is None
    del original["peers.info"]
    assert read_image(raft / "consul-backup") == original
    assert preview.preview_import(data) is None


@pytest.mark.parametrize("name", ["plain", "extras", "log-96", "peering-dialer"])
def test_the_snapshots_of_consul_1_20_are_accepted(tmp_path, name):
    with open(DATA / f"{name}.snap", "rb") as archive:
        read_archive_file(archive, state := io.BytesIO())
    raft = consul_directory(tmp_path, "boltdb", entries=[], snapshot=0)
    write_snapshot(raft, 9999, state.getvalue())
    take_over(raft)
    assert seen_by_pyconsul(raft)[0] == HARD_STATE


@each_store
@pytest.mark.parametrize("snapshot", [0, 5, 8, 12])
def test_the_entries_after_any_snapshot_are_kept(
    tmp_path, monkeypatch, store, snapshot
):
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 700)
    take_over(raft := consul_directory(tmp_path, store, snapshot=snapshot))
    assert seen_by_pyconsul(raft, read_only=False) == (HARD_STATE, KEYS)


@pytest.mark.parametrize(
    ("vote", "expected"),
    [
        (Vote(7), HardState(term=7)),
        (Vote(7, "127.0.0.9:1"), HardState(term=7, vote="address:127.0.0.9:1")),
        (Vote(1), HardState(term=2, vote="address:")),
    ],
)
def test_a_server_cannot_vote_twice_in_a_term(tmp_path, vote, expected):
    take_over(raft := consul_directory(tmp_path, "boltdb", vote=vote))
    assert seen_by_pyconsul(raft)[0] == expected


def test_raft_db_wins_over_the_wal_and_both_are_kept(tmp_path):
    write_wal(raft := consul_directory(tmp_path, "boltdb"), ENTRIES[:6])
    original = read_image(raft)
    take_over(raft)
    assert seen_by_pyconsul(raft) == (HARD_STATE, KEYS)
    assert read_image(raft / "consul-backup") == original


def test_a_snapshot_without_a_log_is_imported(tmp_path):
    raft = consul_directory(tmp_path, "boltdb", snapshot=12)
    (raft / "raft.db").unlink()
    take_over(raft)
    assert seen_by_pyconsul(raft)[1] == KEYS


def test_an_old_leaders_entries_after_an_installed_snapshot_are_dropped(tmp_path):
    write_snapshot(raft := consul_directory(tmp_path, "boltdb", snapshot=0), 3, term=3)
    take_over(raft)
    assert seen_by_pyconsul(raft)[1].keys() == {"k2", "k3"}


def test_a_gap_matters_only_after_the_snapshot(tmp_path):
    entries = ENTRIES[:4] + ENTRIES[5:]
    take_over(raft := consul_directory(tmp_path / "a", "boltdb", entries))
    assert seen_by_pyconsul(raft) == (HARD_STATE, KEYS)
    assert_refused(
        consul_directory(tmp_path / "b", "boltdb", entries, 3), "5 is missing"
    )


def test_the_import_works_without_hard_links(tmp_path, monkeypatch):
    def link(*_):
        raise PermissionError

    monkeypatch.setattr(os, "link", link)
    take_over(raft := consul_directory(tmp_path, "boltdb"))
    assert seen_by_pyconsul(raft) == (HARD_STATE, KEYS)
    assert seen_by_consul(raft / "consul-backup")[1] == KEYS


def test_the_progress_is_logged(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(importer, "PROGRESS_S", 0)
    with caplog.at_level(logging.INFO):
        take_over(consul_directory(tmp_path, "wal"))
    for step in ("verifying the snapshot", "verifying the log", "writing the log"):
        assert f'step="{step}"' in caplog.text
    assert "snapshot_index=5 entries=7 term=3" in caplog.text


def test_a_start_that_fails_before_the_commit_changes_nothing(tmp_path):
    before = read_image(raft := consul_directory(tmp_path, "wal"))
    with contextlib.closing(importer.Importer(raft)) as unfinished:
        unfinished.prepare()
    assert read_image(raft) == before


def test_the_note_of_an_earlier_release_is_replaced(tmp_path):
    take_over(raft := consul_directory(tmp_path, "boltdb"))
    (raft / "raft.db").write_text("pyconsul has converted this directory.")
    take_over(raft)
    assert "./consul migrate hand-back" in (raft / "raft.db").read_text()


def test_a_converted_directory_that_lost_its_log_does_not_start_empty(tmp_path):
    take_over(raft := consul_directory(tmp_path, "boltdb"))
    shutil.rmtree(raft / "log")
    with pytest.raises(StartError, match="log is missing"):
        take_over(raft)


@pytest.mark.parametrize(
    ("store", "name"), [("boltdb", "raft.db"), ("wal", "wal/wal-meta.db")]
)
def test_a_running_consul_prevents_the_import_but_not_the_preview(
    tmp_path, store, name
):
    before = read_image(raft := consul_directory(tmp_path, store))
    with open(raft / name, "rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with pytest.raises(StartError, match="Consul is still running"):
            take_over(raft)
        predicted = preview.preview_import(tmp_path)
    assert not predicted.is_refused
    assert "Stop Consul" in predicted.message
    assert read_image(raft) == before


@pytest.mark.parametrize(
    ("pages", "outcome"), [("11", (True, True)), ("123", (False, False))]
)
def test_only_a_repeated_error_counts_while_consul_runs(
    tmp_path, monkeypatch, pages, outcome
):
    raft, pages = consul_directory(tmp_path, "boltdb"), iter(pages)

    def survey(_):
        raise DamagedError(f"page {next(pages)} is outside the file")

    monkeypatch.setattr(preview, "survey", survey)
    with open(raft / "raft.db", "rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        predicted = preview.preview_import(tmp_path)
    assert (predicted.is_refused, predicted.is_verified) == outcome


def test_a_full_disk_is_refused(tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)._replace(free=5 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert_refused(consul_directory(tmp_path, "wal"), "has 5 MiB free.* needs 33 MiB")


@pytest.mark.parametrize(
    ("store", "pattern", "marker", "cause"),
    [
        ("wal", "wal/*01-*.wal", b"7777", "01-0+.wal: the checksum of entry 7"),
        ("wal", "wal/*09-*.wal", b"9999", "the checksum of entry 9"),
        ("wal", "wal/*09-*.wal", b"1212", "the checksum of entry 11"),
        ("wal", "snapshots/*/state.bin", b"3333", "state.bin: the checksum is wrong"),
        (
            "wal",
            "snapshots/*/state.bin",
            b"\xa3Key",
            "state.bin: the checksum is wrong",
        ),
        ("wal", "snapshots/*/meta.json", b"5,", "index of another snapshot"),
        ("boltdb", "raft.db", b"\xa4Term\x02\xa4Type\x00\0\0\0\0\0\0\0\x0a", "entry 9"),
    ],
)
def test_damage_is_refused(tmp_path, store, pattern, marker, cause):
    [path] = (raft := consul_directory(tmp_path, store)).glob(pattern)
    damage(path, marker)
    assert_refused(raft, cause)


@pytest.mark.parametrize(
    "pattern", ["wal/*01-*", "wal/wal-meta.db", "snapshots/*/s*", "snapshots/*/m*"]
)
def test_a_missing_file_is_refused(tmp_path, pattern):
    [path] = (raft := consul_directory(tmp_path, "wal")).glob(pattern)
    path.unlink()
    assert_refused(raft, f"{path.name} is missing")


def chunked(command):
    return [
        Entry(13 + n, 2, COMMAND, part, encode_chunk_info(ChunkInfo(5, n, 2)))
        for n, part in enumerate((command[:1], command[1:]))
    ]


@pytest.mark.parametrize(
    ("entries", "cause"),
    [
        ([Entry(13, 2, COMMAND, b"\x41\x80")], "13 cannot be applied: Unrec.* type 65"),
        (chunked(b"\x41\x80"), "14 cannot be applied: Unrecognized msg type 65"),
        ([Entry(13, 2, COMMAND, encode_plain(13, {"Op": "new"}))], "operation 'new'"),
        ([Entry(13, 2, COMMAND, encode_log_rules(99))], "log rules 99"),
        ([Entry(13, 2, COMMAND, put("a")[:-3])], "13 cannot be applied: msgpack"),
        ([Entry(13, 2, COMMAND, put("a"), b"\xff")], "invalid chunk"),
        ([Entry(13, 2, 2, b"")], "Raft entry type 2"),
        ([Entry(13, 1, COMMAND, put("a"))], "wrong term"),
    ],
)
def test_an_entry_that_cannot_be_applied_is_refused(tmp_path, entries, cause):
    assert_refused(consul_directory(tmp_path, "wal", ENTRIES + entries), cause)


def test_optional_and_rejected_commands_are_imported(tmp_path):
    rejected = encode_plain(3, {"Op": "create", "Session": {"ID": "s", "Node": "n"}})
    entries = log_of([b"\xc1\x80", rejected, put("a")])
    take_over(raft := consul_directory(tmp_path, "wal", entries, snapshot=0))
    assert seen_by_pyconsul(raft)[1] == {"a": b"v"}


@pytest.mark.parametrize(
    ("header", "record", "cause"),
    [
        ({}, b"\x3c\x80", "Unrecognized msg type 60"),
        ({}, b"\x02" + pack({"Key": "a", "Namespace": "team"}), "namespaces.*team"),
        ({}, b"\x02" + pack({"Key": [1]}), "snapshot cannot be loaded"),
        ({"LogRules": 99}, b"", "need a newer pyconsul"),
    ],
)
def test_a_snapshot_that_cannot_be_loaded_is_refused(tmp_path, header, record, cause):
    raft = consul_directory(tmp_path, "boltdb", snapshot=0)
    write_snapshot(raft, 5, pack({"LastIndex": 5} | header) + record)
    assert_refused(raft, cause)


def test_unknown_versions_are_refused(tmp_path):
    [path] = (raft := consul_directory(tmp_path, "wal")).glob("snapshots/*/meta.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"Version": 2}))
    assert_refused(raft, "snapshot version 2")
    shutil.rmtree(raft / "wal")
    shutil.rmtree(raft / "snapshots")
    write_wal(raft, ENTRIES, Codec=2)
    assert_refused(raft, "unknown WAL codec 2")
