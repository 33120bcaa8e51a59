"""A fleet of emulated agents around real servers, and the measurement of its phases."""

from __future__ import annotations

import asyncio
import contextlib
import json
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from harness import rss_mb
from secured_cluster import GOSSIP_KEY, SecuredAgent, cpu_s, secret

from .client_agent import ClientAgent, Environment
from .gossip_pool import GossipPool

RSS_MAX_MIB = 4096
"""The server's memory use at which a scenario is stopped, to protect the machine."""


@dataclass(frozen=True)
class Options:
    agents: int
    tokens: int
    servers: int
    timeout_s: float
    rest_s: float


class UnfinishedError(Exception):
    """A phase exceeded its time or memory limit, which ends the scenario."""


class Fleet:
    """The emulated agents of one scenario. They all use the first server."""

    def __init__(
        self,
        servers: list[SecuredAgent],
        tls: Path,
        options: Options,
        *,
        use_streaming: bool,
    ) -> None:
        self.server, *self.followers = servers
        self.tls, self.options = tls, options
        context = ssl.create_default_context(cafile=tls / "ca.pem")
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        context.load_cert_chain(tls / "client.pem", tls / "client.key")
        address = (self.server.address, self.server.rpc_port)
        self.environment = Environment(options.agents, address, context, use_streaming)
        self.tasks = self.environment.tasks
        self.agents = [
            ClientAgent(self.environment, number, secret(number % options.tokens))
            for number in range(options.agents)
        ]
        self.pool = GossipPool(self.agents, GOSSIP_KEY, self.tasks)
        self.results: dict[str, float] = {}
        self.unfinished: set[str] = set()
        """The names of the results that were cut short by a limit."""
        self._term: int | None = None

    async def get(self, path: str, agent: SecuredAgent | None = None):
        """Return the JSON response of a real agent, by default the first server."""
        request = (agent or self.server).request
        return json.loads(await asyncio.to_thread(request, "GET", path))

    async def is_in_catalog(self, agent: ClientAgent) -> bool:
        checks = await self.get(f"/v1/health/node/{agent.name}?stale")
        return any(check["CheckID"] == "serfHealth" for check in checks)

    @contextlib.asynccontextmanager
    async def counting_elections(self):
        """Record the number of elections in a block, and in each of its phases."""
        if self.followers:
            self._term = await self._raft_term()
        first_term = self._term
        try:
            yield
        finally:
            if first_term is not None:
                self._term = None
                self.record("Elections", await self._raft_term() - first_term)

    async def _record_elections(self, phase: str) -> None:
        if (before := self._term) is not None:
            self._term = await self._raft_term()
            if self._term > before:
                self.record(f"{phase}: elections", self._term - before)

    async def _raft_term(self) -> int:
        """Return the highest Raft term of all servers."""
        servers = (self.server, *self.followers)
        infos = [await self.get("/v1/agent/self", server) for server in servers]
        return max(int(info["Stats"]["raft"]["term"]) for info in infos)

    async def wait_for_all(self, items: list, is_done: Callable) -> None:
        began = time.monotonic()
        while items := [item for item in items if not is_done(item)]:  # noqa: ASYNC110
            await asyncio.sleep(0.005 + (time.monotonic() - began) / 25)

    async def wait_until_idle(self) -> None:
        """Wait until the server neither uses nor waits for a core.

        A resumed subscription gets no event that would show that it is established.
        """

        def demand_s() -> float:
            files = Path(f"/proc/{self.server.pid}/task").glob("*/schedstat")
            return sum(int(n) for f in files for n in f.read_text().split()[:2]) / 1e9

        while True:
            before_s, began = demand_s(), time.monotonic()
            await self.get("/v1/status/leader")
            await asyncio.sleep(0.25)
            if demand_s() - before_s < (time.monotonic() - began) / 2:
                return

    def record(self, name: str, value: float) -> None:
        self.results[name] = value
        print(f"  {name}: {value:,.2f}", file=sys.stderr, flush=True)

    @contextlib.asynccontextmanager
    async def phase(self, name: str, *, timeout_factor: float = 1):
        """Record the duration of a block, and the server's CPU, stalls and memory."""
        pid, peak_mib, known = self.server.pid, 0.0, set(self.results)

        async def watch_memory() -> None:
            nonlocal peak_mib
            while (peak_mib := max(peak_mib, rss_mb(pid))) < RSS_MAX_MIB:  # noqa: ASYNC110
                await asyncio.sleep(0.25)
            timeout.reschedule(0)

        timeout = asyncio.timeout(self.options.timeout_s * timeout_factor)
        with stall_probe(self.server) as longest_stall_s:
            began, before_s = time.monotonic(), cpu_s(pid)
            watcher = asyncio.create_task(watch_memory())
            try:
                async with timeout:
                    yield
            except TimeoutError:
                if not timeout.expired():
                    raise
            finally:
                watcher.cancel()
            self.record(f"{name}: duration, s", time.monotonic() - began)
            self.record(f"{name}: CPU, ms", (cpu_s(pid) - before_s) * 1e3)
            self.record(f"{name}: longest stall, ms", longest_stall_s() * 1e3)
        self.record(f"{name}: peak RSS, MiB", max(peak_mib, rss_mb(pid)))
        await self._record_elections(name)
        if timeout.expired():
            self.unfinished = self.results.keys() - known
            raise UnfinishedError(f"{name} (last error: {self.environment.last_error})")

    async def measure_rest(self, agent: SecuredAgent, name: str) -> None:
        """Record an idle agent's CPU and memory use, without the stall probe's load."""
        before_s, seconds = cpu_s(agent.pid), self.options.rest_s
        await asyncio.sleep(seconds)
        share = (cpu_s(agent.pid) - before_s) / seconds
        self.record(f"{name}: CPU, % of a core", share * 100)
        self.record(f"{name}: RSS, MiB", rss_mb(agent.pid))


@contextlib.contextmanager
def stall_probe(agent: SecuredAgent) -> Iterator[Callable[[], float]]:
    """Run the stall probe, and yield a function that returns the longest stall."""
    script = Path(__file__).with_name("stall_probe.py")
    arguments = (script, agent.address, agent.http_port, agent.pid)
    with subprocess.Popen(
        [sys.executable, "-IS", *map(str, arguments)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
    ) as process:

        def longest_stall_s() -> float:
            process.stdin.write(b"\n")
            return float(process.stdout.readline())

        try:
            longest_stall_s()  # This waits for the probe to start.
            yield longest_stall_s
        finally:
            process.kill()
