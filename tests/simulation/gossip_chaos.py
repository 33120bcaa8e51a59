"""A gossip pool under random faults, for the tests and the soak run."""

from __future__ import annotations

import random

from gossip_sim import GossipSim
from sim_network import Weather


def joined(count: int, seed: int, **options: object) -> GossipSim:
    sim = GossipSim(count, seed, **options)  # type: ignore[arg-type]
    sim.start_all()
    sim.run(2.0)
    sim.converge(30.0)
    return sim


def chaos(seed: int) -> None:
    """Random crashes, returns, leaves, cuts and events; then all must agree."""
    weather = Weather(loss=0.1, duplicates=0.05, late=0.2, late_by=0.5)
    sim = joined(10, seed, weather=weather)
    rng = random.Random(seed)
    for _ in range(40):
        node = rng.choice(sim.nodes[1:])
        match rng.randrange(7):
            case 0 if node.up and len(sim.up()) > 5:
                sim.crash(node)
            case 1 if not node.machine.up:
                sim.start(node)
                sim.join(node, rng.choice(sim.up()))
            case 2:
                one, other = rng.sample(range(10), 2)
                sim.network.cut(one, other, both=rng.random() < 0.5)
            case 3:
                sim.network.heal()
            case 4 if node.up:
                sim.call(node, lambda s, now: s.user_event("e", b"", False, now))
            case 5 if node.up and len(sim.up()) > 7:
                sim.leave(node)
            case _:
                pass
        sim.run(rng.uniform(0.1, 5.0))
        sim.check()
    sim.network.heal()
    sim.network.weather = Weather()
    # A node cut off while it joined knows nobody: its agent would retry.
    for node in sim.up()[1:]:
        sim.join(node, sim.nodes[0])
    sim.converge(240.0, strict=False)
