"""An emulated client agent, which makes Consul's RPC calls at Consul's rates."""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import ssl
import uuid
from dataclasses import dataclass, field

from .connections import GrpcConnection, RpcConnection, Watch

SECOND = 10**9
CONNECTING_MAX = 100
"""Agents that connect at a time. This replaces Consul's random delay before a sync."""
# Go encodes every field of a struct, including the fields that have a zero value.
QUERY_DEFAULTS = {
    "AllowNotModifiedResponse": False, "AllowStale": False, "Filter": "", "MaxAge": 0,
    "MaxQueryTime": 0, "MaxStaleDuration": 0, "MinQueryIndex": 0,
    "MustRevalidate": False, "RequireConsistent": False, "StaleIfError": 0,
    "UseCache": False,
}  # fmt: skip
SERVICE_QUERY_DEFAULTS = {
    "Connect": False, "Ingress": False, "NodeMetaFilters": None, "ServiceAddress": "",
    "ServiceKind": "", "ServiceTag": "", "ServiceTags": None, "TagFilter": False,
    "Source": {"Datacenter": "dc1", "Ip": "", "Node": "", "Segment": ""},
}  # fmt: skip


def interval_factor(agents: int, unscaled: int) -> int:
    """Return the factor by which Consul lengthens an interval in a large pool."""
    return max(math.ceil(math.log2(agents / unscaled)), 0) + 1


class Tasks:
    """The background tasks of the emulator."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task] = set()

    def spawn(self, work) -> None:
        self._running.add(task := asyncio.create_task(work))
        task.add_done_callback(self._running.discard)

    def repeat(self, action, interval_s: float, jitter_s: float = 0.0) -> None:
        """Await `action()` periodically, starting at a random point of the period."""

        async def run() -> None:
            await asyncio.sleep(random.uniform(0, interval_s + jitter_s / 2))
            while True:
                with contextlib.suppress(OSError):
                    await action()
                await asyncio.sleep(interval_s + random.uniform(0, jitter_s))

        self.spawn(run())

    async def cancel(self) -> None:
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)


@dataclass
class Environment:
    """The settings and counters that all emulated agents share."""

    agents: int
    server: tuple[str, int]
    tls: ssl.SSLContext
    use_streaming: bool
    tasks: Tasks = field(default_factory=Tasks)
    connecting: asyncio.Semaphore = field(
        default_factory=lambda: asyncio.Semaphore(CONNECTING_MAX)
    )
    disconnects: int = 0
    last_error: OSError | None = None


class ClientAgent:
    """An agent with its own loopback address and five services, each with a check.

    A service ID of the form `NAME:N` is an instance of the service `NAME`.
    """

    def __init__(self, environment: Environment, number: int, token: str) -> None:
        self.environment, self.token = environment, token
        self.name, self.id = f"agent-{number:05d}", str(uuid.uuid4())
        self.address = f"127.1.{number // 250}.{number % 250 + 1}"
        self.services = [f"svc-{slot}-{number // 10}" for slot in range(5)]
        self.watches: list[Watch] = []
        self.rpc = self.grpc = None
        self.is_synced = self.is_registered = False

    async def write(self, method: str, **fields) -> int:
        common = {"Datacenter": "dc1", "Token": self.token}
        return await self.rpc.call(method, common | fields)

    async def read(self, method: str, **fields) -> int:
        defaults = SERVICE_QUERY_DEFAULTS if "ServiceName" in fields else {}
        return await self.write(method, **(QUERY_DEFAULTS | defaults | fields))

    async def register(self, service_id: str = "", status: str = "passing") -> None:
        """Register the node, or one of its services with that service's check."""
        tags = ("lan", "lan_ipv4", "wan", "wan_ipv4")
        await self.write(
            "Catalog.Register",
            ID=self.id,
            Node=self.name,
            Address=self.address,
            TaggedAddresses=dict.fromkeys(tags, self.address),
            NodeMeta={"consul-network-segment": ""},
            **(self._service_fields(service_id, status) if service_id else {}),
        )

    def _service_fields(self, service_id: str, status: str) -> dict:
        name, tags = service_id.partition(":")[0], ["http", "v1"]
        port = 8000 + self.services.index(service_id)
        return {
            "SkipNodeUpdate": True,
            "Service": {
                "ID": service_id,
                "Service": name,
                "Tags": tags,
                "Meta": {"version": "1.2.3"},
                "Port": port,
                "Weights": {"Passing": 1, "Warning": 1},
            },
            "Check": {
                "Node": self.name,
                "CheckID": f"service:{service_id}",
                "Name": f"Service '{service_id}' check",
                "Status": status,
                "Type": "http",
                "Interval": "10s",
                "Output": f"HTTP GET http://{self.address}:{port}/health: {status}",
                "ServiceID": service_id,
                "ServiceName": name,
                "ServiceTags": tags,
            },
        }

    async def full_sync(self) -> None:
        """Run anti-entropy."""
        for method in ("Catalog.NodeServiceList", "Health.NodeChecks"):
            await self.read(
                method, Node=self.name, AllowStale=True, MaxStaleDuration=2 * SECOND
            )
        if not self.is_registered:
            for service_id in ("", *self.services):
                await self.register(service_id)
            self.is_registered = True

    async def update_coordinate(self) -> None:
        vector = [random.gauss(0, 1e-3) for _ in range(8)]
        coordinate = {"Vec": vector, "Error": 0.2, "Adjustment": 1e-5, "Height": 1e-4}
        await self.write(
            "Coordinate.Update", Node=self.name, Segment="", Coord=coordinate
        )

    async def keepalive(self) -> None:
        for connection in self._connections():
            connection.ping()

    def watch(self, service: str, index: int = 0) -> Watch:
        """Start to watch a service, now and after each reconnect."""
        self.watches.append(watch := Watch(service, index))
        if self.is_synced:
            self._follow(watch)
        return watch

    def _follow(self, watch: Watch) -> None:
        if self.environment.use_streaming:
            self.grpc.subscribe(watch, self.token)
        else:
            self.environment.tasks.spawn(self._run_blocking_queries(watch))

    async def _run_blocking_queries(self, watch: Watch) -> None:
        rpc = self.rpc
        with contextlib.suppress(ConnectionError):
            while True:
                watch.index = await self.read(
                    "Health.ServiceNodes",
                    ServiceName=watch.service,
                    MinQueryIndex=watch.index,
                    MaxQueryTime=600 * SECOND,
                )
        rpc.transport.abort()

    async def run(self) -> None:
        """Connect, sync and watch, and start again whenever a connection closes."""
        environment, backoff_s = self.environment, 1.0
        while True:
            try:
                async with environment.connecting:
                    self.rpc = await self._connect(RpcConnection)
                    if environment.use_streaming:
                        self.grpc = await self._connect(GrpcConnection)
                    await self.full_sync()
                self.is_synced, backoff_s = True, 1.0
                for watch in self.watches:
                    self._follow(watch)
                lost = [connection.lost for connection in self._connections()]
                await asyncio.wait(lost, return_when=asyncio.FIRST_COMPLETED)
                environment.disconnects += 1
            except OSError as error:
                environment.last_error = error
            finally:
                self.is_synced = False
                for connection in self._connections():
                    connection.transport.abort()
            await asyncio.sleep(backoff_s * random.uniform(0.8, 1.2))
            backoff_s = min(backoff_s * 1.6, 4)

    def start_periodic_calls(self) -> None:
        agents = self.environment.agents
        coordinate_s = max(15, agents / 64)
        self._repeat(self.full_sync, 60, 60 * interval_factor(agents, 128))
        self._repeat(self.update_coordinate, coordinate_s, coordinate_s)
        self._repeat(
            lambda: self.rpc.call("Status.Ping", {}), max(120, agents / 64), 60
        )
        self._repeat(self.keepalive, 30, 0)

    def _repeat(self, action, interval_s: float, jitter_s: float) -> None:
        async def if_synced() -> None:
            if self.is_synced:
                await action()

        self.environment.tasks.repeat(if_synced, interval_s, jitter_s)

    def _connections(self) -> list:
        return [connection for connection in (self.rpc, self.grpc) if connection]

    async def _connect(self, kind):
        _, connection = await asyncio.get_running_loop().create_connection(
            lambda: kind(self.environment.tls),
            *self.environment.server,
            local_addr=(self.address, 0),
        )
        await connection.ready
        if connection.lost.done():
            raise ConnectionError("connection closed during the TLS handshake")
        return connection
