"""Members that return at a new address, and copies of members that still run."""

import pytest
from gossip_sim import GossipSim
from msgspec.structs import replace
from scale import scaled
from sim_network import Weather

from pyconsul.agent.cluster.pool_options import DEAD_NODE_RECLAIM_S
from pyconsul.gossip.messages import LAN
from pyconsul.serf.member import Status

pytestmark = pytest.mark.parametrize("seed", range(scaled(3, 100, quick=1)))


def pool(count, seed, weather=None):
    settings = replace(LAN, dead_node_reclaim_time=DEAD_NODE_RECLAIM_S)
    sim = GossipSim(count, seed, memberlist=settings, weather=weather)
    sim.start_joined()
    # A new process then has a lower incarnation number than the old one.
    for node in sim.nodes[:3] * 3:
        tags = node.tags | {"at": str(sim.now)}
        sim.call(node, lambda serf, now, tags=tags: serf.set_tags(tags, now))
        sim.run(0.5)
    sim.run(3)
    return sim


def views(sim, node):
    """Return the addresses and statuses that the other members have for a name."""
    members = (x.serf.member(node.name) for x in sim.up() if x.name != node.name)
    return {member and (member.host, member.status) for member in members}


def is_accepted(sim, *nodes):
    return all(views(sim, node) == {(node.host, Status.ALIVE)} for node in nodes)


@pytest.mark.parametrize("end", ["crash", "leave"])
@pytest.mark.parametrize(("count", "limit_s"), [(3, 3), (20, 5)])
def test_a_departed_member_is_accepted_immediately(seed, end, count, limit_s):
    sim = pool(count, seed)
    old = sim.nodes[0]
    if end == "crash":
        sim.detection(old)
    else:
        sim.leave(old)
        assert sim.run(20, lambda: not old.machine.up)
    new, since = sim.copy(old), sim.now
    sim.join(new, sim.nodes[1])
    sim.run(limit_s)
    assert is_accepted(sim, new)
    sim.run(10)
    # A leave message that is still spreading applies until the member refutes it.
    assert not sim.false_positives(since + (limit_s if end == "leave" else 0.001))


@pytest.mark.parametrize(("count", "replaced"), [(3, 1), (4, 3), (20, 3)])
def test_members_can_return_before_their_failure_is_detected(seed, count, replaced):
    sim = pool(count, seed)
    for old in sim.nodes[:replaced]:
        sim.crash(old)
    sim.run(sim.rng.uniform(0, 4))
    new = [sim.copy(old) for old in sim.nodes[:replaced]]
    for node in new:
        for peer in sim.nodes[replaced], *new:
            sim.join(node, peer)
        sim.run(0.3)
    sim.run(12)
    assert is_accepted(sim, *new)


def test_another_node_id_waits_for_the_reclaim_time(seed):
    sim = pool(3, seed)
    old = sim.nodes[0]
    sim.detection(old)
    new = sim.copy(old, id="another")
    sim.join(new, sim.nodes[1])
    sim.run(DEAD_NODE_RECLAIM_S - 5)
    assert views(sim, old) == {(old.host, Status.FAILED)}
    assert sim.run(120, lambda: is_accepted(sim, new))


def test_a_clone_never_displaces_a_slow_member_on_a_lossy_network(seed):
    sim = pool(5, seed, Weather(loss=0.05, duplicates=0.02, late=0.1))
    original = sim.nodes[0]
    original.machine.be_slow(sim.rng, stall=2.0, work=0.5)
    clone = sim.copy(original)
    for second in range(60):
        sim.join(clone, sim.nodes[1 + second % 4])
        assert not sim.run(1, lambda: not is_accepted(sim, original))


def test_a_clone_never_displaces_a_member_that_was_wrongly_declared_dead(seed):
    sim = pool(3, seed)
    original = sim.nodes[0]
    sim.network.split({0}, {1, 2})
    assert sim.run(30, lambda: views(sim, original) == {(original.host, Status.FAILED)})
    sim.run(5)
    sim.network.heal()
    clone = sim.copy(original)
    sim.join(clone, sim.nodes[1])
    assert not sim.run(60, lambda: (clone.host, Status.ALIVE) in views(sim, original))
    assert is_accepted(sim, original)


def test_a_clone_that_has_stopped_does_not_revive_a_failed_member(seed):
    sim = pool(3, seed)
    original = sim.nodes[0]
    clone = sim.copy(original)
    sim.join(clone, sim.nodes[1])
    sim.run(5)
    sim.crash(clone)
    sim.detection(original)
    sim.run(5)
    assert views(sim, original) == {(original.host, Status.FAILED)}


@pytest.mark.parametrize("count", [3, 8])
def test_a_rejected_clone_waits_for_the_reclaim_time(seed, count):
    sim = pool(count, seed)
    original, *others = sim.nodes
    clone = sim.copy(original)

    def is_displaced_within(seconds):
        for second in range(seconds):
            sim.join(clone, others[second % len(others)])
            if sim.run(1, lambda: (clone.host, Status.ALIVE) in views(sim, original)):
                return True
        return False

    assert not is_displaced_within(count)
    sim.crash(original)
    assert not is_displaced_within(int(DEAD_NODE_RECLAIM_S) - 5)
    sim.start(original)
    sim.join(original, others[0])
    assert not is_displaced_within(20)
    assert is_accepted(sim, original)
    # The copy replaces a member that stays away.
    sim.crash(original)
    assert is_displaced_within(120)


def test_a_conflict_does_not_delay_a_move_to_a_third_address(seed):
    sim = pool(3, seed)
    original, *others = sim.nodes
    clone = sim.copy(original)
    for peer in others:
        sim.join(clone, peer)
    sim.run(3)
    sim.crash(clone)
    sim.crash(original)
    moved = sim.copy(original)
    for peer in others:
        sim.join(moved, peer)
    assert sim.run(12, lambda: is_accepted(sim, moved))
