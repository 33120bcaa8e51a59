"""Generated histories of a cluster with Consul and pyconsul servers.

``python tests/simulation/mixed_histories.py [FIRST [END]]`` runs one seed, a range,
or by default 10,000 seeds, and counts the faults by kind.
"""

from __future__ import annotations

import random
import sys
from collections import Counter

from consul_peer import PanicError
from mixed_cluster import MixedCluster, peer_of
from raft_server import Disk

from pyconsul.raft.messages import NONVOTER, Configuration, HardState

PROGRAMS = ("pyconsul", "wal", "boltdb")


def victim(cluster):
    """Return the leader in about half of the cases."""
    other = cluster.rng.choice(list(cluster.servers))
    return cluster.rng.choice([cluster.leader() or other, other, other])


def crash(cluster):
    if cluster.rng.random() < 0.7:
        cluster.heal()
    cluster.servers[victim(cluster)].crash()


def crash_before_response(cluster):
    chosen = cluster.servers[victim(cluster)]

    def hook(server, kind, request):
        if server is chosen and (request.get(b"Entries") or b"Size" in request):
            cluster.before_response = lambda *_: None
            cluster.forget(server.name)
            cluster.at(cluster.now, server.crash)

    cluster.heal()
    cluster.before_response = hook


def power_cut(cluster):
    for server in cluster.servers.values():
        server.crash()
    cluster.heal()


def partition(cluster):
    names = cluster.servers
    cluster.cut = {(a, b) for a in names for b in names if cluster.rng.random() < 0.3}


def strand(cluster):
    """Leave the leader with uncommitted entries, while the others elect a new one."""
    cluster.heal()
    if old := cluster.leader():
        cluster.isolate(old)
        cluster.write(cluster.rng.choice((2, 8, 30)))
        cluster.until(lambda: cluster.leader() not in (old, None), 1.0)


def burst(cluster):
    cluster.write(20)


def transfer(cluster):
    cluster.on_leader("transfer_leadership", cluster.rng.choice(list(cluster.servers)))


def swap_program(cluster):
    name = victim(cluster)
    cluster.take_over(name) if cluster.is_consul(name) else cluster.hand_back(name)
    if cluster.rng.random() < 0.5:
        cluster.servers[name].crash()


def change_members(cluster):
    """Add, promote or remove a server, and keep three voters, as autopilot does."""
    if not (leader := cluster.leader()):
        return
    members, rng = cluster.members(leader), cluster.rng
    others = [peer.id for peer in members.servers if peer.id != leader]
    if waiting := [name for name in others if name not in members.voters()]:
        if not cluster.raft(name := waiting[0]) or not cluster.members(name).get(name):
            return
        members = members.with_server(peer_of(name))
    elif len(others) > 2:
        members = members.without(rng.choice(others))
    else:
        name, disk = f"n{len(cluster.servers)}", Disk(Configuration())
        disk.state, disk.entries = HardState(), []
        cluster.install(name, rng.choice(PROGRAMS), disk)
        members = members.with_server(peer_of(name, suffrage=NONVOTER))
    cluster.on_leader("change_configuration", members)


STEPS = {
    crash: 4,
    crash_before_response: 2,
    power_cut: 1,
    partition: 1,
    strand: 3,
    burst: 2,
    transfer: 4,
    swap_program: 3,
    change_members: 3,
    MixedCluster.heal: 3,
}


def finish(cluster):
    """End the faults, and require that every member catches up."""
    cluster.loss, cluster.before_response = 0.0, lambda *_: None
    cluster.step()
    cluster.heal()
    while not cluster.until(lambda: not cluster.lagging(), 5.0):
        leader, lagging = cluster.leader(), cluster.lagging()
        if not leader or not cluster.is_consul(leader):
            break
        if not any(map(cluster.is_consul, set(lagging) - {leader})):
            break
        # Consul cannot repair every Consul follower, but pyconsul must.
        cluster.take_over(leader)
    cluster.settle()


def run(seed):
    rng = random.Random(seed)
    programs = ["pyconsul", rng.choice(PROGRAMS[1:])]
    programs += rng.choices(PROGRAMS, (2, 1, 1), k=rng.choice((1, 1, 1, 3)))
    threshold, trailing = rng.choice((12, 30, 1000)), rng.choice((0, 5, 5, 20))
    cluster = MixedCluster(seed, programs, threshold, trailing)
    cluster.loss = rng.choice((0.0, 0.0, 0.02))
    try:
        for step in rng.choices(list(STEPS), list(STEPS.values()), k=12):
            cluster.until(cluster.leader, 0.7)
            for _ in range(rng.randrange(20)):
                cluster.write(rng.random() < 0.3)
                cluster.step()
            cluster.check_states()
            step(cluster)
        finish(cluster)
    except PanicError as panic:
        cluster.fail("panic", str(panic))
    except AssertionError as error:
        cluster.fail("assertion", str(error))
    return cluster


def main(first=None, end=None):
    seeds = range(10_000) if first is None else range(first, end or first + 1)
    kinds, failed = Counter(), 0
    for seed in seeds:
        if faults := run(seed).faults:
            print(f"seed {seed}: {faults}", flush=True)
            kinds.update(faults.keys())
            failed += 1
    print(dict(kinds), f"{len(seeds) - failed} passed, {failed} failed", sep="\n")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
