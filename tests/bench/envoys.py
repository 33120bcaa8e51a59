"""A thousand Envoys at one server: how soon they hear of a change, what each costs.

    make bench-envoys ARGS='[PROXIES]'

The Envoys are simulated: they subscribe and acknowledge as real ones do. Each proxy has
five upstreams; ten proxies are of one service.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import polling
from harness import cpu_s, free_ports, quantile, rss_mb
from mesh_proxies.light_envoy import LightEnvoy
from stalls import Ticking

HERE = Path(__file__).parent
UPSTREAMS = ("api", "db", "cache", "mail", "search")
REGISTER = "/v1/agent/service/register"
PATIENCE_S = 120.0


def register(agent: Ticking, proxies: int) -> None:
    """Register upstreams and all proxies."""
    passing = {"Name": "up", "TTL": "1000h", "Status": "passing"}
    for at, name in enumerate(UPSTREAMS):
        check = {**passing, "CheckID": f"{name}-up"}
        sidecar = {"Port": 21000 + at, "Checks": [check]}
        body = {"Name": name, "Port": 1, "Connect": {"SidecarService": sidecar}}
        agent.http("PUT", REGISTER, body)
    upstreams = [
        {"DestinationName": name, "LocalBindPort": 9000 + at}
        for at, name in enumerate(UPSTREAMS)
    ]
    for at in range(proxies):
        proxy = {"DestinationServiceName": f"web{at // 10}", "Upstreams": upstreams}
        body = {"Kind": "connect-proxy", "Name": f"web{at // 10}-proxy", "ID": f"p{at}"}
        agent.http("PUT", REGISTER, {**body, "Port": 20000, "Proxy": proxy})


async def until(envoys: list[LightEnvoy], right: Callable[[LightEnvoy], bool]) -> None:
    """Wait until something holds for all."""
    await polling.until_each(envoys, right, PATIENCE_S, pause=0.01)


async def bench(agent: Ticking, port: int, proxies: int) -> None:
    """Connect all, then change what they are told."""
    loop = asyncio.get_running_loop()

    def endpoints(envoy: LightEnvoy) -> int:
        return len(envoy.resources["endpoints"])

    async def connected(proxy: str) -> LightEnvoy:
        def make() -> LightEnvoy:
            return LightEnvoy(proxy)

        return (await loop.create_connection(make, "127.0.0.1", port))[1]

    first = await connected("p0")  # brings the messages, which all share
    await until([first], lambda one: endpoints(one) == len(UPSTREAMS))
    before, cpu, began = (
        rss_mb(agent.process.pid),
        cpu_s(agent.process.pid),
        loop.time(),
    )
    envoys = [first, *[await connected(f"p{at}") for at in range(1, proxies)]]
    await until(envoys, lambda one: endpoints(one) == len(UPSTREAMS))
    await until(envoys, lambda one: len(one.resources["listeners"]) == 6)
    took = loop.time() - began
    grown = (rss_mb(agent.process.pid) - before) * 1024 / proxies
    cpu = (cpu_s(agent.process.pid) - cpu) * 1000 / proxies
    print(f"{proxies:,} Envoys were told all after {took:.1f} s")
    print(f"each costs {grown:.0f} KiB and, at its start, {cpu:.1f} ms of a core")

    async def change(what: str, kind: str, path: str, body: Any = None) -> None:
        def put() -> None:
            agent.http("PUT", path, body)

        cpu, began = cpu_s(agent.process.pid), loop.time()
        putting = loop.run_in_executor(None, agent.stall, put)
        await until(envoys, lambda one: one.times[kind] > began)
        times = [one.times[kind] - began - 0.3 for one in envoys]  # it waits at first
        stall, passed, _ = await putting
        cpu = (cpu_s(agent.process.pid) - cpu) * 1000 / proxies
        half, last = quantile(times, 0.5) * 1000, max(times) * 1000
        print(
            f"{what}: half of them know after {half:.0f} ms, the last after "
            f"{last:.0f} ms; longest stall {stall:.0f} ms computed, {passed:.0f} with "
            f"what else ran; {cpu:.2f} ms of a core for each"
        )

    for status in ("fail", "pass", "fail"):
        path = f"/v1/agent/check/{status}/api-up"
        await change(f"a check ({status})", "endpoints", path)
    entry = {"Kind": "service-intentions", "Name": "*"}
    deny = {**entry, "Sources": [{"Name": "batch", "Action": "deny"}]}
    await change("an intention for all", "listeners", "/v1/config", deny)


def main() -> None:
    """Run it."""
    proxies = int(sys.argv[1]) if sys.argv[1:] else 1000
    (port,) = free_ports(1)
    with tempfile.TemporaryDirectory() as folder:
        flags = (f"-grpc-port={port}", "-hcl=connect { enabled = true }")
        agent = Ticking(folder, *flags)
        try:
            register(agent, proxies)
            asyncio.run(bench(agent, port, proxies))
        finally:
            agent.stop()


if __name__ == "__main__":
    main()
