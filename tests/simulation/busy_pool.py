"""A gossip pool in which joins outrun the packets, and how fast news spreads in it.

``python tests/simulation/busy_pool.py SEEDS`` prints the mean times, also with an
earlier release. It needs ``tests/support`` in ``PYTHONPATH``.
"""

import sys
from dataclasses import astuple, dataclass
from statistics import mean

from gossip_sim import GossipSim

from pyconsul.serf.member import Status

USUAL = 30, 90, 120
"""The old members, the new ones, and the padding that gives tags Consul's length."""
LONG_TAGS = 40, 50, 400
"""An event displaces half of the membership messages of a packet."""
FLOOD_INTERVAL_S = 0.5


@dataclass
class Times:
    """Mean seconds until one of the old members knows."""

    join: float
    failure: float
    event: float
    leave: float
    false_failures: float
    """How often a member saw a graceful leave as a failure first."""


def busy_pool(seed, shape, *, flood, leavers=1):
    """Join, crash, leave and fire an event, with or without a flood of other events."""
    members, joins, padding = shape
    sim = GossipSim(members + joins, seed)
    everyone, old, new = sim.nodes, sim.nodes[:members], sim.nodes[members:]
    for node in everyone:
        node.tags["padding"] = "x" * padding
    sim.nodes = old
    sim.start_joined()
    sim.nodes = everyone
    sim.run(1.0)
    crashed, leaving = old[:4], old[4 : 4 + leavers]
    leaver, (sender, *observers) = leaving[0], old[4 + leavers :]
    names, began = {node.name for node in observers}, {}

    def fire(name, size):
        sim.call(
            sender, lambda serf, now: serf.user_event(name, b"x" * size, False, now)
        )

    def fire_repeatedly():
        fire("flood", 400)
        sim.clock.at(sim.now + FLOOD_INTERVAL_S, fire_repeatedly)

    if flood:
        fire_repeatedly()
    for node in new:
        sim.start(node)
        sim.join(node, sim.rng.choice(observers))
        began["join", node.name] = sim.now
        sim.run(0.02)
    for node in crashed:
        sim.crash(node)
        began["failed", node.name] = sim.now
    started, events, leaves = sim.now, {}, {}

    def note_event(node, event):
        if event.name == "probe" and node.name in names:
            events[node.name] = sim.now - started

    sim.on_user_event = note_event
    fire("probe", 200)
    for node in leaving:
        sim.leave(node)

    def delays(kind):
        first = {}
        for seen in sim.seen:
            since = began.get((kind, seen.subject))
            if seen.kind == kind and seen.observer in names and since is not None:
                first.setdefault((seen.observer, seen.subject), seen.at - since)
        return list(first.values())

    while sim.now < started + 300:
        sim.run(0.25)
        for node in observers:
            if node.serf.member(leaver.name).status in (Status.LEAVING, Status.LEFT):
                leaves.setdefault(node.name, sim.now - started)
        if (
            len(events) == len(leaves) == len(names)
            and len(delays("failed")) == len(crashed) * len(names)
            and len(delays("join")) == joins * len(names)
        ):
            parts = delays("join"), delays("failed"), events.values(), leaves.values()
            left = {node.name for node in leaving}
            failed = [one for one in sim.seen if one.kind == "failed"]
            return Times(*map(mean, parts), sum(one.subject in left for one in failed))
    raise AssertionError(f"{sim} has not converged")


def mean_times(seeds, shape, *, flood):
    runs = [astuple(busy_pool(seed, shape, flood=flood)) for seed in seeds]
    return Times(*map(mean, zip(*runs, strict=True)))


if __name__ == "__main__":
    for size in USUAL, LONG_TAGS:
        for has_flood in False, True:
            times = mean_times(range(int(sys.argv[1])), size, flood=has_flood)
            print(f"{size}, flood={has_flood}: {times}", flush=True)
