"""A server's history of recent changes."""

from __future__ import annotations

import tracemalloc
import zlib

import pytest
from msgspec.structs import replace

from pyconsul.lib.timeslice import run_to_end
from pyconsul.state.store import StateStore
from pyconsul.timeline.archive import Archive, decode_archive, encode_archive
from pyconsul.timeline.change_log import LIMITS, NAMED_KEYS_MAX
from pyconsul.timeline.gaps import GAPS_MAX
from pyconsul.timeline.history import (
    LAG_MAX,
    RECENT_MAX,
    RETENTION,
    SEPARATE_FLAPS_MAX,
    ChangeHistory,
)
from pyconsul.timeline.lanes import Slots
from pyconsul.timeline.samples import INTERVAL, MISSING, SAMPLES, Samples
from pyconsul.types.durations import SECOND
from pyconsul.types.gomsgpack import encode
from pyconsul.types.records import DirEntry, HealthCheck, Node, NodeService
from pyconsul_support.limits import Limit


class World:
    def __init__(self) -> None:
        self.now = 0
        self.staleness: int | None = 0
        self.history = ChangeHistory(
            StateStore(), lambda: self.now, lambda: self.staleness
        )

    def record(self, *news, at: int = 5) -> None:
        self.now = at
        self.history.record(100 + at, news)

    def register(self, *seconds: int) -> None:
        """Apply one log entry at each of these times, which is also its index."""
        for second in seconds:
            self.now = second * SECOND
            self.history.record(second, [("", None, Node(node=f"n{second}"))])

    def copy_from(self, other: World) -> None:
        pieces = run_to_end(encode_archive(other.history.export(0)))
        run_to_end(self.history.merge(run_to_end(decode_archive(pieces))))

    def nodes(self) -> list[int]:
        return [int(change.name[1:]) for change in self.history.changes("deployments")]

    def gaps(self) -> list[tuple[str, int, int]]:
        return [
            (gap.reason, gap.start // SECOND, gap.end // SECOND)
            for gap in self.history.missing()
        ]

    def seen(self) -> list[tuple[str, str, str]]:
        return [(one.kind, one.state, one.name) for one in self.history.recent()]


def check(status: str) -> HealthCheck:
    return HealthCheck(
        node="n", check_id="c", service_id="web-1", service_name="web", status=status
    )


def test_only_what_came_after_the_start_has_a_time() -> None:
    world = World()
    world.record(("", None, Node(node="a")))
    world.history.on_leader_change("10.0.0.1:8300", 110, 1)
    world.record(("", None, Node(node="b")), at=10)
    world.record(("", None, Node(node="c")), at=11)
    assert world.seen() == [("node", "registered", "c")]


def test_a_held_key_is_released_and_deleted() -> None:
    world = World()
    world.history.on_leader_change("a:8300", 0, 1)
    held = DirEntry(key="k", session="a1e3c5a2-7d5f-4d2e-9d3c-0a1b2c3d4e5f")
    world.record(("", held, None))
    changes = [(one.kind, one.state) for one in world.history.changes("kv")]
    assert changes == [("lock", "released"), ("key", "deleted")]


def test_states_locks_and_ends() -> None:
    world = World()
    world.history.on_leader_change("a:8300", 0, 1)
    world.record(("", None, check("passing")), at=2)
    assert world.seen() == []
    world.record(("", check("passing"), check("critical")), at=7)
    assert (world.history.since, world.history.recent()[0].after) == ({"n/c": 7}, 5)
    service = NodeService(id="web-1", service="web")
    world.record(("n", service, None), ("", check("critical"), None), at=8)
    assert world.history.since == {}
    world.record(("n", service, None), ("", Node(node="n"), None), at=9)
    held = DirEntry(key="k", session="a1e3c5a2-7d5f-4d2e-9d3c-0a1b2c3d4e5f")
    world.record(("", None, DirEntry(key="k")), ("", DirEntry(key="k"), held), at=10)
    world.now = 20
    world.history.on_leader_change("b:8300", 0, 2)
    assert world.seen() == [
        ("leader", "elected", "b:8300"),
        ("lock", "taken", "k"),
        ("node", "removed", "n"),
        ("service", "removed", "web-1"),
        ("check", "critical", "web-1"),
    ]


def test_a_busy_key_hides_nothing() -> None:
    world = World()
    world.history.on_leader_change("a:8300", 0, 1)
    world.record(("", None, Node(node="n")), at=1)
    for at in range(2, RECENT_MAX + 50):
        world.record(("", None, DirEntry(key="busy")), at=at)
    assert len(world.seen()) == 2
    for at in range(RECENT_MAX + 50):
        world.record(("", None, DirEntry(key=f"k{at}")), at=at)
    assert len(world.seen()) == RECENT_MAX + 1


def started(second: int = 1, last_index: int = 0, term: int = 1) -> World:
    world = World()
    world.now = second * SECOND
    world.history.on_leader_change("a:8300", last_index, term)
    world.history.tick(last_index)
    return world


def test_a_flapping_check_does_not_evict_other_changes():
    world = started()
    world.record(("", check("passing"), replace(check("warning"), check_id="other")))
    states = (check("passing"), check("critical"))
    for number in range(5_000):
        world.record(
            ("", states[number % 2], states[1 - number % 2]), at=(2 + number) * SECOND
        )
    other, *flaps = world.history.changes("health")
    assert other.check_id == "other"
    assert len(flaps) == SEPARATE_FLAPS_MAX + 8  # One for each ten minutes.
    assert sum(change.count for change in flaps) == flaps[-1].run == 5_000
    assert flaps[-1].state == "passing"


def test_a_flood_of_writes_is_counted_by_prefix():
    world = started()
    for number in range(10_000):
        world.record(("", None, DirEntry(key=f"import/a/{number}")), at=2 * SECOND)
    world.record(("", None, DirEntry(key="config/web")), at=3 * SECOND)
    *named, flood, last = world.history.changes("kv")
    assert len(named) == NAMED_KEYS_MAX
    assert (flood.name, flood.is_prefix) == ("import/a/", True)
    assert flood.count == 10_000 - NAMED_KEYS_MAX
    assert (last.name, last.is_prefix) == ("config/web", False)


def test_a_full_category_keeps_its_limit_and_evicts_only_itself(monkeypatch):
    limit = Limit(256 << 10, "test")
    del Limit.known["test"]
    monkeypatch.setitem(LIMITS, "kv", limit)
    world = started()
    world.record(("", check("passing"), check("critical")), at=2 * SECOND)
    tracemalloc.start()
    for number in range(6_000):
        key = f"{number}/{'k' * 100}"
        world.record(("", None, DirEntry(key=key)), at=(3 + number) * SECOND)
    world.history._keys.clear()
    used, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert used < limit
    assert len(world.history.changes("health")) == 1
    dropped = world.history.missing()[-1]
    assert (dropped.reason, dropped.category) == ("limit", "kv")
    assert 0 < dropped.end < world.history.changes("kv")[0].at


def test_changes_expire():
    world = started()
    world.register(2, 3)
    index, world.now = world.history.index, RETENTION + 3 * SECOND
    world.history.tick(3)
    assert world.nodes() == [3]
    assert world.history.index > index


def test_only_a_change_of_address_tags_or_metadata_is_a_deployment():
    world = started()
    old = NodeService(id="web-1", service="web", meta={"version": "1"})
    world.record(("n", old, replace(old, enable_tag_override=True)))
    world.record(("n", old, replace(old, meta={"version": "2"})))
    world.record(("n", old, replace(old, service="api")))
    assert [
        (change.state, change.service, change.previous, change.version)
        for change in world.history.changes("deployments")
    ] == [
        ("updated", "web", "1", "2"),
        ("removed", "web", "", "1"),
        ("registered", "api", "", "1"),
    ]


def test_a_server_that_lags_has_a_gap_instead_of_wrong_times():
    world, peer = started(), started()
    peer.register(2, 50, 51, 90)
    world.register(2)
    world.now, world.staleness = 80 * SECOND, 40 * SECOND
    for index in (50, 51):
        world.history.record(index, [("", None, Node(node=f"n{index}"))])
    assert world.gaps()[-1] == ("lag", 40, 0)
    world.staleness = 0
    world.register(90, 91)
    assert (world.nodes(), world.gaps()[-1]) == ([2, 90, 91], ("lag", 40, 90))
    world.copy_from(peer)
    assert (world.nodes(), world.gaps()) == ([2, 50, 51, 90, 91], [("start", 0, 1)])
    assert world.history.changes("deployments")[1].at == 50 * SECOND


def test_two_histories_with_different_gaps_complete_each_other():
    first, second = started(), started()
    for world, missed in ((first, 20), (second, 40)):
        for index in (10, 20, 30, 40, 50, 60, 70):
            world.staleness = LAG_MAX + 1 if index in (missed, 60) else 0
            world.register(index)
    first.copy_from(second)
    assert first.nodes() == [10, 20, 30, 40, 50, 70]
    assert first.gaps() == [("start", 0, 1), ("lag", 44, 70)]


def test_a_check_keeps_flapping_after_a_copy():
    world, peer = started(), started()
    peer.record(("", check("passing"), check("critical")), at=2 * SECOND)
    peer.record(("", check("critical"), check("passing")), at=3 * SECOND)
    world.copy_from(peer)
    world.record(("", check("passing"), check("critical")), at=5 * SECOND)
    last = world.history.changes("health")[-1]
    assert (last.run, last.after) == (3, 2 * SECOND)


def test_an_election_is_copied_once():
    world, peer = started(), started()
    for number, server in enumerate((world, peer)):
        server.now += number + 1
        server.history.on_leader_change("b:8300", 5, 2, "b")
    peer.history.on_leader_change("b:8300", 6, 3, "b")
    world.copy_from(peer)
    assert [change.index for change in world.history.changes("elections")] == [2, 3]


@pytest.mark.parametrize(
    ("down_s", "unsaved", "restored", "has_gap"),
    [(5, [], 0, False), (60, [], 0, True), (5, [11], 0, True), (5, [], 11, True)],
)
def test_a_restart_is_a_gap_unless_it_is_quick_and_loses_nothing(
    down_s, unsaved, restored, has_gap
):
    before, after = started(), World()
    before.register(2, 10)
    after.copy_from(before)
    after.now = (10 + down_s) * SECOND
    after.history.on_leader_change("a:8300", 12, 2, "a", restored)
    for index in (2, 10, *unsaved):
        after.history.record(index, [("", None, Node(node=f"n{index}"))])
    after.history.tick(12)
    assert after.nodes() == [2, 10]
    assert after.gaps()[1:] == [("restart", 10, 10 + down_s)] * has_gap


def test_a_snapshot_is_a_gap_and_resets_the_ages_of_checks():
    world = started()
    world.record(("", check("passing"), check("critical")), at=2)
    world.now = 9 * SECOND
    world.history.on_snapshot(500)
    assert (world.gaps()[-1], world.history.since) == (("snapshot", 9, 9), {})
    for index in range(501, 800):
        world.history.on_snapshot(index)
    assert len(world.history.gaps) == GAPS_MAX


def test_an_archive_keeps_keys_that_are_not_utf8():
    world, peer = started(), started()
    peer.record(("", None, DirEntry(key="a\udcff")))
    world.copy_from(peer)
    assert world.seen() == [("key", "written", "a\udcff")]


@pytest.mark.parametrize(
    "pieces",
    [
        [],
        [b"no zlib"],
        [zlib.compress(b"\x91\x01")],
        [zlib.compress(encode(Archive()))[:-1]],
        [zlib.compress(encode(Archive(format=2)))],
        [zlib.compress(bytes(33 << 20), 1)],
    ],
    ids=["empty", "text", "list", "truncated", "newer", "huge"],
)
def test_an_invalid_archive_is_rejected(pieces):
    with pytest.raises(ValueError, match=r"history|format|decompressing|msgpack"):
        run_to_end(decode_archive(pieces))


def test_samples_are_averaged_and_overwritten_after_a_day():
    samples = Samples()
    for number, rate in ((0, 9), (1, 1), (2, 2), (3, 4), (SAMPLES, 7)):
        samples.add(number * INTERVAL, rate, MISSING, 5)
    loaded = Samples()
    loaded.load(samples.encode())
    assert loaded.means(Slots(0, 6 * INTERVAL, 3)) == [
        [1, 3, MISSING],
        [MISSING] * 3,
        [5, 5, MISSING],
    ]


def times(world):
    return [change.at // SECOND for change in world.history.changes("deployments")]


def jump(world, seconds):
    world.now += seconds * SECOND
    world.history.on_clock_jump(seconds * SECOND)
    world.history.tick(0)


@pytest.mark.parametrize("step", [-400_000, 400_000])
def test_a_jump_and_its_correction_lose_and_misdate_nothing(step):
    world = started()
    world.register(1_000_000)
    jump(world, step)
    world.register(1_000_010 + step)
    jump(world, -step)
    world.register(1_000_020)
    assert times(world) == [1_000_000, 1_000_010, 1_000_020]


@pytest.mark.parametrize(("error", "saved_at"), [(400_000, 500_000), (-9000, 500_060)])
def test_a_boot_with_a_wrong_clock_keeps_the_saved_history_in_order(error, saved_at):
    before, after = started(), World()
    before.register(500_000)
    after.now = (500_060 + error) * SECOND
    after.history = ChangeHistory(
        StateStore(), lambda: after.now, is_settled=lambda: False
    )
    after.copy_from(before)
    after.history.on_leader_change("a:8300", 1, 2)
    after.history.tick(1)
    after.register(500_070 + error)
    jump(after, -error)
    assert times(after) == [saved_at, 500_070]
