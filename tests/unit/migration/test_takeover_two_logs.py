"""A server that finds the logs of both programs uses the more up-to-date one."""

import os
import shutil

import pytest
from consul_directories import STORES
from power_cuts import PowerCuts, read_image, write_image
from raft_directories import (
    ENTRIES,
    HARD_STATE,
    KEYS,
    VOTE,
    bolt_file,
    consul_directory,
    log_of,
    put,
    pyconsul_directory,
    seen_by_consul,
    seen_by_pyconsul,
    take_over,
    write_snapshot,
    write_wal,
)
from scale import scaled

from pyconsul.agent.takeover.preview import preview_import
from pyconsul.cli.commands.migrate.exporter import export
from pyconsul.net.consul_store.log import Vote
from pyconsul.raft.messages import COMMAND, Entry, HardState
from pyconsul.types.errors import StartError

pytestmark = pytest.mark.usefixtures("no_syncs")
each_store = pytest.mark.parametrize("store", STORES)
NEW_CLUSTER = log_of(put(f"other{n}") for n in range(20))


def in_term_3(index):
    return Entry(index, 3, COMMAND, put("later"))


def both(data_dir, own, consul, store="boltdb", *, applied=0, snapshot=0, vote=VOTE):
    """Write pyconsul's files, and then Consul's."""
    raft = pyconsul_directory(data_dir, own, applied)
    if store == "wal":
        write_wal(raft, consul, vote)
    else:
        (raft / "raft.db").write_bytes(bolt_file(consul, vote))
    if snapshot:
        write_snapshot(raft, snapshot)
    return raft


@each_store
@pytest.mark.parametrize("snapshot", [0, 8])
def test_consuls_longer_log_is_imported(tmp_path, caplog, store, snapshot):
    raft = both(tmp_path, ENTRIES[:4], ENTRIES[snapshot:], store, snapshot=snapshot)
    before = seen_by_pyconsul(raft)
    assert "will import" in preview_import(tmp_path).message
    take_over(raft)
    assert seen_by_pyconsul(raft) == (HARD_STATE, KEYS)
    assert seen_by_pyconsul(raft / "pyconsul-backup") == before
    assert seen_by_consul(raft / "consul-backup") == (VOTE, KEYS)
    assert "using Consul's: Consul's log ends at index 12 in term 2" in caplog.text
    assert "damaged" not in caplog.text


def test_a_later_term_wins_over_a_longer_uncommitted_tail(tmp_path):
    take_over(raft := both(tmp_path, ENTRIES, [*ENTRIES[:2], in_term_3(3)], applied=2))
    assert seen_by_pyconsul(raft)[1].keys() == {"k2", "later"}


@each_store
@pytest.mark.parametrize("length", [6, 12])
def test_consuls_outdated_log_becomes_a_backup(tmp_path, caplog, store, length):
    raft = both(tmp_path, ENTRIES, ENTRIES[:length], store, snapshot=5)
    before = seen_by_consul(raft)
    assert preview_import(tmp_path) is None
    take_over(raft)
    assert seen_by_pyconsul(raft) == (HARD_STATE, KEYS)
    assert seen_by_consul(raft / "consul-outdated") == before
    assert seen_by_consul(raft) == (Vote(), {}), "Consul must still be able to start"
    assert f"The other log is now in {raft}/consul-outdated" in caplog.text


@pytest.mark.parametrize(
    ("length", "vote", "expected"),
    [
        (12, Vote(2), HARD_STATE),
        (4, Vote(9, "127.0.0.9:1"), HardState(term=9, vote="address:127.0.0.9:1")),
    ],
)
def test_the_later_vote_is_kept_with_either_log(tmp_path, length, vote, expected):
    take_over(raft := both(tmp_path, ENTRIES[:8], ENTRIES[:length], vote=vote))
    assert seen_by_pyconsul(raft)[0] == expected


@pytest.mark.parametrize(
    ("consul", "reason"),
    [
        (NEW_CLUSTER, "different histories at index 2"),
        ([*ENTRIES[:8], in_term_3(9)], "different histories at index 9"),
        ([in_term_3(900)], "pyconsul's was written later"),
        (None, "not a BoltDB file"),
    ],
)
def test_another_history_never_replaces_the_data(tmp_path, caplog, consul, reason):
    raft = both(tmp_path, ENTRIES, consul or [], applied=12)
    if consul is None:
        (raft / "raft.db").write_text("x")
    os.utime(raft / "raft.db", (1, 1))
    before = read_image(raft)
    take_over(raft)
    assert read_image(raft) == before
    assert reason in caplog.text


def test_consuls_log_is_imported_after_the_operator_moves_the_other(tmp_path):
    raft = both(tmp_path, ENTRIES, NEW_CLUSTER)
    (raft / "log").rename(tmp_path / "log")
    take_over(raft)
    assert len(seen_by_pyconsul(raft)[1]) == 20


@pytest.mark.parametrize("later", [[], [in_term_3(13)]])
def test_the_rule_also_applies_after_an_import(tmp_path, later):
    take_over(raft := consul_directory(tmp_path, "boltdb"))
    (raft / "raft.db").write_bytes(bolt_file(ENTRIES + later))
    take_over(raft)
    assert seen_by_pyconsul(raft)[1] == KEYS | ({"later": b"v"} if later else {})
    assert seen_by_consul(raft) is None
    if later:
        assert seen_by_pyconsul(raft / "pyconsul-backup")[1] == KEYS


@pytest.mark.parametrize("consul", [NEW_CLUSTER, [ENTRIES[0], in_term_3(2)]])
def test_another_history_after_an_import_stops_the_start(tmp_path, consul):
    take_over(raft := consul_directory(tmp_path, "boltdb"))
    (raft / "raft.db").write_bytes(bolt_file(consul))
    before = read_image(raft)
    with pytest.raises(StartError, match="was written after pyconsul took over"):
        take_over(raft)
    assert preview_import(tmp_path).is_refused
    assert read_image(raft) == before


def test_a_hand_back_keeps_consuls_newer_log(tmp_path):
    raft = both(tmp_path, ENTRIES[:4], ENTRIES)
    assert "You can start Consul" in export(raft, (1, 20))
    assert seen_by_consul(raft) == (VOTE, KEYS)


@pytest.mark.parametrize(
    ("own", "consul", "store"), [(6, 12, "boltdb"), (12, 6, "wal")]
)
def test_a_crash_at_any_step_keeps_both_logs(tmp_path, own, consul, store):
    data, crashed = tmp_path / "data", tmp_path / "crashed"
    raft = both(data, ENTRIES[:own], ENTRIES[:consul], store, snapshot=5)
    cuts = PowerCuts(data, mixtures=scaled(6, 40, quick=1))
    cuts.record(lambda: take_over(raft))
    assert cuts.steps > 10
    for image in cuts.images.values():
        write_image(image, crashed)
        take_over(crashed / "raft")
        assert seen_by_pyconsul(crashed / "raft") == (HARD_STATE, KEYS)
        pattern, read = "raft/pyconsul-backup*/log", seen_by_pyconsul
        if own > consul:
            pattern, read = "raft/consul-outdated*/wal", seen_by_consul
        [backup] = crashed.glob(pattern)
        assert len(read(backup.parent)[1]) == 5
        shutil.rmtree(crashed)
