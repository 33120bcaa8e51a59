"""Agentless proxies on three servers with ACLs and TLS.

    make bench-agentless ARGS='[PROXIES [PROXIES_PER_SERVICE]]'

The dataplanes are simulated, and each has its own token and five upstreams. If
``CONSUL_DATAPLANE`` is set, two real ones with Envoy also carry requests.

A stall is the CPU time of all of a server's threads between two iterations of its
event loop. On a busy machine it is too high, because the xDS thread can run while the
loop waits for a core. The servers' CPU time includes the cost of that measurement.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import ssl
import struct
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import polling
import public_grpc
from cluster import Loopback
from harness import PYTHON, quantile, rss_mb
from mesh_proxies.light_dataplane import LightDataplane
from mesh_proxies.real_dataplane import DATAPLANE, MISSING, dataplane, traffic
from mesh_proxies.real_envoy import Application, wait_for_response
from public_grpc import bearer, pod, with_status
from running_agent import free_port
from secured_cluster import (
    BASE_PORT,
    SecuredAgent,
    certificates,
    cpu_s,
    exit_on_sigterm,
    put,
    secret,
)

from pyconsul.agent.main import loop_factory

HERE = Path(__file__).parent
UPSTREAMS = {
    name: 9000 + at for at, name in enumerate(("api", "db", "cache", "mail", "search"))
}
GRPC_PORT = 26999
REGISTER = "/v1/catalog/register"
TIMEOUT_S = 120.0
CHANGES = 5
INSTANCES = 10


class Server(SecuredAgent):
    """A server that records the stalls of its event loop."""

    def __init__(self, number: int, tls: Path, network: Loopback) -> None:
        join = f"{network.add(1)[0]}:{BASE_PORT + 3}" if number else ""
        address, _ = network.add(number + 1)
        super().__init__("", number, tls, address=address, expect=3, join=join)
        config = json.loads(self.config_file.read_text())
        config["ports"]["grpc_tls"] = GRPC_PORT
        self.config_file.write_text(json.dumps(config | {"connect": {"enabled": True}}))
        self._stalls = self.directory / "stalls"
        self._stalls.write_bytes(bytes(16))
        script = self.directory / "server"
        ticking = f"'{PYTHON}' '{HERE / 'ticking.py'}' '{self._stalls}'"
        script.write_text(f'#!/bin/sh\nexec {ticking} "$@"\n')
        script.chmod(0o700)
        self.program = str(script)

    def take_stall_ms(self) -> float:
        """Return the most CPU time between two loop iterations since the last call."""
        with self._stalls.open("r+b") as file:
            computed, _ = struct.unpack("dd", file.read())
            file.seek(0)
            file.write(bytes(16))
        return computed * 1000


class Phase:
    """Measures the CPU time and the longest stall of servers from its creation."""

    def __init__(self, servers: list[Server]) -> None:
        self._servers = servers
        self._cpu_s = sum(cpu_s(server.pid) for server in servers)
        for server in servers:
            server.take_stall_ms()

    def report(self, name: str, result: str) -> None:
        """Print a row of the table."""
        used = sum(cpu_s(server.pid) for server in self._servers) - self._cpu_s
        stall = max(server.take_stall_ms() for server in self._servers)
        print(f"| {name} | {result} | {stall:.0f} ms | {used:.2f} s |", flush=True)


async def until(
    dataplanes: list[LightDataplane], holds: Callable[[LightDataplane], object]
) -> None:
    """Wait until a condition has held for each dataplane."""
    await polling.until_each(dataplanes, holds, TIMEOUT_S, pause=0.05)


def is_configured(item: LightDataplane) -> bool:
    """Return whether a proxy has all of its listeners and endpoints."""
    if not item.is_connected:
        return False
    resources, count = item.envoy.resources, len(UPSTREAMS)
    return (len(resources["listeners"]), len(resources["endpoints"])) == (
        count + 1,
        count,
    )


class Bench:
    """The servers and the simulated dataplanes."""

    def __init__(self, servers: list[Server], tls: Path) -> None:
        self.servers = servers
        self.addresses = [server.address for server in servers]
        self.tls = tls
        self.dataplanes: list[LightDataplane] = []
        self._status = "passing"

    def register(self, proxies: int, per_service: int) -> None:
        """Register the upstreams, and the proxies with their tokens."""
        requests = [
            put(REGISTER, pod(name, at, port=20000 + at))
            for name in UPSTREAMS
            for at in range(INSTANCES)
        ]
        for at in range(proxies):
            service, node = f"web{at // per_service}", f"pods{at % 20}"
            token = {"SecretID": secret(at)}
            token |= {"ServiceIdentities": [{"ServiceName": service}]}
            registration = pod(service, at, upstreams=UPSTREAMS, node=node)
            requests += put(REGISTER, registration), put("/v1/acl/token", token)
            proxy, address = registration["Service"]["ID"], self.addresses[at % 3]
            self.dataplanes.append(LightDataplane(proxy, secret(at), address, node))
        self.servers[0].load(requests)

    async def change_health(self, server: Server) -> float:
        """Change an upstream's health; return the seconds until all proxies know."""
        self._status = "critical" if self._status == "passing" else "passing"
        request = put(REGISTER, with_status(pod("api", 0), self._status))

        def version(item: LightDataplane) -> str:
            versions = item.envoy.versions["endpoints"]
            return next(versions[name] for name in versions if name.startswith("api."))

        before = version(self.dataplanes[0])
        began = asyncio.get_running_loop().time()
        await asyncio.to_thread(server.request, *request)
        await until(self.dataplanes, lambda item: version(item) != before)
        return max(item.envoy.times["endpoints"] for item in self.dataplanes) - began

    async def report_changes(self, name: str, servers: list[Server]) -> None:
        """Measure several health changes."""
        phase, seconds = Phase(servers), []
        for _ in range(CHANGES):
            seconds.append(await self.change_health(servers[0]))
            await asyncio.sleep(0.5)
        median, worst = quantile(seconds, 0.5), max(seconds)
        phase.report(name, f"median {median:.2f} s, worst {worst:.2f} s of {CHANGES}")

    def start_traffic(self, stack: contextlib.ExitStack, server: Server) -> list[str]:
        """Connect two real dataplanes to a server, and send requests through them."""
        app = stack.enter_context(contextlib.closing(Application("back")))
        port = free_port()
        allowed = {"Name": "back", "Sources": [{"Name": "front", "Action": "allow"}]}
        pods = {
            "back": pod("back", port=free_port(), LocalServicePort=app.port),
            "front": pod("front", port=free_port(), upstreams={"back": port}),
        }
        server.request_each(
            [
                put("/v1/acl/auth-method", public_grpc.AUTH_METHOD),
                put("/v1/acl/binding-rule", public_grpc.BINDING_RULE),
                put("/v1/config", allowed | {"Kind": "service-intentions"}),
                *(put(REGISTER, registration) for registration in pods.values()),
            ]
        )
        target = (server.address, GRPC_PORT, self.tls / "ca.pem")
        for name in pods:
            stack.enter_context(
                dataplane(self.tls, f"{name}-1-proxy", bearer(name), *target)
            )
        wait_for_response(port, "/", "localhost", "back /")
        return stack.enter_context(traffic(port))

    async def run(self) -> None:
        """Print the table."""
        servers, dataplanes = self.servers, self.dataplanes
        print(
            f"| {len(dataplanes):,} agentless proxies | Result | Stall | Server CPU |"
        )
        print("|---|---|---|---|")
        context = ssl.create_default_context(cafile=self.tls / "ca.pem")
        memory = sum(rss_mb(server.pid) for server in servers)
        phase, began = Phase(servers), time.monotonic()
        handshakes = asyncio.Semaphore(32)
        tasks = [
            asyncio.create_task(
                item.run(self.addresses, GRPC_PORT, context, handshakes)
            )
            for item in dataplanes
        ]
        await until(dataplanes, is_configured)
        grown = sum(rss_mb(server.pid) for server in servers) - memory
        result = f"{time.monotonic() - began:.1f} s, {grown / 3:.0f} MiB per server"
        phase.report("All connect and are configured", result)
        gc.freeze()  # The simulation's own pauses must not count as latency.
        await self.report_changes("A health change reaches the last", servers)
        with contextlib.ExitStack() as stack:
            await self.fail_over(stack)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    async def fail_over(self, stack: contextlib.ExitStack) -> None:
        """Kill the leader, and then start it again."""
        servers, dataplanes = self.servers, self.dataplanes
        address = json.loads(servers[0].request("GET", "/v1/status/leader"))
        leader = servers[self.addresses.index(address.partition(":")[0])]
        others = [server for server in servers if server is not leader]
        results: list[str] = []
        if DATAPLANE:
            results = await asyncio.to_thread(self.start_traffic, stack, leader)
        moving = [item for item in dataplanes if item.address == leader.address]
        phase, began = Phase(others), time.monotonic()
        leader.kill()
        await until(moving, lambda x: x.address != leader.address and x.is_connected)
        await asyncio.to_thread(others[0].wait_until_ready)
        await self.change_health(others[0])
        result = (
            f"{len(moving)} move and get a change in {time.monotonic() - began:.1f} s"
        )
        phase.report("The leader is killed", result)
        await self.report_changes("A health change, on two servers", others)

        began = time.monotonic()
        await asyncio.to_thread(leader.start)
        phase, share = (
            Phase(others),
            (len(dataplanes) + len(UPSTREAMS) * INSTANCES + 2) * 1.1 / 3 + 1,
        )

        def counts() -> list[int]:
            connected = (item.address for item in dataplanes if item.is_connected)
            return sorted(Counter(connected).values())

        await until(
            dataplanes[:1],
            lambda _: sum(counts()) == len(dataplanes) and counts()[-1] <= share,
        )
        await self.change_health(leader)
        result = f"{counts()} streams after {time.monotonic() - began:.0f} s"
        phase.report("It restarts, and the servers rebalance", result)
        removed = sum(
            item.removals + sum(len(gone) for _, _, gone in item.envoy.responses)
            for item in dataplanes
        )
        print(f"| Resources removed from proxies | {removed} | | |")
        failed = sum(result != "back /" for result in results)
        outcome = f"{failed} of {len(results):,}" if DATAPLANE else MISSING
        print(f"| Failed mesh requests | {outcome} | | |")


def main(proxies: int = 1000, per_service: int = 10) -> None:
    """Run the benchmark."""
    exit_on_sigterm()
    with contextlib.ExitStack() as stack:
        tls = stack.enter_context(certificates())
        network = Loopback()
        servers = [stack.enter_context(Server(at, tls, network)) for at in range(3)]
        for server in servers:
            server.start(wait=False)
        for server in servers:
            server.wait_until_ready()
        bench = Bench(servers, tls)
        bench.register(proxies, per_service)
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            runner.run(bench.run())


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
