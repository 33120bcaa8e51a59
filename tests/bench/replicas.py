"""Measures each server's CPU time while reads are spread over 1, 2 and 4 servers.

    make bench-replicas

A leader and three read replicas run with ACLs and mutual TLS, and each has 200 emulated
client agents. The load goes to the leader and to none, one or all of the replicas. Each
of these servers gets the same fixed rate, so the total grows with their number, and a
small machine can run them all. One check changes ten times per second throughout.

The cost per request excludes the CPU time that the server uses without read load. The
leader's share of a core includes it. The benchmark requires dnsperf.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import random
import re
import resource
import signal
import ssl
import subprocess
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import polling
import uvloop
from fleet_emulator.client_agent import ClientAgent, Environment, Tasks
from harness import BIN
from secured_cluster import (
    ROOT_TOKEN,
    SecuredAgent,
    certificates,
    cpu_s,
    exit_on_sigterm,
    secret,
)

SERVERS, TOKENS = 4, 100
READS_PER_S, QUERIES_PER_S, CHANGES_PER_S = 1000, 2000, 10
CHANGING = "svc-0-0"
_BURST = 10


class LoadedServer:
    """A server with its emulated agents. Each load returns its number of requests."""

    def __init__(
        self, server: SecuredAgent, agents: list[ClientAgent], services: list[str]
    ) -> None:
        self.server, self.agents, self.services = server, agents, services

    async def idle(self, seconds: int) -> int:
        await asyncio.sleep(seconds)
        return 0

    async def stale_reads(self, seconds: int) -> int:
        began, count = time.monotonic(), 0
        while (elapsed_s := time.monotonic() - began) < seconds:
            await asyncio.sleep(count / READS_PER_S - elapsed_s)
            reads = (
                agent.read(
                    "Health.ServiceNodes",
                    ServiceName=random.choice(self.services),
                    AllowStale=True,
                )
                for agent in random.sample(self.agents, _BURST)
            )
            count += len(await asyncio.gather(*reads))
        return count

    async def dns(self, seconds: int) -> int:
        server = self.server
        command = (
            "dnsperf", "-s", server.address, "-p", server.dns_port,
            "-Q", QUERIES_PER_S, "-l", seconds, "-d", server.directory / "names",
        )  # fmt: skip
        names = "".join(f"{name}.service.consul A\n" for name in self.services)
        command[-1].write_text(names)
        output = await asyncio.to_thread(
            subprocess.check_output, list(map(str, command)), text=True
        )
        if not (answered := re.search(r"NOERROR (\d+) \(100", output)):
            raise OSError(f"DNS queries failed: {output[-600:]}")
        return int(answered[1])

    async def events(self, seconds: int) -> int:
        """Subscribe all agents to the changing service, and count their updates."""
        watches = [
            agent.watches[0] if agent.watches else agent.watch(CHANGING)
            for agent in self.agents
        ]
        count, indexes = 0, [watch.index for watch in watches]
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            await asyncio.sleep(0.2 / CHANGES_PER_S)
            before, indexes = indexes, [watch.index for watch in watches]
            count += sum(old != new for old, new in zip(before, indexes, strict=True))
        return count


Load = Callable[[LoadedServer, int], Awaitable[int]]
# Subscriptions are last, because they stay open.
LOADS: dict[str, Load] = {
    "Stale health reads": LoadedServer.stale_reads,
    "DNS": LoadedServer.dns,
    "Subscription events": LoadedServer.events,
}


async def measure(
    servers: list[LoadedServer], load: Load, seconds: int
) -> list[tuple[float, float]]:
    """Return each server's requests per second, and the share of a core it used."""

    async def run(loaded: LoadedServer) -> tuple[float, float]:
        await load(loaded, 1)  # The warm-up fills the caches.
        began, before_s = time.monotonic(), cpu_s(loaded.server.pid)
        count = await load(loaded, seconds)
        elapsed_s = time.monotonic() - began
        return count / elapsed_s, (cpu_s(loaded.server.pid) - before_s) / elapsed_s

    return await asyncio.gather(*map(run, servers))


async def connect_agents(
    servers: list[SecuredAgent], tls: Path, per_server: int, tasks: Tasks
) -> list[LoadedServer]:
    context = ssl.create_default_context(cafile=tls / "ca.pem")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.load_cert_chain(tls / "client.pem", tls / "client.key")
    loaded, services = [], []
    for position, server in enumerate(servers):
        address = server.address, server.rpc_port
        environment = Environment(per_server, address, context, True, tasks)
        agents = [
            ClientAgent(environment, number, secret(number % TOKENS))
            for number in range(position * per_server, (position + 1) * per_server)
        ]
        for agent in agents:
            tasks.spawn(agent.run())
        await polling.until_each(agents, lambda agent: agent.is_synced, pause=0.1)
        services += {name for agent in agents for name in agent.services}
        loaded.append(LoadedServer(server, agents, services))
    return loaded


async def report(servers: list[LoadedServer], seconds: int) -> None:
    idle = [share for _, share in await measure(servers, LoadedServer.idle, seconds)]
    print(
        "| Load | Servers | Total | CPU µs per request, leader first | Leader's CPU |"
    )
    print(f"|---|--:|--:|---|--:|\n| None | | | | {idle[0]:.1%} |", flush=True)
    for (name, load), count in itertools.product(LOADS.items(), (1, 2, SERVERS)):
        results = await measure(servers[:count], load, seconds)
        costs = ", ".join(
            f"{(share - idle_share) / rate * 1e6:.0f}"
            for (rate, share), idle_share in zip(results, idle, strict=False)
        )
        total, leader = sum(rate for rate, _ in results), results[0][1]
        cells = name, count, f"{total:,.0f}/s", costs, f"{leader:.1%}"
        print(f"| {' | '.join(map(str, cells))} |", flush=True)


async def run(servers: list[SecuredAgent], tls: Path, agents: int, seconds: int):
    # uvloop would swallow the SystemExit of an ordinary signal handler.
    task = asyncio.current_task()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    tasks, statuses = Tasks(), itertools.cycle(("warning", "passing"))
    try:
        async with asyncio.timeout(300 + 15 * seconds):
            loaded = await connect_agents(servers, tls, agents, tasks)
            writer = loaded[0].agents[0]
            tasks.repeat(
                lambda: writer.register(CHANGING, next(statuses)), 1 / CHANGES_PER_S
            )
            await report(loaded, seconds)
    finally:
        await tasks.cancel()


def start_servers(stack: contextlib.ExitStack, tls: Path) -> list[SecuredAgent]:
    """Start the leader and then the replicas. DNS queries use the default token."""
    tokens = {"master": ROOT_TOKEN, "agent": ROOT_TOKEN, "default": secret(0)}
    acl = {"enabled": True, "default_policy": "deny", "tokens": tokens}
    servers: list[SecuredAgent] = []
    for number in range(SERVERS):
        server = SecuredAgent(
            str(BIN / "pyconsul"),
            number,
            tls,
            address=f"127.0.26.{number + 1}",
            expect=0 if servers else 1,
            join=servers[0].lan_address if servers else "",
            settings={"acl": acl, "read_replica": bool(servers)},
        )
        servers.append(stack.enter_context(server).start())
    servers[0].create_tokens(TOKENS)
    return servers


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--agents", type=int, default=200, help="for each server")
    parser.add_argument("--seconds", type=int, default=6, help="for each row")
    arguments = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    exit_on_sigterm()
    with certificates() as tls, contextlib.ExitStack() as stack:
        servers = start_servers(stack, tls)
        uvloop.run(run(servers, tls, arguments.agents, arguments.seconds))


if __name__ == "__main__":
    main()
