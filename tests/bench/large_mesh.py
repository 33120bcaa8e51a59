"""Measures what a change costs in a service mesh with hundreds of proxies.

    make bench-large-mesh
    make bench-large-mesh ARGS='--only agentless-transparent --proxies 200'

Three servers run with ACLs, mutual TLS and gossip encryption. The default intention
denies. Each service has two instances, service-defaults and intentions, and calls five
or six others. Each proxy has its own token and an emulated xDS stream without TLS, as
do a mesh, an ingress, a terminating and an API gateway. The proxies are either
agentless and spread over the servers, or registered at two client agents. In the set-up
"allow-all", they are agentless and transparent, and an intention allows every call.

A cell has the CPU time of all agents above their idle rate, and the number of xDS
responses. A change has ended when the agents have been quiet for a second. Each figure
is the mean of --changes changes, or of those that fit in --budget seconds of CPU time.
Consul's client agents start a proxy's watches when it is registered, so "All proxies
connect" includes the registrations at client agents.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import re
import time
from collections.abc import Callable

from harness import BIN, parse_with_programs, rss_mb
from large_mesh_site import Instance, SetUp, Site, entry, outside
from secured_cluster import cpu_s, exit_on_sigterm

SET_UPS = {
    "agentless-transparent": SetUp(is_transparent=True),
    "agentless-explicit": SetUp(is_transparent=False),
    "agents-transparent": SetUp(is_transparent=True, client_agents=2),
    "agents-explicit": SetUp(is_transparent=False, client_agents=2),
    "allow-all": SetUp(is_transparent=True, allows_all=True),
}
TICK_S = 0.5
IDLE_S = 8
QUIET_RATE = 0.15
"""The share of a core that quiet agents can use, above 1.5 times their idle rate."""


class Meter:
    """Measures the CPU time of a site's agents."""

    def __init__(self, site: Site, timeout_s: float) -> None:
        self._site, self._timeout_s = site, timeout_s
        self._idle_rate = 0.1

    def _sample(self) -> tuple[float, float, int]:
        used = sum(cpu_s(agent.pid) for agent in self._site.agents)
        return used, time.monotonic(), self._site.pushes()

    def memory_mb(self) -> float:
        return sum(rss_mb(agent.pid) for agent in self._site.agents)

    async def calibrate(self) -> float:
        """Measure and return the CPU seconds that the idle agents use in a second."""
        used, began, _ = self._sample()
        await asyncio.sleep(IDLE_S)
        now_used, now, _ = self._sample()
        self._idle_rate = (now_used - used) / (now - began)
        return self._idle_rate

    async def settle(self) -> None:
        """Wait for a second without a push and with little CPU time."""
        quiet, before = 0, self._sample()
        deadline = before[1] + self._timeout_s
        while quiet < 2:
            await asyncio.sleep(TICK_S)
            now = self._sample()
            if now[1] > deadline:
                raise TimeoutError("the mesh is not configured, or does not get quiet")
            rate = (now[0] - before[0]) / (now[1] - before[1])
            is_quiet = rate < 1.5 * self._idle_rate + QUIET_RATE and now[2] == before[2]
            quiet = quiet + 1 if is_quiet and self._site.is_configured() else 0
            before = now

    async def measure(
        self, change: Callable[[int], object], most: int = 1, budget_s: float = 0
    ) -> str:
        """Make a change up to ``most`` times, and describe its mean cost."""
        start, count, cost_s, pushes = self._sample(), 0, 0.0, 0
        while count < most and cost_s <= budget_s:
            await asyncio.to_thread(change, count)
            await self.settle()
            used, now, pushes = self._sample()
            cost_s = max(0, used - start[0] - self._idle_rate * (now - start[1]))
            count += 1
        text = f"{cost_s * 1000 / count:,.0f} ms, {(pushes - start[2]) / count:,.0f}"
        return f"{text} pushes" + (f" (of {count})" if count < most else "")


def changes(site: Site, count: int) -> dict[str, tuple[Callable[[int], object], int]]:
    """Return each kind of change, and how often to make it."""
    names, request = site.names, site.servers[0].request
    usual = site.calls[names[1]][1]
    failing = next(one for one in site.instances if one.name == usual)
    spare = [Instance(site, usual, 5000 + at) for at in range(count)]
    site.servers[0].load([one.token_request() for one in spare])
    shared = {"protocol": "http", "local_connect_timeout_ms": 4000}

    def defaults(at: int) -> None:
        fields = {"Protocol": "http", "MaxInboundConnections": 100 + at}
        request(*entry("service-defaults", usual, **fields))

    def transfer(_: int) -> None:
        request("POST", "/v1/operator/raft/transfer-leader")
        time.sleep(4)

    small = {
        "A service outside the mesh": lambda at: request(*outside("job", 1000 + at)),
        "An intention": lambda at: request(
            *site.intentions(names[7], [names[(at + 8) % len(names)]])
        ),
        "`service-defaults`": defaults,
        "An instance fails": lambda at: failing.set_status(
            "passing" if at % 2 else "critical"
        ),
        "An instance is registered": lambda at: spare[at].register(),
    }
    large = {
        "`proxy-defaults`": lambda _: request(
            *entry("proxy-defaults", "global", Config=shared)
        ),
        "A leader change": transfer,
    }
    return {name: (one, count) for name, one in small.items()} | {
        name: (one, 1) for name, one in large.items()
    }


async def run(program: str, site: Site, options: argparse.Namespace) -> dict[str, str]:
    """Return the column of one program."""
    meter, loop = Meter(site, options.timeout), asyncio.get_running_loop()
    with contextlib.ExitStack() as stack:
        site.start(program, stack)
        site.fill()
        kinds = changes(site, options.changes)
        if not site.clients:
            site.register()
        await meter.settle()
        await meter.calibrate()
        empty = meter.memory_mb()

        def connect(_: int) -> None:
            if site.clients:
                site.register()
            loop.call_soon_threadsafe(site.connect)

        try:
            column = {"All proxies connect": await meter.measure(connect)}
            grown_kib = (meter.memory_mb() - empty) * 1024 / len(site.instances)
            column["Memory per proxy"] = f"{grown_kib:,.0f} KiB"
            column["At rest"] = f"{await meter.calibrate():.0%} of a core"
            for name, (change, most) in kinds.items():
                if re.search(options.events, name):
                    column[name] = await meter.measure(change, most, options.budget)
        finally:
            await site.disconnect()
    return column


def main() -> None:
    """Print a table for each set-up."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--program", default=str(BIN / "pyconsul"))
    add("--only", action="append", choices=SET_UPS, help="a set-up; can be repeated")
    add("--events", default="", help="a regular expression that selects the changes")
    add("--proxies", type=int, default=600, help="the number of sidecars, at least 40")
    add("--allow-all-proxies", type=int, default=200)
    add("--changes", type=int, default=20)
    add("--budget", type=float, default=60)
    add("--timeout", type=float, default=900, help="seconds for one change")
    options = parse_with_programs(parser)
    if min(options.proxies, options.allow_all_proxies) < 40:
        parser.error("the mesh needs at least 40 proxies")
    exit_on_sigterm()
    programs = [options.program, *options.against]
    for name in options.only or SET_UPS:
        set_up = SET_UPS[name]
        size = options.allow_all_proxies if set_up.allows_all else options.proxies
        columns = [
            asyncio.run(run(program, Site(set_up, size), options))
            for program in programs
        ]
        print(f"\n| {name}, {size} proxies | {' | '.join(programs)} |")
        print("|---|" + "--:|" * len(programs))
        for row in columns[0]:
            cells = " | ".join(column[row] for column in columns)
            print(f"| {row} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
