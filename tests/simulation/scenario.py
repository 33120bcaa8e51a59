"""The language of scenario files, and how one is run.

A line is one statement; ``#`` begins a comment. Options first::

    servers 5                    weather loss 0.02 duplicates 0.02 late 0.1
    skew 0.01                    snapshots every 40 keep 10
    sync 5ms                     release current (the default is: older)
    load kv 4 60/s               load locks 3 20/s      load ttl 2 8/s
    load expiry 2 20/s (keys with TTLs; needs the current release)
    load history 2 10/s (reads KV history by time; needs the current release)
    load lease 2 10/s (keys with a TTL of an hour, which must stay)
    load narrow 2 20/s (enables ACLs, and writes with a token for one prefix)

Then what happens, at seconds after the cluster serves::

    at 1.0 isolate leader        at 1.0 partition s1 s2 | s3 s4 s5
    at 1.0 cut s1 s2             at 1.0 one-way leader follower
    at 1.0 flap s1 s2 2.0        at 5.0 heal
    at 1.0 kill leader           at 2.0 start old-leader (or: all)
    at 1.0 restart follower      at 1.0 restart s3 older (or: current)
    at 1.0 save-snapshot         at 2.0 restore-snapshot
    at 1.0 step-clock s1 -3600   at 1.0 delete-token
    at 1.0 power-cut             at 1.0 pause leader 1.5
    at 1.0 slow s3 2.0           at 1.0 wipe s3
    at 1.0 remove s2             at 1.0 demote s2
    at 1.0 transfer-leadership   at 1.0 transfer-leadership s3
    at 1.0 snapshot leader       at 1.0 disk-fails s1
    at 1.0 disk-full s1 2.0

``leader`` is who leads then, ``old-leader`` the last one named so, ``follower``
one that does not lead. ``run 8`` is how long all that takes. ``until progress``
ends every run: faults end, everybody is back, each server must serve a write
within 15 s, and all come to the same state. ``expect leaders 2`` (or
``snapshots``, ``crashes``, ``torn``, ``done``, ``voters``, ``restores``,
``rejected``) asks for at least that many, lest a scenario tests nothing. An
``older`` server runs the same code, but advertises Consul 1.10.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from cluster_sim import CALM, MANAGEMENT, Options, Period, SimCluster, SimServer
from linearizability import UNKNOWN, Op, check
from sim_checks import SimFsm, Violation
from sim_clients import (
    NARROW_ACCESSOR,
    NARROW_RULES,
    NARROW_TOKEN,
    Asking,
    Client,
    ExpiryClient,
    HistoryClient,
    KvClient,
    LeaseClient,
    LockClient,
    NarrowClient,
    Outcome,
    TtlClient,
    register_node,
)
from sim_disturbances import ACTIONS
from sim_network import Weather

from pyconsul.types.acl import (
    ACLPolicy,
    ACLPolicySetRequest,
    ACLToken,
    ACLTokenPolicyLink,
    ACLTokenSetRequest,
)
from pyconsul.types.messages import Reply

PROGRESS_S = 15.0
Action = tuple[float, list[str]]
CLIENTS: dict[str, type[Client]] = {
    "expiry": ExpiryClient,
    "history": HistoryClient,
    "lease": LeaseClient,
    "locks": LockClient,
    "narrow": NarrowClient,
    "ttl": TtlClient,
}


class ScenarioError(Exception):
    """A line of a scenario says nothing this runner knows."""


@dataclass
class Scenario:
    """A parsed scenario."""

    name: str
    options: Options = field(default_factory=Options)
    loads: list[tuple[str, int, float]] = field(
        default_factory=list[tuple[str, int, float]]
    )
    actions: list[Action] = field(default_factory=list[Action])
    run_s: float = 8.0
    expects: list[tuple[str, int]] = field(default_factory=list[tuple[str, int]])


def load(path: Path) -> Scenario:
    """Read a scenario file."""
    return parse(path.stem, path.read_text())


def parse(name: str, text: str) -> Scenario:
    """Read a scenario; raises ``ScenarioError`` naming the line."""
    found = Scenario(name)
    for number, line in enumerate(text.splitlines(), 1):
        words = line.partition("#")[0].split()
        if words:
            try:
                _statement(found, words)
            except (ValueError, IndexError, KeyError, ScenarioError) as error:
                raise ScenarioError(
                    f"{name}:{number}: {line.strip()}: {error}"
                ) from None
    return found


def _statement(found: Scenario, words: list[str]) -> None:
    options = found.options
    match words:
        case ["servers", count]:
            options.servers = int(count)
        case ["weather", *pairs]:
            values = dict(zip(pairs[::2], map(float, pairs[1::2]), strict=True))
            options.weather = Weather(**values)
        case ["skew", share]:
            options.skew = float(share)
        case ["snapshots", "every", every, "keep", keep]:
            options.snapshot_every, options.trailing = int(every), int(keep)
        case ["sync", time]:
            options.sync_s = float(time.removesuffix("ms")) / 1000
        case ["release", "older" | "current" as release]:
            options.older = release == "older"
        case ["load", kind, count, rate] if kind == "kv" or kind in CLIENTS:
            options.acls |= kind == "narrow"
            found.loads.append((kind, int(count), float(rate.removesuffix("/s"))))
        case ["at", when, verb, *rest] if verb in ACTIONS:
            found.actions.append((float(when), [verb, *rest]))
        case ["run", seconds]:
            found.run_s = float(seconds)
        case ["expect", what, count] if what in EXPECTS:
            found.expects.append((what, int(count)))
        case ["until", "progress"]:
            pass
        case _:
            raise ScenarioError("unknown statement")


class Run:
    """One scenario with one seed; raises ``Violation``."""

    def __init__(self, scenario: Scenario, seed: int) -> None:
        self.scenario = scenario
        self.cluster = SimCluster(seed, scenario.options)
        self.rng = random.Random(self.cluster.rng.random())
        self.clients: list[Client] = []
        self.old_leader: SimServer | None = None
        self.log: list[str] = []
        self.saved: tuple[int, list[bytes]] | None = None

    def run(self) -> Run:
        """Run to the end."""
        cluster, scenario = self.cluster, self.scenario
        with cluster.running():
            cluster.start()
            if not cluster.run(10.0, lambda: cluster.leader() is not None):
                raise Violation("no first leader within 10 s")
            self._register()
            if scenario.options.acls:
                self._create_token()
            self._begin_load()
            begin = cluster.clock.now
            for when, words in scenario.actions:
                cluster.clock.at(begin + when, lambda words=words: self._act(words))
            cluster.run(scenario.run_s)
            self._recover()
            self._converge()
            self._expect()
        return self

    # --- load ---

    def _register(self) -> None:
        done: list[bool] = []
        for _ in range(20):
            register_node(self.cluster, lambda got: done.append(isinstance(got, Reply)))
            self.cluster.run(4.0, lambda: bool(done))
            if done and done.pop():
                return
        raise Violation("the first write fails")

    def _create_token(self) -> None:
        policy = ACLPolicy(name="narrow", rules=NARROW_RULES)
        self._write(
            "ACL.PolicySet", ACLPolicySetRequest(policy=policy, token=MANAGEMENT)
        )
        token = ACLToken(
            accessor_id=NARROW_ACCESSOR,
            secret_id=NARROW_TOKEN,
            policies=[ACLTokenPolicyLink(name="narrow")],
        )
        request = ACLTokenSetRequest(acl_token=token, create=True, token=MANAGEMENT)
        self._write("ACL.TokenSet", request)

    def _write(self, method: str, args: Any) -> None:
        cluster, outcomes = self.cluster, list[Outcome]()
        for _ in range(20):
            outcomes.clear()
            server = cluster.leader() or cluster.servers[0]
            Asking(cluster, server, method, args, outcomes.append)
            cluster.run(4.0, lambda: bool(outcomes))
            if isinstance(outcomes[0], Reply):
                return
            cluster.run(0.1)
        raise Violation(f"{method} fails: {outcomes[0]}")

    def _begin_load(self) -> None:
        written: set[str] = set()
        for kind, count, rate in self.scenario.loads:
            for number in range(count):
                pause, name = count / rate, f"{kind}{number}"
                client: Client
                if kind == "kv":
                    client = KvClient(self.cluster, name, pause, written)
                else:
                    client = CLIENTS[kind](self.cluster, name, pause)
                self.clients.append(client)
                client.start()

    # --- faults ---

    def _act(self, words: list[str]) -> None:
        if self.cluster.faulty:
            self.log.append(f"{self.cluster.clock.now:.3f} {' '.join(words)}")
            ACTIONS[words[0]](self, words[1:])

    def one(self, name: str) -> SimServer:
        """The server a word means."""
        cluster = self.cluster
        leader = cluster.leader()
        if name == "leader":
            if leader is not None:
                self.old_leader = leader
            return self.old_leader or cluster.servers[0]
        if name == "old-leader":
            return self.old_leader or cluster.servers[0]
        if name == "follower":
            others = [s for s in cluster.servers if s is not leader and s.machine.up]
            return self.rng.choice(others or cluster.servers)
        return cluster.servers[int(name.removeprefix("s")) - 1]

    # --- the end ---

    def _recover(self) -> None:
        """End all faults; each server must serve a write soon."""
        cluster = self.cluster
        cluster.faulty = False
        cluster.network.heal()
        cluster.network.weather = CALM
        for server in cluster.servers:
            server.disk.full = False
            server.machine.resume()
            if server.disk.failing or server.older != cluster.options.older:
                server.kill()
                server.older = cluster.options.older
            server.start()
        self._clients_go_on()
        for client in self.clients:
            client.stopped = True
        if not cluster.run(10.0, lambda: all(c.idle for c in self.clients)):
            raise Violation("a client waits for ever")
        history = [op for client in self.clients for op in client.history]
        for restore in cluster.restores:
            history = _unaffected(history, restore)
        verdict = check(history)
        if not verdict.ok:
            raise Violation(str(verdict))

    def _clients_go_on(self) -> None:
        cluster = self.cluster
        for server in cluster.servers:
            if not cluster.run(PROGRESS_S, lambda s=server: self._serves(s)):
                raise Violation(f"{server.name} does not serve {PROGRESS_S} s later")
        before = [client.done for client in self.clients]

        def all_moved() -> bool:
            return all(
                client.done > then + 2
                for client, then in zip(self.clients, before, strict=True)
            )

        if not cluster.run(PROGRESS_S, all_moved):
            raise Violation("no progress after all faults have ended")

    def _serves(self, server: SimServer) -> bool:
        driver = server.driver
        return driver is not None and (driver.is_leader or bool(driver.leader_address))

    def _converge(self) -> None:
        """Everybody applies the same; sessions nobody renews have ended."""
        cluster = self.cluster

        def agreed() -> bool:
            marks = {self._mark(server) for server in cluster.servers}
            return len(marks) == 1 and None not in marks

        cluster.run(2.0)
        if not cluster.run(PROGRESS_S, agreed):
            raise Violation(f"no agreement: {list(map(self._mark, cluster.servers))}")
        for server in cluster.servers:
            assert server.driver is not None
            fsm = server.driver.fsm
            assert isinstance(fsm, SimFsm)
            cluster.checks.on_state(server, fsm.index, fsm.state)
            left = [s for s in fsm.state.all_sessions() if s.ttl]
            if left:
                raise Violation(f"sessions outlive their TTL: {left}")
        cluster.checks.raise_failure()

    def _mark(self, server: SimServer) -> tuple[int, int, int] | None:
        driver = server.driver
        if driver is None or driver.core is None:
            return None
        core, fsm = driver.core, driver.fsm
        assert isinstance(fsm, SimFsm)
        voter = core.id in core.configuration.voters()
        return (core.log.applied, core.log.last_index, fsm.index) if voter else None

    def _expect(self) -> None:
        for what, count in self.scenario.expects:
            found = EXPECTS[what](self)
            if found < count:
                raise Violation(f"expected {what} {count}, found {found}")


def _unaffected(history: list[Op], restore: Period) -> list[Op]:
    """End the history of each key that a restore can have reset."""
    reset = {op.key for op in history if op.call <= restore.end}
    kept: list[Op] = []
    for op in history:
        if op.key not in reset or op.back < restore.begin:
            kept.append(op)
        elif op.call < restore.begin and op.kind != "get":
            kept.append(replace(op, result=UNKNOWN, back=math.inf))
    return kept


EXPECTS: dict[str, Callable[[Run], int]] = {
    "restores": lambda run: sum(r.end < math.inf for r in run.cluster.restores),
    "rejected": lambda run: sum(c.rejected for c in run.clients),
    "leaders": lambda run: len(run.cluster.checks.leaders),
    "snapshots": lambda run: run.cluster.checks.installs,
    "crashes": lambda run: sum(s.crashes for s in run.cluster.servers),
    "torn": lambda run: sum(d.torn for d in run.cluster.disks.values()),
    "done": lambda run: sum(c.done for c in run.clients),
    "voters": lambda run: min(
        len(s.driver.configuration.voters()) for s in run.cluster.servers if s.driver
    ),
}
