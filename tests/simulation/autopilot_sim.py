"""Simulate autopilot through upgrades and failures, one membership change at a time.

The simulation runs autopilot's production decisions (``observe``, ``plan``,
``removals``) on a model of Raft membership and gossip. In every run, one random server
crashes at a random step and returns later. The crash can fall between the planning of a
change and its execution, and between any two changes.

    python tests/simulation/autopilot_sim.py             # 1,000 seeds of each scenario
    python tests/simulation/autopilot_sim.py zones 17    # one run, with its trace
"""

from __future__ import annotations

import os
import random
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from msgspec.structs import replace

from pyconsul.endpoints.leader import autopilot_rules as rules
from pyconsul.endpoints.leader.autopilot import CLEANUP_S, HEALTH_S
from pyconsul.endpoints.leader.autopilot_plan import Plan, plan
from pyconsul.endpoints.leader.gossip_pools import ServerMember
from pyconsul.raft.messages import NONVOTER, VOTER, Configuration, Peer
from pyconsul.serf.member import Status
from pyconsul.types.durations import SECOND
from pyconsul.types.operator import DEFAULT_AUTOPILOT, ServerHealth

MAX_ROUNDS = 400
OLD, NEW = "0.2.0", "0.10.0"
Script = Iterator[None]
"""A scenario's actions. Autopilot runs one round at each ``yield``."""


@dataclass
class Server:
    name: str
    version: str = OLD
    meta: dict[str, str] = field(default_factory=dict)
    read_replica: bool = False
    expect: int = 0
    up: bool = True
    status: Status = Status.ALIVE
    detected_at: int = 0
    """The round in which gossip reports the server's crash."""
    stopped: bool = False
    """Whether the scenario has stopped the server, as opposed to the random crash."""


class World:
    """The servers, their Raft configuration and the leader's autopilot."""

    def __init__(self, seed, crash_step=None, planner=plan):
        self.rng = random.Random(seed)
        self.planner = planner
        self.config = replace(
            DEFAULT_AUTOPILOT, cleanup_dead_servers=self.rng.random() < 0.7
        )
        self.servers: dict[str, Server] = {}
        self.raft = Configuration()
        self.leader = ""
        self.round = self.elected_at = self.steps = self.changes = 0
        self.since: dict[str, tuple[bool, int]] = {}
        self.quiet = False
        self.plan: Plan | None = None
        self.trace: list[str] = []
        self.crash_step = crash_step
        self.crashed: Server | None = None
        self.returns_at = 0
        self.spared: frozenset[str] = frozenset()
        """Voters that must not crash, because the scenario has stopped another one.

        No algorithm keeps the quorum if two of three voters fail together.
        """

    # -- the scenario's actions

    def bootstrap(self, servers, **config):
        self.config = replace(self.config, **config)
        self.rng.shuffle(servers)
        self.servers = {one.name: one for one in servers}
        peers = tuple(Peer(id=one.name, address=one.name) for one in servers)
        self.raft = Configuration(servers=peers)
        self.elect(self.rng.choice(servers).name)

    def start(self, server):
        self.log(f"start {server.name} {server.version}")
        server.up, server.stopped, server.status = True, False, Status.ALIVE
        self.servers[server.name] = server

    def stop(self, name, *, leave=False):
        server = self.servers[name]
        self.spared = self.voters if name in self.voters else self.spared
        server.stopped = True
        self.kill(server)
        if leave:
            server.status = Status.LEFT

    def wait(self, rounds) -> Script:
        for _ in range(self.rng.randint(0, rounds)):
            yield

    def settle(self) -> Script:
        """Wait as an operator does, until autopilot has nothing left to do."""
        yield
        while not self.is_settled():
            yield
        self.spared = frozenset()

    def is_settled(self):
        return self.crashed is None and self.quiet

    @property
    def voters(self):
        return self.raft.voters()

    @property
    def live_voters(self):
        return {name for name in self.voters if self.servers[name].up}

    @property
    def status(self):
        return self.plan.status

    # -- failures and invariants

    def log(self, text):
        self.trace.append(f"round {self.round}: {text}")

    def kill(self, server):
        self.log(f"kill {server.name}")
        server.up = False
        server.detected_at = self.round + self.rng.randint(1, 4)
        self.check_quorum()

    def step(self):
        """Count a point at which the random crash can happen."""
        self.steps += 1
        if self.crash_step is None or self.steps < self.crash_step:
            return
        up = [one for one in self.servers.values() if one.up]
        if candidates := [one for one in up if one.name not in self.spared]:
            self.crash_step, self.crashed = None, self.rng.choice(candidates)
            self.returns_at = self.round + self.rng.randint(1, 15)
            self.kill(self.crashed)

    def tolerance(self):
        return len(self.live_voters) - len(self.voters) // 2 - 1

    def check_quorum(self):
        assert self.tolerance() >= 0, "the quorum is lost"

    def change(self, text, change, *, is_informed):
        """Apply one membership change, unless the leader crashes first."""
        self.step()
        if not self.servers[self.leader].up:
            return
        self.log(text)
        tolerance, live = self.tolerance(), len(self.live_voters)
        self.raft = change(self.raft)
        self.changes += 1
        self.check_quorum()
        assert self.leader in self.voters, "the leader demoted itself"
        if is_informed and self.crashed is None:
            assert self.tolerance() >= min(tolerance, 1), "the tolerance dropped to 0"
            assert len(self.live_voters) >= min(live, 3), "too few live voters remain"

    # -- one round of gossip, Raft and autopilot

    def elect(self, name):
        self.log(f"{name} is the leader")
        self.leader, self.elected_at = name, self.round
        self.since.clear()

    def run_round(self):
        self.round += 1
        self.quiet = False
        if self.crashed is not None and self.round >= self.returns_at:
            if not self.crashed.stopped and not self.crashed.up:
                self.start(self.crashed)
            self.crashed = None
        if not self.servers[self.leader].up:
            self.elect(self.rng.choice(sorted(self.live_voters)))
        changes, leader = self.changes, self.leader
        members = self.gossip()
        self.reconcile(members)
        views = self.observe(members)
        self.plan = self.planner(views, self.config)
        self.apply(self.plan)
        if self.config.cleanup_dead_servers and not self.round % (CLEANUP_S / HEALTH_S):
            found = rules.removals(
                self.raft, members, self.leader, self.config.min_quorum
            )
            for name in found.failed:
                self.servers[name].status = Status.LEFT
        self.step()
        self.quiet = (
            (changes, leader) == (self.changes, self.leader)
            and all(one.stable or one.dead for one in views)
            and all(
                one.up or one.status != Status.ALIVE for one in self.servers.values()
            )
        )

    def gossip(self):
        for one in self.servers.values():
            if (
                not one.up
                and one.status == Status.ALIVE
                and self.round >= one.detected_at
            ):
                one.status = Status.FAILED
        return {
            one.name: ServerMember(
                id=one.name,
                name=one.name,
                address=one.name,
                port=8300,
                status=one.status,
                expect=one.expect,
                read_replica=one.read_replica,
            )
            for one in self.servers.values()
        }

    def reconcile(self, members):
        peers = {peer.id for peer in self.raft.servers}
        for name, member in members.items():
            if member.status == Status.LEFT and name in peers:
                self.change(
                    f"remove {name}", lambda c, n=name: c.without(n), is_informed=False
                )
            elif self.servers[name].up and name not in peers:
                self.change(
                    f"add {name}",
                    lambda c, m=member: rules.with_newcomer(c, m),
                    is_informed=True,
                )

    def observe(self, members):
        now_ns = int(self.round * HEALTH_S) * SECOND
        led_ns = (self.round - self.elected_at) * HEALTH_S * SECOND
        views = []
        for peer in self.raft.servers:
            server, is_leader = self.servers[peer.id], peer.id == self.leader
            # Some polls of a live server fail.
            healthy = is_leader or (server.up and self.rng.random() > 0.005)
            was_healthy, since = self.since.get(peer.id, (None, 0))
            if healthy != was_healthy:
                self.since[peer.id] = healthy, (since := now_ns)
            health = ServerHealth(
                id=peer.id,
                pyconsul=server.version,
                leader=is_leader,
                voter=peer.suffrage == VOTER,
                healthy=healthy,
                stable_since=since,
            )
            views.append(
                rules.observe(
                    health,
                    members[peer.id],
                    {"consul-network-segment": "", **server.meta},
                    self.config,
                    now_ns,
                    is_new_leader=led_ns < self.config.server_stabilization_time,
                )
            )
        return views

    def apply(self, planned):
        is_informed = self.crashed is None
        for names, suffrage in (
            (planned.demote_dead, NONVOTER),
            (planned.promote, VOTER),
            (planned.demote, NONVOTER),
        ):
            for name in names:
                assert suffrage != VOTER or not self.servers[name].read_replica
                self.change(
                    f"{'promote' if suffrage == VOTER else 'demote'} {name}",
                    lambda c, n=name, s=suffrage: rules.with_suffrage(c, n, s),
                    is_informed=is_informed,
                )
        if planned.leader:
            assert planned.leader in self.voters
            self.step()
            if self.servers[self.leader].up and self.servers[planned.leader].up:
                self.elect(planned.leader)

    def run(self, scenario):
        for _ in scenario(self):
            assert self.round < MAX_ROUNDS, "the cluster never settled"
            self.run_round()
        self.crash_step, voters = None, self.live_voters
        for _ in range(2):
            self.run_round()
        assert self.live_voters == voters, "the voters changed without a cause"
        return self


# -- scenarios


def group(prefix, count, version=OLD, **more):
    return [Server(f"{prefix}{n}", version, **more) for n in range(1, count + 1)]


def zoned(prefix, per_zone, version=OLD):
    return [
        one
        for zone in "abc"
        for one in group(prefix + zone, per_zone, version, meta={"zone": zone})
    ]


def names(servers):
    return {one.name for one in servers}


def replace_servers(world, old, new) -> Script:
    """Start the new servers, and stop all old servers as soon as autopilot allows."""
    for server in new:
        world.start(server)
        yield from world.wait(3)
    yield
    while world.status != "await-server-removal":
        yield
    assert not world.voters & names(old)
    yield from world.settle()
    assert world.status == "await-server-removal"
    for server in old:
        world.stop(server.name, leave=True)
    yield from world.settle()
    assert world.status == "idle"


def upgrade(world) -> Script:
    count = world.rng.choice((3, 3, 5))
    old, new = group("old", count, expect=count), group("new", count, NEW, expect=count)
    world.bootstrap(old)
    for server in new[1:]:
        world.start(server)
    yield from world.settle()
    assert world.status == "await-new-voters"
    if not any("kill" in line for line in world.trace):
        assert world.voters == names(old)
    yield from replace_servers(world, old, new[:1])
    assert world.voters == names(new)


def in_place(world, version=NEW) -> Script:
    count = world.rng.choice((3, 3, 5))
    servers = group("s", count, expect=world.rng.choice((0, count)))
    world.bootstrap(servers)
    for server in servers:
        yield from world.settle()
        assert len(world.live_voters) >= (server.expect or 3)
        world.stop(server.name, leave=world.rng.random() < 0.5)
        yield from world.wait(10)
        server.version = version
        world.start(server)
    yield from world.settle()
    assert (world.voters, world.status) == (names(servers), "idle")


def in_place_downgrade(world) -> Script:
    return in_place(world, "0.1.9")


def rollback(world) -> Script:
    """Stop the new servers one at a time, while the old servers are still running."""
    old, new = group("old", 3), group("new", 3, NEW)
    world.bootstrap(old + new)
    for server in new:
        yield from world.settle()
        assert len(world.live_voters) >= 3
        world.stop(server.name, leave=world.rng.random() < 0.5)
    yield from world.settle()
    assert world.live_voters == names(old)


def downgrade(world) -> Script:
    old = group("old", 3, NEW, meta={"build": "1"})
    new = group("new", 3, OLD, meta={"build": "2"})
    world.bootstrap(old, upgrade_version_tag="build")
    yield from replace_servers(world, old, new)
    assert world.voters == names(new)


def partial_version_tag(world) -> Script:
    tagged, untagged = group("old", 2, meta={"build": "1"}), group("untagged", 1)
    new = group("new", 3, meta={"build": "2"})
    world.bootstrap(tagged + untagged, upgrade_version_tag="build")
    yield from replace_servers(world, tagged, new)
    assert world.voters == names(new + untagged)


def migration_from_consul(world) -> Script:
    """Replace Consul servers one at a time, or go back to Consul in the same way."""
    before, after = world.rng.sample(("", OLD), 2)
    old, new = group("old", 3, before), group("new", 3, after)
    world.bootstrap(old)
    for leaving, joining in zip(old, new, strict=True):
        world.start(joining)
        yield from world.settle()
        assert joining.name in world.voters
        world.stop(leaving.name, leave=True)
        yield from world.settle()
    assert world.voters == names(new)


def voter_zones(world):
    return sorted(world.servers[name].meta["zone"] for name in world.live_voters)


def zones(world) -> Script:
    """Lose zone a's voter, then its standby, then zone b; then all of them return."""
    world.bootstrap(zoned("", 2), redundancy_zone_tag="zone")
    yield from world.settle()
    assert voter_zones(world) == ["a", "b", "c"]
    first, second = sorted(("a1", "a2"), key=lambda name: name not in world.voters)
    world.stop(first)
    yield from world.settle()
    assert voter_zones(world) == ["a", "b", "c"]
    world.stop(second)
    yield from world.settle()
    assert voter_zones(world) in (["b", "b", "c"], ["b", "c", "c"])
    first, second = sorted(("b1", "b2"), key=lambda name: name not in world.voters)
    world.stop(first)
    yield from world.settle()
    assert voter_zones(world) == ["b", "c", "c"]
    world.stop(second)
    yield from world.wait(10)
    assert voter_zones(world) == ["c", "c"]
    for name in world.rng.sample(("a1", "a2", "b1", "b2"), 4):
        world.start(world.servers[name])
        yield from world.wait(3)
    yield from world.settle()
    assert voter_zones(world) == ["a", "b", "c"]
    assert len(world.voters) == 3


def zone_outage(world) -> Script:
    """Lose both servers of a zone together, and bring them back."""
    world.bootstrap(zoned("", 2), redundancy_zone_tag="zone")
    yield from world.settle()
    world.stop("b1")
    world.stop("b2")
    yield from world.settle()
    assert len(world.live_voters) == len(world.voters) == 3
    world.start(world.servers["b1"])
    world.start(world.servers["b2"])
    yield from world.settle()
    assert voter_zones(world) == ["a", "b", "c"]


def partial_zone_tag(world) -> Script:
    tagged, untagged = group("a", 3, meta={"zone": "a"}), group("untagged", 2)
    world.bootstrap(tagged + untagged, redundancy_zone_tag="zone")
    yield from world.settle()
    assert len(world.voters & names(tagged)) == 1
    assert names(untagged) < world.voters


def zones_upgrade(world) -> Script:
    """Upgrade three zones and a read replica, which starts with a vote by mistake."""
    old = zoned("old-", 2) + group("old-replica", 1, read_replica=True)
    new = zoned("new-", 2, NEW) + group("new-replica", 1, NEW, read_replica=True)
    world.bootstrap(old, redundancy_zone_tag="zone")
    yield from world.settle()
    assert "old-replica1" not in world.voters
    world.rng.shuffle(new)
    yield from replace_servers(world, old, new)
    assert voter_zones(world) == ["a", "b", "c"]


SCENARIOS: dict[str, Callable[[World], Script]] = {
    scenario.__name__: scenario
    for scenario in (
        upgrade,
        in_place,
        in_place_downgrade,
        rollback,
        downgrade,
        partial_version_tag,
        migration_from_consul,
        zones,
        zone_outage,
        partial_zone_tag,
        zones_upgrade,
    )
}


def simulate(name, seeds, planner=plan):
    """Run a scenario once per seed, and return the last run."""
    world = World(0, planner=planner).run(SCENARIOS[name])
    steps = world.steps
    for seed in seeds:
        world = World(seed, 1 + seed * 7919 % steps, planner)
        try:
            world.run(SCENARIOS[name])
        except AssertionError as error:
            error.add_note("\n".join(world.trace[-60:]))
            error.add_note(
                f"repeat: python tests/simulation/autopilot_sim.py {name} {seed}"
            )
            raise
    return world


def main(arguments):
    if arguments:
        print("\n".join(simulate(arguments[0], [int(arguments[1])]).trace))
        return
    first = int(os.environ.get("SOAK_FIRST", "0"))
    count = int(os.environ.get("AUTOPILOT_SEEDS", "1000"))
    for name in SCENARIOS:
        began = time.process_time()
        simulate(name, range(first, first + count))
        print(f"{name}: {count} seeds, {time.process_time() - began:.1f} s", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
