"""A node's next process gets its view of the pool, while members come and go."""

import random

import msgspec
import pytest
from serf_pool import VirtualPool

from pyconsul.gossip.messages import NodeState
from pyconsul.lib.timeslice import run_to_end
from pyconsul.serf.handover import MemberRecord, PoolChanges
from pyconsul.serf.member import MemberEvent, Status, UserEvent
from pyconsul.serf.snapshot import SnapshotState


def pool_of(names):
    pool = VirtualPool()
    for name in names:
        pool.add(name, tags={"role": "consul" if name in "bc" else "node"})
    for name in names[1:]:
        pool.join(name, names[0])
    pool.run(2)
    return pool


def offer(pool):
    records = run_to_end(pool.nodes["a"].transfer.begin())
    return msgspec.msgpack.decode(
        msgspec.msgpack.encode(records), type=list[MemberRecord]
    )


def take_over(pool, records):
    """Replace the node "a"; return the number of members that its pause has copied."""
    data = msgspec.msgpack.encode(pool.nodes["a"].transfer.changes())
    changes = msgspec.msgpack.decode(data, type=PoolChanges)
    pool.add("a", tags={"release": "new"}, snapshot=SnapshotState())
    pool.do("a", lambda new: run_to_end(new.transfer.restore(records)))
    pool.do("a", lambda new: run_to_end(new.transfer.apply(changes, pool.now)))
    return len(changes.members)


def view(serf):
    others = [member for member in serf.members() if member.name != "a"]
    times = {name: state.status_ltime for name, state in serf._table.states.items()}
    up = {
        node.name: (node.address, node.incarnation, node.meta)
        for node in serf.memberlist.nodes.values()
        if node.state <= NodeState.SUSPECT and node.name != "a"
    }
    stats = {key: value for key, value in serf.stats().items() if "_time" in key}
    stats |= {key: serf.stats()[key] for key in ("failed", "left", "members")}
    stats |= {"alive": serf._table.alive_count, "servers": serf._table.servers}
    return sorted(others, key=lambda member: member.name), times, up, stats


def disturb(pool, rng, steps):
    for _ in range(steps):
        name = rng.choice([name for name in pool.nodes if name != "a"])
        new, now = f"n{len(pool.nodes)}", pool.now
        match rng.randrange(6):
            case 0:
                pool.cut.add(name)
            case 1:
                pool.do(name, lambda serf, now=now: serf.leave(now))
            case 2:
                pool.do(
                    name, lambda serf, now=now: serf.set_tags({"at": f"{now}"}, now)
                )
            case 3:
                pool.nodes["a"].force_leave(name, rng.random() < 0.5, now)
            case 4:
                pool.nodes["a"].user_event("deploy", b"", False, now)
            case _:
                pool.add(joiner := rng.choice([name, new]))
                pool.join(joiner, "a")
        pool.run(rng.choice([0.1, 1, 10, 45]))


@pytest.mark.parametrize("seed", range(25))
def test_the_copy_equals_the_original(seed):
    pool, rng = pool_of("abcd"), random.Random(seed)
    pool.add("e", name="not UTF-8 \udcff")
    pool.join("e", "a")
    disturb(pool, rng, 4)
    records = offer(pool)
    disturb(pool, rng, 4)
    before = view(pool.nodes["a"])
    take_over(pool, records)
    assert view(pool.nodes["a"]) == before


def test_the_pause_copies_only_the_changes():
    pool = pool_of("abcdef")
    pool.do("f", lambda serf: serf.leave(pool.now))
    pool.run(10)
    records = offer(pool)
    pool.do("b", lambda serf: serf.set_tags({"x": "1"}, pool.now))
    pool.join("c", "a")
    pool.run(1)
    assert take_over(pool, records) == 2


def test_the_pool_sees_only_new_tags_and_each_event_arrives_once():
    pool = pool_of("abcd")
    pool.cut.add("d")
    pool.run(20)
    records = offer(pool)
    pool.do("b", lambda serf: serf.user_event("old", b"", False, pool.now))
    pool.run(1)
    pool.events["b"].clear()
    take_over(pool, records)
    pool.do("b", lambda serf: serf.user_event("new", b"", False, pool.now))
    pool.run(70)
    assert [event.name for event in pool.of("a", UserEvent)] == ["new"]
    assert {event.kind for event in pool.of("a", MemberEvent)} == {"join"}
    assert pool.status("a", "d") is Status.FAILED
    (event,) = pool.of("b", MemberEvent)
    assert (event.kind, event.members[0].tags) == ("update", {"release": "new"})
