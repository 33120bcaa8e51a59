"""Seeded histories of leaves, failures, elections and slow or rejected commits.

Unless an operator ends it, a lease lasts for twice its TTL after each renewal. Once the
history is over, only the running agents' nodes remain, and they are healthy.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import deque

import pytest
from endpoints_fakes import run
from endpoints_pool import client, peers, server
from lease_fleet import LeaseFleet
from msgspec.structs import replace
from scale import scaled

from pyconsul.serf.member import Status
from pyconsul.types.errors import ConsulError

TTL_S = 30
MEMBERS = (client(1), client(2), server(3))


class History:
    def __init__(self, seed, keep_leases):
        self.rng = random.Random(seed)
        self.fleet = fleet = LeaseFleet(server(2), *MEMBERS, keep_leases=keep_leases)
        self.now = asyncio.get_running_loop().time
        self.promised = {}
        """The node and the earliest end of each lease."""
        self.trace = []
        fleet.log.configuration = peers(1, 2, 3)
        fleet.well(2, 3)
        fleet.pool.force_leave = self.remove_by_autopilot
        self.uncommitted, self.commit = deque(), fleet.log._commit
        fleet.log._commit = self.commit_later
        fleet.log.lead(True)

    def commit_later(self, *entry):
        self.uncommitted.append(entry)
        asyncio.get_running_loop().call_later(self.rng.random() / 20, self.commit_next)

    def commit_next(self):
        if self.uncommitted:
            self.commit(*self.uncommitted.popleft())

    def status(self, member):
        known = self.fleet.pool.known.get(member.name)
        return known and known.status

    def gossip(self, kind, member, status):
        self.trace.append(f"{self.now():.2f} {kind} {member.name}")
        self.fleet.tell(kind, replace(member, status=status))

    def remove_by_autopilot(self, name):
        self.gossip("leave", self.fleet.pool.known[name], Status.LEFT)

    async def step(self):
        fleet, member = self.fleet, self.rng.choice(MEMBERS)
        action = self.rng.choice(["agent"] * 4 + ["lease"] * 3 + ["leader", "operator"])
        self.trace.append(f"{self.now():.2f} {action} {member.name}")
        if action == "agent":
            await self.change_agent(member)
        elif action == "lease":
            await self.use_leases(member)
        elif action == "operator":
            self.promised = {
                k: v for k, v in self.promised.items() if v[0] != member.name
            }
            if self.status(member) in (Status.FAILED, Status.LEFT):
                fleet.prune(member)
                await asyncio.sleep(1)
        elif self.rng.random() < 0.5:
            fleet.log.failures = 1
        else:
            while self.uncommitted:  # A new leader first applies the earlier entries.
                self.commit_next()
            fleet.elect()

    async def change_agent(self, member):
        status = self.status(member)
        if status == Status.ALIVE:
            # If the catalog still has the failure, a leave looks like a force-leave.
            check = self.fleet.checks(member.name).get("serfHealth", "")
            if self.rng.random() < 0.6 and "not live" not in check:
                self.gossip("leave", member, Status.LEFT)
            else:
                self.gossip("failed", member, Status.FAILED)
        elif status is not None and self.rng.random() < 0.3:
            self.gossip("reap", member, status)
        else:
            self.gossip("join", member, Status.ALIVE)
            await self.fleet.sync(member)

    async def use_leases(self, member):
        began = self.now()
        for lease, (node, _) in list(self.promised.items()):
            if node == member.name and await self.fleet.renew(lease):
                self.promised[lease] = node, began + 2 * TTL_S
        if self.status(member) == Status.ALIVE:
            lease = await self.fleet.session(member.name, f"{TTL_S}s")
            self.promised[lease] = member.name, began + 2 * TTL_S

    def broken_promises(self):
        return [
            node
            for lease, (node, end) in self.promised.items()
            if self.now() < end and not self.fleet.has(lease)
        ]

    async def play(self):
        """Return the nodes whose lease has ended early."""
        for _ in range(80):
            with contextlib.suppress(ConsulError):
                await self.step()
            await asyncio.sleep(self.rng.choice([0, 0, 0.02, 0.5, 3, 15]))
            if broken := self.broken_promises():
                return broken
        self.fleet.log.failures = 0
        await asyncio.sleep(200)
        return []


@pytest.mark.parametrize("seed", range(scaled(200, 5000, quick=12)))
def test_no_lease_ends_early_and_no_node_stays_behind(seed):
    async def main():
        history = History(seed, keep_leases=True)
        assert await history.play() == [], "\n".join(history.trace)
        assert history.fleet.state.all_sessions() == []
        for member in MEMBERS:
            allowed = {Status.ALIVE: ["passing"], Status.FAILED: ["critical", None]}
            expected = allowed.get(history.status(member), [None])
            assert history.fleet.status(member.name) in expected, history.trace
        history.fleet.server.stop()

    run(main)


def test_the_histories_end_leases_early_without_the_setting():
    async def main():
        history = History(0, keep_leases=False)
        assert await history.play()
        history.fleet.server.stop()

    run(main)
