"""A crash or a power cut at any step of a conversion loses nothing."""

import errno
import itertools
import os
import shutil

import pytest
from power_cuts import PowerCuts, read_image, write_image
from raft_directories import (
    HARD_STATE,
    KEYS,
    VOTE,
    bolt_file,
    consul_directory,
    pyconsul_directory,
    seen_by_consul,
    seen_by_pyconsul,
    take_over,
)
from scale import scaled

from pyconsul.cli.commands.migrate.exporter import export
from pyconsul.types.errors import StartError

pytestmark = pytest.mark.usefixtures("no_syncs")


def hand_back(raft):
    export(raft, (1, 20))


def crashes(data_dir, convert):
    """Yield the ``raft`` directory of each state that a crash can leave."""
    cuts = PowerCuts(data_dir, mixtures=scaled(6, 40, quick=1))
    cuts.record(lambda: convert(data_dir / "raft"))
    assert cuts.steps > 30
    # When the conversion has returned, only the deletion of its staging can be lost.
    durable = {k: v for k, v in cuts.final.items() if "conversion" not in k}
    assert durable == read_image(data_dir)
    for image in cuts.images.values():
        write_image(image, crashed := data_dir.with_name("crashed"))
        yield crashed / "raft"
        shutil.rmtree(crashed)


@pytest.mark.parametrize("store", ["boltdb", "wal"])
def test_the_next_start_continues_an_import(tmp_path, store):
    original = read_image(consul_directory(tmp_path / "data", store))
    states = set()
    for raft in crashes(tmp_path / "data", take_over):
        consul = seen_by_consul(raft)
        assert consul in (None, (VOTE, KEYS))
        assert not (consul and (raft / "log").exists())
        states.add((bool(consul), (raft / "log").exists()))
        take_over(raft)
        assert seen_by_pyconsul(raft) == (HARD_STATE, KEYS)
        assert seen_by_consul(raft) is None
        assert read_image(raft / "consul-backup") == original
        assert not [*raft.glob("consul-backup-*"), *raft.glob("conversion")]
    assert states == {(True, False), (False, False), (False, True)}


def test_a_hand_back_continues_an_interrupted_import(tmp_path):
    consul_directory(tmp_path / "data", "wal")
    for raft in crashes(tmp_path / "data", take_over):
        hand_back(raft)
        assert seen_by_consul(raft) == (VOTE, KEYS)


def imported(data_dir):
    take_over(consul_directory(data_dir, "wal"))


def beside_stale_files(data_dir):
    (pyconsul_directory(data_dir, applied=7) / "raft.db").write_bytes(bolt_file([]))


@pytest.mark.parametrize("create", [imported, beside_stale_files])
@pytest.mark.parametrize("resume", [hand_back, take_over])
def test_either_command_continues_a_hand_back(tmp_path, create, resume):
    create(tmp_path / "data")
    before = seen_by_consul(tmp_path / "data" / "raft")
    for raft in crashes(tmp_path / "data", hand_back):
        has_log = (raft / "log").exists()
        # pyconsul would prefer its own log to the writes that Consul adds.
        assert seen_by_consul(raft) in (None, before if has_log else (VOTE, KEYS))
        resume(raft)
        if resume is take_over:
            assert seen_by_pyconsul(raft) == (HARD_STATE, KEYS)
        else:
            assert seen_by_consul(raft) == (VOTE, KEYS)
            assert not (raft / "log").exists()
            assert seen_by_pyconsul(raft / "pyconsul-backup") == (HARD_STATE, KEYS)
            assert (raft / "pyconsul-backup/raft.db.stale").exists() == bool(before)


@pytest.mark.parametrize("is_import", [True, False])
def test_a_disk_that_fills_at_any_sync_loses_nothing(tmp_path, monkeypatch, is_import):
    convert, outcomes = take_over if is_import else hand_back, set()
    for failing in itertools.count():
        raft = consul_directory(tmp_path / str(failing), "boltdb")
        if not is_import:
            take_over(raft)
        before, syncs = read_image(raft), itertools.count()

        def fsync(_, syncs=syncs, failing=failing):
            if next(syncs) == failing:
                raise OSError(errno.ENOSPC, "No space left on device")

        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", fsync)
            try:
                convert(raft)
                break
            except (StartError, OSError) as error:
                message = str(error)
        outcomes.add(is_unchanged := read_image(raft) == before)
        assert is_unchanged or "Nothing was changed" not in message
        convert(raft)
        if is_import:
            assert seen_by_pyconsul(raft) == (HARD_STATE, KEYS)
        else:
            assert seen_by_consul(raft) == (VOTE, KEYS)
    assert outcomes == {True, False}
