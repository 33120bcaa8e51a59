"""The real replicator between two real in-memory servers, in virtual time.

Only the sockets, Raft and the trust domain are simulated. ACLs deny by default, and the
replicator has the manual's policy.
"""

import asyncio
import json
import math
import os
import time
import uuid
from random import Random

from endpoints_fakes import Cluster, LoopClock
from http_fakes import opened
from manual_policies import policies

from pyconsul.endpoints.acl.bootstrap import AclInitializer
from pyconsul.endpoints.context import AclOptions
from pyconsul.endpoints.leader.datacenter_id import DatacenterIdInitializer
from pyconsul.http.app import HttpApp
from pyconsul.http.errors import error_response
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.http.routing import parse_headers
from pyconsul.state.snapshot import with_restore_id
from pyconsul_client import locks
from pyconsul_client.errors import TransportError
from pyconsul_client.http.responses import Response
from pyconsul_replicate.agent_client import RenewingTransport
from pyconsul_replicate.cli import REPLICATE
from pyconsul_replicate.config import load
from pyconsul_replicate.runner import Runner
from pyconsul_support.runtime.daemon import cancel

ROOT, TOKEN = (str(uuid.UUID(digit * 32)) for digit in "12")
ROUTES = build_routes(HttpOptions(acl_enabled=True))
TREES = "app/", "backup/app/"
ONE_WAY, ELECTION, TWO_WAY = policies("docs/how-to/tools/replicate.md")


class Site:
    """One datacenter. Key names are relative to its replicated prefix."""

    def __init__(self, side, rules):
        self.name, self.tree, self.rules = f"dc{side + 1}", TREES[side], rules
        self.generation = 0
        self.cut = asyncio.get_running_loop().create_future()

    async def build(self, index=10):
        """Replace the cluster with an empty one whose log starts at ``index``."""
        self.partition()
        if self.generation:
            self.cluster.server.stop()
        self.generation += 1
        acl = AclOptions(enabled=True, default_allow=False, initial_management=ROOT)
        clock = LoopClock(3600 if self.name == "dc1" else 0)
        self.cluster = cluster = Cluster(clock, datacenter=self.name, acl=acl)
        cluster.log.index = cluster.log.applied_index = index
        for callback in cluster.log.on_leader_known:
            callback(cluster.log.leader_address)
        DatacenterIdInitializer(cluster.server).start()
        AclInitializer(cluster.server).start()
        await asyncio.sleep(0.01)
        options = HttpOptions(
            node_name="n1",
            datacenter=self.name,
            acl_enabled=True,
            default_policy="deny",
        )
        self.app = HttpApp(cluster.server, ROUTES, options)
        check = {"CheckID": "serfHealth", "Name": "serf", "Status": "passing"}
        node = {"Node": "n1", "Address": "127.0.0.1", "Check": check}
        await self.call("PUT catalog/register", node)
        self.policy = (await self.call("PUT acl/policy", {"Name": "p"}))["ID"]
        await self.call(
            "PUT acl/token", {"SecretID": TOKEN, "Policies": [{"Name": "p"}]}
        )
        await self.restrict()
        self.heal()

    async def handle(self, line, body, token):
        request = opened(self.app, line, body, {b"x-consul-token": token.encode()})
        reply = self.app.handle(request)
        if isinstance(reply, asyncio.Future):
            try:
                reply = await reply
            except Exception as error:
                reply = error_response(error)
        return Response(reply.status, parse_headers(reply.headers), bytes(reply.body))

    async def call(self, line, body=None):
        data = b"" if body is None else json.dumps(body).encode()
        reply = await self.handle(line.replace(" ", " /v1/"), data, ROOT)
        assert reply.status in (200, 404), reply.body
        return json.loads(reply.body or "null")

    async def put(self, name, value=1):
        await self.call(f"PUT kv/{self.tree}{name}", value)

    async def delete(self, name):
        await self.call(f"DELETE kv/{self.tree}{name}")

    async def keys(self):
        rows = await self.call(f"GET kv/{self.tree}?recurse") or []
        return {row["Key"].removeprefix(self.tree): row["Value"] for row in rows}

    async def restrict(self, *names, access="deny"):
        self.hidden = set(names)
        rules = [f'key "{self.tree}{n}" {{ policy = "{access}" }}' for n in names]
        policy = {"Name": "p", "Rules": "\n".join([self.rules, *rules])}
        await self.call(f"PUT acl/policy/{self.policy}", policy)

    def save(self):
        self.snapshot = list(self.cluster.state.snapshot().chunks()), self.hidden

    def restore(self):
        chunks, self.hidden = self.snapshot
        index = self.cluster.log.index + 1
        self._load(with_restore_id(chunks, str(uuid.uuid4()), index))

    def install_snapshot(self):
        """Continue like a newly elected server that has caught up by a snapshot."""
        self._load(list(self.cluster.state.snapshot().chunks()))

    def _load(self, chunks):
        log = self.cluster.log
        self.cluster.state.restore(chunks)
        log.restored_index = log.applied_index = log.index = log.index + 1
        self.cluster.server.on_restored()

    def partition(self):
        if not self.cut.done():
            self.cut.set_result(None)

    def heal(self):
        if self.cut.done():
            self.cut = asyncio.get_running_loop().create_future()


class Process:
    """A replicator, which is killed after ``steps_left`` requests and responses."""

    def __init__(self, world, flags):
        self.world, self.log, self.steps_left = world, [], math.inf
        port = len(world.processes) + 1
        world.processes.append(self)
        words = [
            "-prefix=app@dc1:backup/app",
            f"-source-addr=127.0.0.1:{port}", f"-source-token={TOKEN}",
            f"-consul-addr=127.0.0.2:{port}", f"-consul-token={TOKEN}",
            *world.flags, *flags,
        ]  # fmt: skip
        self.runner = Runner(load(REPLICATE.read(words), {}), self)
        self.counters = self.runner.jobs[0].counters

    def error(self, text):
        self.log.append(text)
        print(f"{time.time():.2f} {text}")

    warn = info = error

    def start(self):
        self.task = asyncio.create_task(self.runner.run())
        return self

    @property
    def health(self):
        return self.runner.page("/health")[2].decode().strip()

    def step(self):
        self.steps_left -= 1
        if self.steps_left == 0:
            self.task.cancel()
        if self.steps_left <= 0:
            raise TransportError("killed")


class Connection:
    is_open = False

    def __init__(self, world, authority):
        host, port = authority.split(":")
        self.world, self.process = world, world.processes[int(port) - 1]
        self.site = world.sites[host.endswith("2")]

    async def get(self, target, within):
        return await self.ask("GET", target, within)

    async def ask(self, method, target, within, body=None, **_):
        cut = self.site.cut
        await self._travel(cut)
        reply = asyncio.create_task(self._serve(method, target, body or b""))
        try:
            await asyncio.wait([reply, cut], return_when=asyncio.FIRST_COMPLETED)
        finally:
            if method == "GET":
                reply.cancel()
        await self._travel(cut)
        return reply.result()

    async def _travel(self, cut):
        await asyncio.sleep(self.world.rng.uniform(0.001, 0.02))
        self.process.step()
        if cut.done():
            raise TransportError("no route to host")

    async def _serve(self, method, target, body):
        site, path = self.site, target.partition("?")[0]
        if path == "/v1/agent/self":
            return Response(403, {}, b"Permission denied")
        if path == "/v1/connect/ca/roots":
            return Response(200, {}, b'{"TrustDomain": "%d"}' % site.generation)
        if path.endswith(self.world.missing_routes):
            return Response(404, {}, b"")
        reply = await site.handle(f"{method} {target}", body, TOKEN)
        if path == "/v1/txn" and reply.status == 200:
            for operation in (item["KV"] for item in json.loads(body)):
                if operation["Verb"] == "delete-cas":
                    self.world.deleted.add(operation["Key"].removeprefix(site.tree))
        return reply

    async def aclose(self):
        pass


class World:
    """``is_pyconsul=False`` hides the IDs and the change history, like Consul."""

    def __init__(self, monkeypatch, *flags, seed=0, is_pyconsul=True):
        self.flags, self.rng, self.is_pyconsul = flags, Random(seed), is_pyconsul
        self.is_two_way = any(flag.startswith("-conflict") for flag in flags)
        self.processes, self.deleted = [], set()
        self.missing_routes = () if is_pyconsul else ("/timeline", "/identity")
        self._patch = monkeypatch

    async def __aenter__(self):
        clock = asyncio.get_running_loop().time
        self._context = self._patch.context()
        patches = self._context.__enter__()
        patches.setenv("STATE_DIRECTORY", f"{os.devnull}/unwritable")
        patch = patches.setattr
        patch(time, "time", clock)
        patch(locks, "boot_time_clock", clock)
        patch(
            RenewingTransport,
            "connection",
            lambda t: Connection(self, t._options.authority),
        )
        rules = (TWO_WAY if self.is_two_way else ONE_WAY) + ELECTION
        self.sites = self.source, self.destination = Site(0, rules), Site(1, rules)
        for site in self.sites:
            await site.build()
        return self

    async def __aexit__(self, *_):
        await cancel(*(getattr(process, "task", None) for process in self.processes))
        for site in self.sites:
            site.cluster.server.stop()
        self._context.__exit__(None, None, None)

    def daemon(self, *flags):
        return Process(self, flags).start()

    async def run(self, *flags):
        return await Process(self, flags).runner.run()

    async def accept(self, is_confirmed=True):
        return await Process(self, ()).runner.accept_deletes(is_confirmed=is_confirmed)

    @property
    def last_log(self):
        return "\n".join(self.processes[-1].log)
