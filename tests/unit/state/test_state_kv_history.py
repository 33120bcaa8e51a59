"""The exact effect of Raft commands on KV history, which must never change."""

import random

import pytest

from pyconsul.state import commands
from pyconsul.state.memdb import ordered
from pyconsul.state.store import StateStore
from pyconsul.types.errors import CommandError, UnknownCommandError
from pyconsul.types.kv.history import HistoryCommand, Retention
from pyconsul.types.messages import TxnKVOp, TxnOp, TxnRequest
from pyconsul.types.records import ClockReading, DirEntry, Stamp

BOUNDS = {"max_versions": 9, "max_age": 1000, "max_bytes": 10**6}
CLOCK = ClockReading(id=1, is_settled=True)
both_rules = pytest.mark.parametrize("clock", [None, CLOCK])


class Log:
    def __init__(self, clock=None, prefix="a/", **bounds):
        self.state, self.index, self.time, self.clock = StateStore(), 10, 100, clock
        self.enable(prefix, **bounds)

    @property
    def table(self):
        return self.state.kv_history

    @property
    def history(self):
        return next(iter(self.table.prefixes.values()))

    def stamp(self):
        return Stamp(time=self.time, clock=self.clock, accessor_id="me")

    def apply(self, command):
        self.index += 1
        return self.state.apply(self.index, command)

    def command(self, op, **fields):
        command = HistoryCommand(op=op, stamp=self.stamp(), **fields)
        return self.apply(commands.encode_kv_history(command))

    def enable(self, prefix, **bounds):
        retention = Retention(prefix=prefix, **BOUNDS | bounds)
        return self.command("enable", retention=retention)

    def write(self, verb, *keys, **fields):
        fields = {"stamp": self.stamp()} | fields
        ops = [TxnKVOp(verb=verb, dir_ent=DirEntry(key=k, **fields)) for k in keys]
        self.apply(commands.encode_txn(TxnRequest(ops=[TxnOp(kv=op) for op in ops])))

    def versions(self, key="a/b"):
        return self.history.versions.get(key) or ()

    def restore(self):
        self.state.restore(list(self.state.snapshot().chunks()))


def test_at_most_64_prefixes_with_positive_bounds_are_selected_without_overlap():
    log = Log()
    for prefix in ("a", "a/b"):
        assert "overlaps" in str(log.enable(prefix))
    for bound in BOUNDS:
        assert "must be positive" in str(log.enable("a/", **{bound: 0}))
        assert log.enable("a/", **{bound: 1}) == 0
    assert [log.enable(f"{number}/") for number in range(63)] == [0] * 63
    assert isinstance(log.enable("b/"), CommandError)
    assert log.enable("a/") == 0
    for prefix in ("b/", "0/"):
        assert log.command("disable", retention=Retention(prefix=prefix)) == 0
    assert len(log.table.prefixes) == 63
    with pytest.raises(UnknownCommandError):
        log.table.apply(99, HistoryCommand(op="newer"))


@both_rules
def test_each_command_gets_a_later_time(clock):
    log = Log(clock)
    for time in (100, 50, 200):
        log.time = time
        log.write("set", "a/b", "a/c", value=b"%d" % time)
    log.write("set", "a/b", stamp=None)
    assert [astuple(v.ended) for v in log.versions()] == [
        (13, 104, "me"),
        (14, 200, "me"),
        (15, 202, ""),
    ]
    assert log.versions("a/c")[0].ended.time == 104


def astuple(stamp):
    return stamp.index, stamp.time, stamp.accessor_id


@both_rules
@pytest.mark.parametrize(
    "change", [{}, {"value": b"1"}, {"flags": 1}, {"ttl": 1, "expires_at": 1}]
)
def test_only_the_second_rule_records_a_changed_ttl(clock, change):
    log = Log(clock)
    log.write("set", "a/b")
    log.write("set", "a/b", **change)
    is_version = bool(change) and ("ttl" not in change or clock is not None)
    assert [v.is_deleted for v in log.versions()] == [False] * is_version


@both_rules
@pytest.mark.parametrize("restores", [False, True])
def test_a_deletion_without_a_time_precedes_the_next_command(clock, restores):
    log = Log(clock)
    log.write("set", "a/b")
    assert not log.table.needs_trim(log.index + 1, log.stamp())
    log.write("delete", "a/b", stamp=None)
    if restores:
        log.restore()
    assert log.table.needs_trim(log.index + 1, log.stamp())
    log.time = 500
    log.write("set", "a/c")
    assert [(v.ended.time, v.is_deleted) for v in log.versions()] == [(499, True)]
    assert not log.table.undated


def test_a_deletion_without_a_time_precedes_only_a_jump_of_the_next_command():
    log, hour = Log(CLOCK), 3600 * 10**9
    for jumps, ended in ((1, 199), (2, hour + 299), (2, 2 * hour + 399)):
        log.write("set", "a/b")
        log.write("delete", "a/b", stamp=None)
        log.clock = ClockReading(id=1, shift=jumps * hour, is_settled=True)
        log.time = log.time % hour + 100 + jumps * hour
        log.enable("a/")
        assert log.versions()[-1].ended.time == ended


@both_rules
def test_a_version_is_trimmed_once_it_is_older_than_max_age(clock):
    log = Log(clock)
    log.write("set", "a/b")
    log.time = 500
    log.write("delete", "a/b")
    for log.time, is_old in ((1500, False), (1502, True)):
        assert log.table.needs_trim(log.index + 1, log.stamp()) == is_old
        assert log.command("trim") == 0
        assert bool(log.versions()) != is_old


def test_a_write_trims_only_a_history_that_exceeds_max_bytes():
    log = Log(max_bytes=2 * 404)
    for value, kept in ((b"1", b""), (b"2", b"1"), (b"3", b"12"), (b"4", b"3")):
        log.time += 2000
        log.write("set", "a/b", value=value)
        assert b"".join(v.entry.value for v in log.versions()) == kept


@pytest.mark.parametrize(
    ("count", "max_bytes", "trees", "gaps"),
    [
        (500, 10**6, 0, []),
        (501, 10**6, 1, []),
        (2, 800, 0, []),
        (2, 799, 0, [("a/", True)]),
    ],
)
def test_a_recursive_delete_is_stored_according_to_its_size(
    count, max_bytes, trees, gaps
):
    log = Log(max_bytes=max_bytes)
    log.write("set", "0", "b", *(f"a/{number}" for number in range(count)))
    log.write("delete-tree", "")
    size = log.history.size
    assert bool(size) != bool(gaps)
    for _ in range(2):
        history = log.history
        assert (len(history.trees), [*history.gaps], history.size) == (
            trees,
            gaps,
            size,
        )
        assert sum(tree.size for tree in history.trees.values()) == trees * size
        log.restore()
    log.table.free()
    assert not log.table.prefixes


@pytest.mark.parametrize("seed", range(4))
def test_a_large_deletion_does_not_depend_on_chunks_or_deferred_work(seed, monkeypatch):
    chance = random.Random(seed)
    monkeypatch.setattr(ordered, "CHUNK", chance.choice([8, 100, 1024]))
    log, model, deferred = Log(prefix=".", max_versions=1), {}, []
    log.state.run_deferred = deferred.append
    for _ in range(30):
        prefix = chance.choice([".a/", ".é/", ".pyconsul/", "-", "z"])
        keys = [f"{prefix}{chance.randrange(900)}" for _ in range(110)]
        value = bytes(chance.randrange(50))
        log.write("set", *keys, value=value)
        model |= dict.fromkeys(keys, value)
    log.write("delete-tree", "")
    kept = sorted(item for item in model.items() if item[0][:3] in (".a/", ".é/"))

    def check():
        (tree,) = log.history.trees.values()
        entries = [*tree.entries]
        assert [(entry.key, entry.value) for entry in entries] == kept
        assert [tree.entries[at] for at in range(len(kept))] == entries
        low, high = sorted(chance.sample(range(len(kept)), 2))
        assert tree.entries[low:high] == entries[low:high]
        assert tree.size == sum(len(key) + len(value) + 400 for key, value in kept)

    check()
    snapshot = b"".join(log.state.snapshot().chunks())
    if seed % 2:
        for work in deferred:
            list(work)
        (tree,) = log.history.trees.values()
        assert {type(part[0]) for part in tree.entries.parts} == {DirEntry}
        assert b"".join(log.state.snapshot().chunks()) == snapshot
    while log.command("purge", key=".a/3", recurse=True):
        pass
    kept = [item for item in kept if not item[0].startswith(".a/3")]
    check()
    log.restore()
    check()


def test_a_history_has_neither_internal_keys_nor_keys_outside_its_prefix():
    log = Log(prefix="")
    log.write("set", ".pyconsul/a", "b")
    log.write("set", ".pyconsul/a", value=b"1")
    log.write("delete-tree", "")
    assert [version.entry.key for version in log.history.queue.values()] == ["b"]
    log = Log()
    log.write("set", "a/b/c", "a/d", "b")
    log.write("delete-tree", "b", "a/b/")
    assert [version.entry.key for version in log.history.queue.values()] == ["a/b/c"]


def test_a_write_hands_over_the_records_that_it_dropped():
    log = Log(max_versions=1)
    for _ in range(2):
        log.write("set", *(f"a/{number}" for number in range(501)))
        log.write("delete-tree", "a/")
    assert (len(log.history.trees), log.history.discarded) == (1, [])


def test_a_malformed_snapshot_is_rejected():
    log = Log()
    log.write("set", "a/b")
    log.write("delete", "a/b")
    prefix, version = log.table.capture()()
    for parts, problem in (
        ([version], "precedes its prefix"),
        ([prefix, {"Entry": version["Entry"]}], "precedes its deletion"),
        ([prefix | {"Retention": {}}], "must be positive"),
    ):
        table = StateStore().kv_history
        with pytest.raises(ValueError, match=problem):
            list(map(table.load, parts))
