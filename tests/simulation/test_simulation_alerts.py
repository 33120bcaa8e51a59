"""The real sender of `watch alerts` on two hosts, in virtual time.

Processes are killed and stopped, the cluster and the receivers fail, and services fail
in several ways.
"""

import asyncio
import json
from collections import Counter, defaultdict
from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace

import anyio
import jumping_time
import pytest
from scale import scaled

from pyconsul_client.errors import TransportError
from pyconsul_client.queries import Queries
from pyconsul_client.records import AgentService, CatalogNode, HealthCheck, ServiceEntry
from pyconsul_toolkit.watches.handlers import HandlerResult
from pyconsul_watch.alerts import delivery, health, pending, sender, source
from pyconsul_watch.alerts.health_rules import HealthRules, parse_minimums
from pyconsul_watch.alerts.receivers import Receiver

FOR, LAG, END = 8, 3, 400
SEEDS = scaled(4, 500, quick=1)
RULES = HealthRules(minimums=parse_minimums(["db=2"]))
QUIET = SimpleNamespace(info=str, warn=str, error=str)


@pytest.fixture(autouse=True)
def virtual(monkeypatch):
    monkeypatch.setattr(health, "Views", Views)
    clock = SimpleNamespace(time=lambda: 1e9 + anyio.current_time())
    for module in (delivery, pending, source):
        monkeypatch.setattr(module, "time", clock)


def entry(name, id, status):
    check_id = id
    if status == "maintenance":
        check_id, status = f"_service_maintenance:{id}", "critical"
    check = HealthCheck(
        node="n", check_id=check_id, status=status, service_id=id, service_name=name
    )
    service = AgentService(id=id, service=name)
    return ServiceEntry(node=CatalogNode(node="n"), service=service, checks=[check])


class World:
    def __init__(self, seed):
        self.random = Random(seed)
        self.is_up, self.is_calm, self.holder = True, False, None
        self.kv, self.catalog, self.processes = {}, {}, {}
        self.changed_at, self.ttl = {}, 15
        self.down = set()
        """The subjects that really are down."""
        self.broken = set()
        """The receivers that fail."""
        self.firing = defaultdict(set)
        self.owed = set()
        self.faults = []
        self.counts = Counter()

    def set_down(self, id, is_down):
        if is_down != (id in self.down):
            self.down ^= {id}
            self.changed_at[id] = anyio.current_time()
            for process in self.processes.values():
                process.seen[id] = 0

    def register(self, name, is_down, **instances):
        self.catalog[name] = [entry(name, *pair) for pair in instances.items()]
        self.set_down(f"service/{name}", is_down)

    def receive(self, receiver, alert):
        id, now = f"{alert['kind']}/{alert['name']}", anyio.current_time()
        self.counts[alert["status"]] += 1
        if alert["status"] != "resolved":
            self.firing[receiver].add(id)
            self.owed.discard((receiver, id))
            if id == "service/deployed":
                self.faults.append(f"{now}: a rolling deployment was reported")
            return
        self.firing[receiver].discard(id)
        truth = "cluster" if alert["kind"] == "cluster" else id
        if truth in self.down and now - self.changed_at[truth] > LAG:
            self.faults.append(f"{now}: false recovery of {id}")

    async def pause(self, least, most):
        await anyio.sleep(self.random.uniform(least, most))

    async def run_service(self, name):
        while True:
            self.register(name, False, a="passing", b="passing")
            await self.pause(1, 40)
            if self.is_calm:
                return
            kinds = ["critical", "crash loop", "deregistered", "flapping"]
            kind = self.random.choice(kinds + ["too few"] * 2 * (name == "db"))
            for n in range(self.random.randint(1, 12)):
                if kind == "too few":
                    self.register(name, True, a="passing")
                elif kind == "crash loop":
                    self.register(name, True, **{f"i{n}": "critical"})
                    await self.pause(2, 3)
                    self.register(name, True)
                elif kind == "deregistered" and n:
                    self.register(name, True)
                elif kind == "flapping" and n % 2:
                    self.register(name, False, a="passing", b="passing")
                else:
                    self.register(name, True, a="critical", b="critical")
                await self.pause(2, 4)

    async def deploy(self):
        for n in range(END // 3):
            instances = {f"i{n}": "passing", f"i{n + 1}": "critical"}
            if not self.is_up or self.is_calm:
                instances = {"i": "passing"}
            self.register("deployed", False, **instances)
            await anyio.sleep(3)
        self.register("deployed", False, i="passing")

    async def fail_cluster(self):
        while not self.is_calm:
            await self.pause(10, 120)
            self.is_up = False
            self.set_down("cluster", True)
            await self.pause(1, 35)
            if self.random.random() < 0.5:  # The operator reboots the hosts.
                for process in self.processes.values():
                    process.is_dead = True
                    process.crashed.set()
            self.is_up = True
            self.set_down("cluster", False)

    async def fail_receiver(self, name):
        while not self.is_calm:
            await self.pause(5, 80)
            self.broken.add(name)
            await self.pause(1, 70)
            self.broken.remove(name)

    async def run_host(self, host):
        disk = {}
        while True:
            process = self.processes[host] = Process(self, host, disk)
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(process.sender.run)
                with anyio.move_on_after(self.random.uniform(5, 150)):
                    await process.crashed.wait()
                if self.is_calm and not process.is_dead:
                    await process.crashed.wait()  # A last reboot can still come.
                process.is_dead |= self.random.random() < 0.5
                tasks.cancel_scope.cancel()
            del self.processes[host]
            await self.pause(0, 15)

    async def audit(self):
        """Record which alerts are owed, from what each process could have seen."""
        while True:
            await anyio.sleep(1)
            for host, process in self.processes.items():
                owed = []
                for id in self.down - {"cluster"} if self.is_up else ():
                    # No process can miss a service that was gone before it started.
                    is_visible = self.catalog[id.removeprefix("service/")]
                    if is_visible or process.seen[id] > 1 or id == "service/db":
                        process.seen[id] += 1
                    if process.seen[id] > FOR + 2 * LAG and process.is_settled():
                        owed.append(id)
                if not self.is_up:
                    process.seen["cluster"] += 1
                    if process.seen["cluster"] > FOR + LAG:
                        owed.append(f"cluster/{host}")
                for id in owed:
                    self.counts["owed"] += 1
                    self.owed |= {(r, id) for r in "xy" if id not in self.firing[r]}


class Process:
    """The client, the views and the files of one process."""

    options = SimpleNamespace(datacenter="dc1", stale=False)
    queries = Queries()

    def __init__(self, world, host, disk):
        self.world, self.kv, self.disk = world, self, disk
        self.is_dead, self.crashed = False, anyio.Event()
        self.seen, self.views, self.elected_at = Counter(), {}, None
        settings = sender.Settings(
            prefix="p",
            duration=FOR,
            group_wait=world.random.choice((0, 2, 12)),
            labels={},
            receivers=[Receiver(name, name, Webhook(self, name)) for name in "xy"],
            local_store=lambda receiver: File(self, receiver.name),
        )
        checks = health.HealthSource(self, RULES, FOR, str)
        self.sender = sender.Sender(self, settings, [checks], QUIET)
        self.sender._cluster._id = f"cluster/{host}"

    def is_settled(self):
        since = self.elected_at
        return since is not None and anyio.current_time() - since > LAG

    async def request(self):
        await anyio.sleep(0.05)
        if self.is_dead or not self.world.is_up:
            raise TransportError("unreachable")

    async def get(self, key, _):
        await self.request()
        raw, session = self.world.kv.get(key, b""), self.world.holder
        return SimpleNamespace(value=SimpleNamespace(raw=raw, session=session))

    async def put(self, key, value):
        await self.request()
        self.world.kv[key] = value

    @asynccontextmanager
    async def lock(self, key, value, **_):
        world = self.world
        await self.request()
        while world.holder:
            await anyio.sleep(0.5)
            await self.request()
        world.holder, self.elected_at, failure = self, anyio.current_time(), None

        async def watch_lock():
            while world.is_up:  # noqa: ASYNC110
                await anyio.sleep(0.5)
            tasks.cancel_scope.cancel()

        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(watch_lock)
                try:
                    yield None
                except TransportError as error:
                    failure = error
        finally:
            self.elected_at, ttl = None, world.ttl if self.is_dead else 0
            asyncio.get_running_loop().call_later(ttl, setattr, world, "holder", None)
        if failure:
            raise failure


class Views:
    """Each query follows the catalog with a separate delay."""

    def __init__(self, process, *_, **__):
        self.world, self.views = process.world, {}

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        pass

    def get(self, query):
        view = SimpleNamespace(query=query, ready=False, error=None, data=None, at=0)
        view.omission = ""
        view = self.views.setdefault(query, view)
        if "/state/" in query.path:
            self.refresh()
        return view

    def refresh(self):
        world, now = self.world, anyio.current_time()
        for query, view in self.views.items():
            if now < view.at:
                continue
            view.at = now + world.random.uniform(0, 0.7)
            view.error = None if world.is_up else TransportError("unreachable")
            if world.is_up and "/state/" in query.path:
                checks = [e.checks[0] for es in world.catalog.values() for e in es]
                view.ready, view.data = True, checks
            elif world.is_up:
                view.ready, view.data = True, world.catalog[query.path.split("/")[-1]]

    def keep(self, queries):
        self.views = {query: self.views[query] for query in queries}


class File:
    def __init__(self, process, name):
        self.process, self.name = process, name

    async def read(self):
        return self.process.disk.get(self.name, b"")

    async def write(self, data):
        if not self.process.is_dead:
            self.process.disk[self.name] = data


class Webhook:
    def __init__(self, process, name):
        self.process, self.name = process, name

    async def call(self, invocation):
        process, world = self.process, self.process.world
        await anyio.sleep(0.1)
        is_broken = self.name in world.broken
        # A failed request can still have arrived.
        if not process.is_dead and (not is_broken or world.random.random() < 0.1):
            for alert in json.loads(invocation.text)["alerts"]:
                world.receive(self.name, alert)
            if not world.is_calm and world.random.random() < 0.05:
                process.is_dead = True
                process.crashed.set()
        return HandlerResult("status 500" if is_broken else "")


async def simulate(seed):
    world = World(seed)
    async with anyio.create_task_group() as tasks:
        for name in ("web", "api", "db"):
            tasks.start_soon(world.run_service, name)
        for job in (world.deploy, world.fail_cluster, world.audit):
            tasks.start_soon(job)
        for receiver, host in zip("xy", "ab", strict=True):
            tasks.start_soon(world.fail_receiver, receiver)
            if host == "a" or seed % 2:
                tasks.start_soon(world.run_host, host)
        await anyio.sleep(END)
        world.is_calm = True
        await anyio.sleep(240)
        tasks.cancel_scope.cancel()
    return world


@pytest.mark.parametrize("seed", range(SEEDS))
def test_outages_are_reported_and_end_with_a_true_recovery(seed):
    world = jumping_time.run(lambda: simulate(seed))
    assert not world.faults
    assert not world.owed, "these outages were never reported"
    assert not any(world.firing.values()), "these alerts got no recovery"
    assert all(world.counts[what] for what in ("owed", "critical", "resolved"))


async def one_outage(seed, kind):
    """Run one outage of web that no sender sees as critical for all of `-for`."""
    world = World(seed)
    world.is_calm, world.ttl = True, 30

    def start(host):
        process, scope = Process(world, host, {}), anyio.CancelScope()

        async def run():
            with scope:
                await process.sender.run()

        def kill():
            process.is_dead = True
            scope.cancel()

        tasks.start_soon(run)
        return kill

    world.register("db", False, a="passing", b="passing")
    world.register("web", False, a="passing")
    async with anyio.create_task_group() as tasks:
        kill = start("a")
        await anyio.sleep(2)
        if kind == "brief passes":
            start("b")
        elif kind == "failover":
            kill_standby = start("b")
            await anyio.sleep(2)
            kill()
            kill = kill_standby
        world.register("web", True, a="critical")
        if kind == "failover":
            await world.pause(FOR + LAG, FOR + 2 * LAG)
        elif kind == "restart":
            await world.pause(5, FOR - 1)
            kill()
            await anyio.sleep(1)
            kill = start("a")
            await world.pause(5, FOR - 1)
        elif kind == "maintenance":
            await anyio.sleep(FOR + LAG)
            world.register("web", True, a="maintenance")
            await world.pause(0, 30)
            kill()
            kill = start("a")
            await anyio.sleep(60)
        else:
            for n in range(12):
                id = f"i{n * (seed % 2)}"
                world.register("web", True, **{id: "critical"})
                await world.pause(4, 5)
                world.register("web", True, **{id: "passing"})
                await anyio.sleep(1)
        world.register("web", False, a="passing")
        await anyio.sleep(80)
        sent = world.counts.copy()
        if seed % 2:  # Somebody deletes the prefix, and the sender is elected again.
            world.kv.clear()
            world.is_up = False
            await anyio.sleep(1)
            world.is_up = True
            await anyio.sleep(50)
        kill()  # The next sender must not repeat the outage.
        start("c")
        await anyio.sleep(50)
        tasks.cancel_scope.cancel()
    return world, sent


@pytest.mark.parametrize("seed", range(scaled(1, 125)))
@pytest.mark.parametrize("kind", ["failover", "restart", "maintenance", "brief passes"])
def test_an_interrupted_outage_is_reported_and_resolved_once(kind, seed):
    world, sent = jumping_time.run(lambda: one_outage(seed, kind))
    assert not world.faults
    assert world.firing == {"x": set(), "y": set()}
    assert sent["critical"] >= sent["resolved"] == 2
    assert world.counts == sent
