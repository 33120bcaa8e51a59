"""Clients of every node of a cluster at once, and the judgement at the end."""

from __future__ import annotations

import contextlib
import random
import time
from collections.abc import Generator
from functools import partial

import polling
from cluster import Cluster, Node
from linearizability import check
from polling import until
from scale import scaled
from workload import HealthClient, KvClient, LockClient, histories, unknown

KEYS = [f"chaos/{number}" for number in range(6)]
SERVICES = ["chaos-a", "chaos-b"]
# Dead servers come back here, so that they must keep their places.
STAY = {"autopilot": {"cleanup_dead_servers": False}}


class Load:
    """Clients of every node, and what is asked of them at the end."""

    def __init__(self, cluster: Cluster, nodes: list[Node]) -> None:
        self.cluster = cluster
        self.seed = random.SystemRandom().getrandbits(32)
        pause = 1 / scaled(20, 100)  # Each client sends so many requests a second.
        self.kv = [
            KvClient(node, f"{node.name}{letter}", KEYS, self.seed + at, pause)
            for at, (node, letter) in enumerate(
                (node, letter) for node in nodes for letter in "ab"
            )
        ]
        # Reads through a client agent race with writes through it and through a server.
        agents = [node for node in nodes if not node.server]
        self.health = [
            HealthClient(node, f"health-{node.name}", SERVICES, self.seed + at, pause)
            for at, node in enumerate([*agents, nodes[0]] if agents else [])
        ]
        self.locks = [
            LockClient(node, f"lock-{node.name}", "chaos/lock", self.seed + at)
            for at, node in enumerate(nodes)
        ]

    def start(self) -> None:
        for client in (*self.kv, *self.health, *self.locks):
            client.start()
        # A client whose first request meets the fault would otherwise test nothing.
        self.each_client_succeeds()
        until(lambda: any(client.held for client in self.locks), "no lock was taken")

    def each_client_succeeds(self) -> None:
        """Wait for one more success of each KV and health client of a running node."""
        before = {c: c.done for c in (*self.kv, *self.health) if c.node.running}
        until(
            lambda: all(client.done > done for client, done in before.items()),
            "a client makes no progress",
        )

    def writes(self) -> int:
        """Operations that succeeded so far."""
        return sum(client.done for client in self.kv)

    def works(self, count: int, seconds: float = 60) -> None:
        """Wait until so many more operations have succeeded."""
        wanted = self.writes() + count
        until(lambda: self.writes() >= wanted, "the clients make no progress", seconds)

    def resumes(self, nodes: list[Node], seconds: float) -> float:
        """Wait until each of ``nodes`` takes a write; return how long it took."""

        def accepts_write(node: Node) -> bool:
            path = f"/v1/kv/probe/{node.name}"
            return node.request("PUT", path, b"x", timeout=5)[0] == 200

        begun = time.monotonic()
        for node in nodes:
            left = seconds - (time.monotonic() - begun)
            polling.until(
                partial(accepts_write, node), f"{node.name} is stuck", left, Exception
            )
        return time.monotonic() - begun

    def judge(self, minimum: int) -> None:
        """Stop, read everything once more, and check it all."""
        self.each_client_succeeds()
        self.works(minimum + 1 - self.writes())  # A quick fault leaves little time.
        history = histories([*self.kv, *self.health, *self.locks])
        reader = KvClient(self.cluster.leader(), "final", KEYS, 1)
        reader.read_all()
        history += reader.history
        assert len(reader.history) == len(KEYS)
        done = self.writes()
        print(f"seed {self.seed}: {done} done, {unknown(history)} unknown")
        verdict = check(history)
        assert verdict.ok, f"seed {self.seed}: {verdict}"


@contextlib.contextmanager
def under_load(cluster: Cluster, minimum: int = 50) -> Generator[Load]:
    """Run clients of all nodes during the block, then judge."""
    load = Load(cluster, cluster.nodes)
    load.start()
    yield load
    load.judge(minimum)
