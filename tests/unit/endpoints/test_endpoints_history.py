"""A server's history of recent changes."""

from __future__ import annotations

from pyconsul.endpoints.change_history import CHANGES_MAX, ChangeHistory
from pyconsul.state.store import StateStore
from pyconsul.types.records import DirEntry, HealthCheck, Node, NodeService


class World:
    def __init__(self) -> None:
        self.now = 0
        self.history = ChangeHistory(StateStore(), lambda: self.now)

    def record(self, *news, at: int = 5) -> None:
        self.now = at
        self.history.record(100 + at, news)

    def seen(self) -> list[tuple[str, str, str]]:
        return [(one.kind, one.state, one.name) for one in self.history.changes()]


def check(status: str) -> HealthCheck:
    return HealthCheck(
        node="n", check_id="c", service_id="web-1", service_name="web", status=status
    )


def test_only_what_came_after_the_start_has_a_time() -> None:
    world = World()
    world.record(("", None, Node(node="a")))
    world.history.on_leader_change("10.0.0.1:8300", 110)
    world.record(("", None, Node(node="b")), at=10)
    world.record(("", None, Node(node="c")), at=11)
    assert world.seen() == [("node", "registered", "c")]


def test_states_locks_and_ends() -> None:
    world = World()
    world.history.on_leader_change("a:8300", 0)
    world.record(("", None, check("passing")), at=2)
    assert world.seen() == []
    world.record(("", check("passing"), check("critical")), at=7)
    assert (world.history.since, world.history.changes()[0].after) == ({"n/c": 7}, 5)
    service = NodeService(id="web-1", service="web")
    world.record(("n", service, None), ("", check("critical"), None), at=8)
    assert world.history.since == {}
    world.record(("n", service, None), ("", Node(node="n"), None), at=9)
    held = DirEntry(key="k", session="a1e3c5a2-7d5f-4d2e-9d3c-0a1b2c3d4e5f")
    world.record(("", None, DirEntry(key="k")), ("", DirEntry(key="k"), held), at=10)
    world.now = 11
    world.history.on_leader_change("b:8300", 0)
    assert world.seen() == [
        ("leader", "elected", "b:8300"),
        ("lock", "taken", "k"),
        ("node", "removed", "n"),
        ("service", "removed", "web-1"),
        ("check", "critical", "web-1"),
    ]


def test_a_busy_key_hides_nothing() -> None:
    world = World()
    world.history.on_leader_change("a:8300", 0)
    world.record(("", None, Node(node="n")), at=1)
    for at in range(2, CHANGES_MAX + 50):
        world.record(("", None, DirEntry(key="busy")), at=at)
    assert len(world.seen()) == 2
    for at in range(CHANGES_MAX + 50):
        world.record(("", None, DirEntry(key=f"k{at}")), at=at)
    assert len(world.seen()) == CHANGES_MAX + 1


def test_a_flapping_check_does_not_evict_other_changes() -> None:
    world = World()
    world.history.on_leader_change("a:8300", 0)
    world.record(("", None, Node(node="n")), at=1)
    states = (check("passing"), check("critical"))
    for at in range(2, CHANGES_MAX + 50):
        world.record(("", states[at % 2], states[1 - at % 2]), at=at)
    changes = world.history.changes()
    assert len(changes) == CHANGES_MAX
    assert (changes[0].at, changes[0].check_id) == (CHANGES_MAX + 49, "c")
    assert changes[-1].kind == "node"
