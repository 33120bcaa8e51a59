"""Seeded runs of the production gossip cores over a hostile network.

A failing run prints one line that repeats it.
"""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest
from gossip_chaos import chaos, joined
from gossip_sim import GossipSim
from scale import sampled, scaled
from sim_network import Weather

ROUGH = Weather(loss=0.05, duplicates=0.02, late=0.1)


def repeatable(seed: int, scenario: Callable[[int], None]) -> None:
    """Run a scenario; on failure say how to get it again."""
    try:
        scenario(seed)
    except Exception:
        name = scenario.__name__
        print(
            "repeat: python -c 'import test_simulation_gossip as t; "
            f"t.{name}({seed})' in tests/simulation"
        )
        raise


def events_and_crash(seed: int) -> None:
    sim = joined(30, seed)
    assert sim.spread(sim.nodes[7]) < 1.0
    first, last = sim.detection(sim.nodes[3])
    assert 0 < first <= last < 30.0
    sim.converge(10.0)
    assert {seen.subject for seen in sim.false_positives()} == {"node-3"}
    assert all(len(node.events) == 1 for node in sim.up()), "doubled or lost event"


def loss_gives_no_false_alarm(seed: int) -> None:
    sim = joined(10, seed, weather=ROUGH)
    begin = sim.now
    for _ in range(60):
        sim.run(1.0)
        sim.check()
    assert not sim.false_positives(begin)
    assert sim.spread(sim.nodes[2]) < 3.0


def slow_nodes_give_no_false_alarm(seed: int) -> None:
    sim = joined(30, seed)
    begin = sim.now
    for node in sim.nodes[10:13]:
        node.machine.be_slow(sim.rng, stall=2.0, work=0.5)
    for _ in range(40):
        sim.run(1.0)
        sim.check()
    assert not sim.false_positives(begin)


def partition_heals(seed: int) -> None:
    sim = joined(10, seed, weather=ROUGH)
    left = {0, 1, 2}
    sim.network.split(left, set(range(10)) - left)
    sim.run(60.0)
    sim.check()
    lost = {m.name for m in sim.nodes[0].serf.members() if m.status.name == "FAILED"}
    assert lost == {f"node-{i}" for i in range(3, 10)}
    sim.network.heal()
    sim.converge(180.0)


def one_way_loss(seed: int) -> None:
    """A node that hears nobody directly is kept alive by the others' relays."""
    sim = joined(10, seed)
    begin = sim.now
    sim.network.cut(4, 5, both=False)
    for _ in range(60):
        sim.run(1.0)
        sim.check()
    assert not sim.false_positives(begin)


def leave_crash_and_return(seed: int) -> None:
    sim = joined(10, seed, weather=Weather(loss=0.02))
    rng = random.Random(seed)
    gone, dead = rng.sample(sim.nodes[1:], 2)
    sim.leave(gone)
    sim.run(1.0)
    sim.crash(dead)
    sim.converge(60.0)
    # A lost intent makes it a failure first; that may happen to one, not more.
    taken_for_failed = [s for s in sim.false_positives() if s.subject == gone.name]
    assert len(taken_for_failed) <= 1
    for node in (gone, dead):
        sim.start(node)
        sim.join(node, sim.nodes[0])
    sim.converge(60.0)
    assert sim.spread(dead) < 3.0


def encrypted_pool_answers_queries(seed: int) -> None:
    from pyconsul.serf.queries import QueryParams

    sim = joined(10, seed, key=bytes(range(32)))
    asker = sim.nodes[4]
    params = QueryParams(name="load", payload=b"abc")
    query = sim.call(asker, lambda serf, now: serf.query(params, now))
    sim.run(10.0)
    assert asker.queries_done == [query]
    assert {a.node for a in asker.answers} == {n.name for n in sim.nodes}
    assert {a.payload for a in asker.answers} == {b"cba"}


SCENARIOS = [
    events_and_crash,
    loss_gives_no_false_alarm,
    slow_nodes_give_no_false_alarm,
    partition_heals,
    one_way_loss,
    leave_crash_and_return,
    encrypted_pool_answers_queries,
]


@pytest.mark.parametrize("seed", range(1, 1 + scaled(1, 2)))
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda s: s.__name__)
def test_scenarios(scenario: Callable[[int], None], seed: int) -> None:
    repeatable(seed, scenario)


@pytest.mark.parametrize("seed", sorted({*range(scaled(1, 4)), 20, 24}))
def test_chaos_ends_in_agreement(seed: int) -> None:
    repeatable(seed, chaos)


def test_a_seed_repeats_itself() -> None:
    def trace(seed: int) -> list[tuple[float, str, str, str]]:
        sim = joined(10, seed, weather=ROUGH)
        sim.detection(sim.nodes[1])
        return [(s.at, s.observer, s.kind, s.subject) for s in sim.seen]

    assert trace(5) == trace(5)
    assert trace(5) != trace(6)


@pytest.mark.parametrize("count", sampled([6, 9], 1))
def test_few_nodes_leave_no_one_out(count: int) -> None:
    """Sent only four times by each, one event in 24 would miss one of nine nodes."""
    sim = GossipSim(count, 1)
    sim.start_joined()
    sim.run(2.0)
    for _ in range(scaled(300, 300, quick=60)):
        assert sim.spread(sim.rng.choice(sim.nodes), limit=3.0) < 3.0
        sim.run(3.0)
