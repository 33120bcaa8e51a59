"""The scenarios of the fleet benchmark."""

from __future__ import annotations

import asyncio
import contextlib
import random
from functools import partial

import polling
from harness import rss_mb
from secured_cluster import SecuredAgent, cpu_s

from .client_agent import CONNECTING_MAX, ClientAgent
from .fleet import Fleet

INSTANCES = 1000
"""The number of instances of the service `big`. All other services have ten."""
FIRST_LISTS = 10
CHANGES, CHANGES_PER_S = 200, 20
PUSH_PULLS = 5


def lan(agent: SecuredAgent) -> tuple[str, int]:
    return agent.address, agent.lan_port


def batches(items: list, size: int = CONNECTING_MAX) -> list[list]:
    return [items[at : at + size] for at in range(0, len(items), size)]


async def join(fleet: Fleet) -> None:
    """Announce the members by gossip and wait until the catalog has them."""
    async with fleet.phase("Members join"):
        for agents in batches(fleet.agents):
            fleet.pool.announce(agents, lan(fleet.server))
            for agent in (agents[0], agents[-1]):
                await polling.until_async(
                    partial(fleet.is_in_catalog, agent), pause=0.02
                )
    for follower in fleet.followers:
        await fleet.pool.push_pull(lan(follower), fleet.pool.full_state)
    fleet.pool.gossip_with(lan(fleet.server))


async def connect(fleet: Fleet) -> None:
    async with fleet.phase("Agents connect and register", timeout_factor=2):
        for agent in fleet.agents:
            fleet.tasks.spawn(agent.run())
        await fleet.wait_for_all(fleet.agents, lambda agent: agent.is_synced)
    for agent in fleet.agents:
        agent.start_periodic_calls()


async def rest(fleet: Fleet) -> None:
    """Start the fleet, let it idle, and restart the server that it uses."""
    server = fleet.server
    async with fleet.counting_elections():
        await join(fleet)
        await connect(fleet)
        await watch_small_services(fleet)
        await fleet.pool.drain_broadcasts(lan(server), fleet.options.timeout_s)
        await fleet.measure_rest(server, "Server at rest")
        async with fleet.phase("Rest"):
            await asyncio.sleep(min(fleet.options.rest_s, fleet.options.timeout_s / 2))
        await measure_reads(fleet)
    fleet.pool.stopped.add((await fleet.get("/v1/agent/self"))["Member"]["Name"])
    server.kill()
    await fleet.wait_for_all(fleet.agents, lambda agent: not agent.is_synced)
    server.start(wait=False)
    async with fleet.phase("Restart", timeout_factor=2):
        await fleet.wait_for_all(fleet.agents, lambda agent: agent.is_synced)
        await fleet.wait_until_idle()


async def watch_small_services(fleet: Fleet) -> None:
    groups = max(len(fleet.agents) // 10, 1)
    before_mib = rss_mb(fleet.server.pid)
    async with fleet.phase("Agents watch 3 services each"):
        for agents in batches(fleet.agents):
            watches = [
                agent.watch(f"svc-{slot}-{random.randrange(groups)}")
                for agent in agents
                for slot in (1, 2, 3)
            ]
            await fleet.wait_for_all(watches, lambda watch: watch.index)
    growth_kib = (rss_mb(fleet.server.pid) - before_mib) * 1024
    fleet.record("Memory per watch, KiB", growth_kib / 3 / len(fleet.agents))


async def measure_reads(fleet: Fleet) -> None:
    """Record the server's CPU time for reads from random agents, 32 at a time."""
    rounds = max(min(len(fleet.agents), 1000) // 8, 1)

    async def read_repeatedly(read) -> None:
        for _ in range(rounds):
            await read(random.choice(fleet.agents))

    def read_health(agent: ClientAgent):
        name = agent.watches[0].service
        return agent.read("Health.ServiceNodes", ServiceName=name, AllowStale=True)

    await asyncio.to_thread(fleet.server.request, "PUT", "/v1/kv/app/a", b"v" * 64)
    for name, read in (
        ("KV read", lambda agent: agent.read("KVS.Get", Key="app/a")),
        ("Health read of 10 instances", read_health),
        ("Anti-entropy sync", ClientAgent.full_sync),
    ):
        before_s = cpu_s(fleet.server.pid)
        await asyncio.gather(*(read_repeatedly(read) for _ in range(32)))
        used_s = cpu_s(fleet.server.pid) - before_s
        fleet.record(f"{name}: CPU, µs", used_s / rounds / 32 * 1e6)


class Deploy:
    """All agents watch one large service while the checks of its instances change."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet, self.agents = fleet, fleet.agents
        for number, agent in enumerate(self.agents[:INSTANCES]):
            numbers = range(number, INSTANCES, len(self.agents))
            agent.services[:1] = [f"big:{one}" for one in numbers]

    async def run(self) -> None:
        fleet = self.fleet
        async with fleet.counting_elections():
            await join(fleet)
            await connect(fleet)
            await self.subscribe()
            async with fleet.phase("One check fails"):
                await self.set_status(0, "critical")
                await self.wait_for_index(self.agents, await self.index_of(0))
            async with fleet.phase(f"Deploy of {CHANGES} changes"):
                numbers = range(1, CHANGES // 2 + 1)
                indexes = await asyncio.gather(*map(self.restart_instance, numbers))
                await self.wait_for_index(self.agents, max(indexes))
        fleet.record("Lost connections", fleet.environment.disconnects)

    async def subscribe(self) -> None:
        """Let a few agents get the full list, and the others resume at its index."""
        fleet, first = self.fleet, self.agents[:FIRST_LISTS]
        await fleet.wait_until_idle()
        async with fleet.phase(f"{FIRST_LISTS} first lists"):
            watches = [agent.watch("big") for agent in first]
            await fleet.wait_for_all(watches, lambda watch: watch.index)
        await self.set_status(0, "warning")
        index = await self.index_of(0)
        await self.wait_for_index(first, index)
        async with fleet.phase("Other agents resume"):
            for agents in batches(self.agents[FIRST_LISTS:]):
                for agent in agents:
                    agent.watch("big", index)
                await asyncio.sleep(0.05)
            await fleet.wait_until_idle()

    async def restart_instance(self, number: int) -> int:
        """Make an instance critical for a second, and return its final index."""
        await asyncio.sleep(number * 2 / CHANGES_PER_S)
        await self.set_status(number, "critical")
        await asyncio.sleep(1)
        await self.set_status(number, "passing")
        return await self.index_of(number)

    async def set_status(self, number: int, status: str) -> None:
        agent = self.agents[number % len(self.agents)]
        while True:  # An election or a lost connection only delays the change.
            with contextlib.suppress(ConnectionError):
                return await agent.register(f"big:{number}", status)
            await asyncio.sleep(0.5)

    async def index_of(self, number: int) -> int:
        agent = self.agents[number % len(self.agents)]
        checks = await self.fleet.get(f"/v1/health/node/{agent.name}")
        return max(check["ModifyIndex"] for check in checks)

    async def wait_for_index(self, agents: list[ClientAgent], index: int) -> None:
        await self.fleet.wait_for_all(agents, lambda one: one.watches[0].index >= index)


async def deploy(fleet: Fleet) -> None:
    await Deploy(fleet).run()


async def gossip(fleet: Fleet) -> None:
    """Run push/pulls, add a real client agent, and let some members leave."""
    pool, target = fleet.pool, lan(fleet.server)
    async with fleet.counting_elections():
        await join(fleet)
        await pool.drain_broadcasts(target, fleet.options.timeout_s)
        for name, state in (
            ("push/pulls", pool.full_state),
            ("join requests", pool.state(fleet.agents[:1], join=True)),
        ):
            async with fleet.phase(f"{PUSH_PULLS} {name}"):
                for _ in range(PUSH_PULLS):
                    await pool.push_pull(target, state)
                await fleet.get("/v1/status/leader")
        await measure_client_agent(fleet)

        async def has_left(agent) -> bool:
            return not await fleet.is_in_catalog(agent)

        async with fleet.phase("5 % of the members leave"):
            for agents in batches(fleet.agents[: len(fleet.agents) // 20], 50):
                for agent in agents:
                    await pool.leave(agent, target)
                await polling.until_async(partial(has_left, agents[-1]), pause=0.02)


async def measure_client_agent(fleet: Fleet) -> None:
    server = fleet.server
    with SecuredAgent(
        server.program,
        9,
        fleet.tls,
        address="127.0.26.9",
        server=False,
        join=server.lan_address,
    ) as client:
        await asyncio.to_thread(client.start)

        async def joined_info() -> dict | None:
            info = await fleet.get("/v1/agent/self", client)
            members = int(info["Stats"]["serf_lan"]["members"])
            return info if members > len(fleet.agents) else None

        info = await polling.until_async(joined_info, pause=0.5)
        fleet.record("Client agent starts and joins: CPU, s", cpu_s(client.pid))
        await fleet.pool.drain_broadcasts(lan(client), fleet.options.timeout_s)
        fleet.pool.gossip_with(lan(client))
        await fleet.measure_rest(client, "Idle client agent")
        fleet.pool.stopped.add(info["Member"]["Name"])
