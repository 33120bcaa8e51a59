"""A cluster for ``exec`` in virtual time.

The caller, each agent's ``RemoteExec``, the HTTP API and the state store are the real
code. The network, gossip and the command itself are emulated.
"""

import asyncio
import json
from random import Random
from urllib.parse import parse_qs, urlsplit

from endpoints_fakes import Cluster
from http_fakes import opened
from jumping_time import now

from pyconsul.agent.api import remote_exec
from pyconsul.agent.api.events import matches_filters
from pyconsul.agent.api.remote_exec import RemoteExec
from pyconsul.endpoints.leader.reconcile import MemberReconciler
from pyconsul.http.app import HttpApp
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.state import commands
from pyconsul.types.errors import ConsulError, NoLeaderError
from pyconsul.types.messages import DeregisterRequest, RegisterRequest
from pyconsul.types.records import HealthCheck, NodeService, UserEvent
from pyconsul_client import Client
from pyconsul_client.http.responses import Response
from pyconsul_support.formats.goregex import compile_regex
from pyconsul_watch.remote_exec.batches import BatchRun
from pyconsul_watch.remote_exec.plan import Plan

OPTIONS = HttpOptions(node_name="n1", datacenter="dc1")
ROUTES = build_routes(OPTIONS)


class Servers(Cluster):
    """The caller's transport. Without a leader, it holds requests and fails them."""

    surplus = False

    def __init__(self, random):
        super().__init__()
        self.app = HttpApp(self.server, ROUTES, OPTIONS)
        self.random, self.term = random, 1

    def set_leader(self, has_leader):
        self.term += has_leader
        self.log.is_leader = has_leader
        self.log.leader_address = f"127.0.0.{self.term}:8300" if has_leader else ""
        for callback in self.log.on_leader_change:
            callback(has_leader)

    async def find_leader(self):
        await asyncio.sleep(self.random.uniform(0.001, 0.02))
        for _ in range(self.random.choice((1, 14))):
            if self.log.is_leader:
                return
            await asyncio.sleep(0.5)
        raise NoLeaderError

    async def request(self, method, target, *, body=b"", **_):
        try:
            await self.find_leader()
            response = self.app.handle(opened(self.app, f"{method} {target}", body))
            if isinstance(response, asyncio.Future):
                response = await response
        except ConsulError as error:
            return Response(500, {}, str(error).encode())
        lines = response.headers.decode().lower().splitlines()
        headers = dict(line.split(": ", 1) for line in lines)
        return Response(response.status, headers, bytes(response.body))

    async def get(self, target, within):
        return await self.request("GET", target)

    fetch = get

    def lane(self):
        return self

    async def aclose(self):
        pass


def later(seconds, function, *arguments):
    asyncio.get_running_loop().call_later(seconds, function, *arguments)


class Host:
    """An agent and its instance of ``web``, which the command restarts."""

    def __init__(self, world, name):
        self.world, self.name, self.id = world, name, ""
        self.is_gone = False
        self.agent = RemoteExec(name, self, str)
        self.paused_until = 0
        self.code, self.seconds = 0, 1
        self.checks = [(0.5, "critical"), (2, "passing")]
        """The check results, by the seconds since the command's end."""
        self.starts = []
        self.tags = []
        self.ended_at = None
        self.statuses = []
        self.set_node_check("serfHealth", "passing")
        self.set_status("passing")

    def set_status(self, status):
        self.statuses.append((now(), status))
        self.register("web", self.tags, status)

    def register(self, instance, tags, status="passing", output=""):
        check = HealthCheck(
            node=self.name,
            check_id="up" if instance == "web" else instance,
            service_id=instance,
            status=status,
            output=output,
            interval="2s",
        )
        service = NodeService(id=instance, service="web", tags=tags)
        self._register(service=service, check=check)

    def set_sidecar(self, status):
        proxy = {"DestinationServiceName": "web", "DestinationServiceID": "web"}
        service = NodeService(
            kind="connect-proxy", id="proxy", service="web-proxy", proxy=proxy
        )
        check = HealthCheck(
            node=self.name,
            check_id="listens",
            service_id="proxy",
            status=status,
            interval="10s",
        )
        self._register(service=service, check=check)

    def leave(self):
        self._stop()
        self.deregister()

    def shut_down(self):
        """Stop the service, and then the agent."""
        self.set_status("critical")
        self.set_status = lambda _: None
        later(8, self.leave)

    def lose_power(self, detection_s=10):
        self._stop()
        check = HealthCheck(node=self.name, check_id="serfHealth", status="critical")
        later(detection_s, lambda: Host._register(self, check=check))

    def _stop(self):
        self.is_gone = True
        self.set_status = self.receive = lambda _: None
        self._register = lambda **_: None
        self.call = lambda *_: asyncio.Future()

    def set_node_check(self, name, status):
        self._register(check=HealthCheck(node=self.name, check_id=name, status=status))

    def deregister(self, instance="", check=""):
        """Remove an instance or a check, or else the whole node, from the catalog."""
        request = DeregisterRequest(node=self.name, service_id=instance, check_id=check)
        self._apply(commands.encode_deregister(request))

    def _register(self, **parts):
        node = {"node": self.name, "id": self.id, "address": "127.0.0.1"}
        request = RegisterRequest(**node, **parts)
        self._apply(commands.encode_register(request))

    def _apply(self, command):
        log = self.world.log
        log.index = log.applied_index = log.index + 1
        self.world.state.apply(log.index, command)

    def has_passed_for(self, seconds):
        """Return whether the check has passed that long after the command's end."""
        ends = [at for at, _ in self.statuses[1:]] + [now()]
        return self.ended_at is not None and any(
            status == "passing" and end - max(at, self.ended_at) >= seconds
            for (at, status), end in zip(self.statuses, ends, strict=True)
        )

    def pause(self, seconds):
        self.paused_until = now() + seconds

    def restart(self, seconds):
        self.agent.stop()
        self.agent = RemoteExec(self.name, self, str)
        self.pause(seconds)

    def receive(self, event):
        self.agent.receive(event)

    def call(self, method, args):
        return asyncio.ensure_future(self._call(method, args))

    async def _call(self, method, args):
        await asyncio.sleep(self.paused_until - now())
        await self.world.find_leader()
        reply = await self.world.ask(method, args)
        await asyncio.sleep(self.paused_until - now())
        if self.world.random.random() < self.world.reply_loss:
            raise NoLeaderError
        return reply

    async def execute(self, results):
        self.starts.append(now())
        self.world.on_start(self)
        for _ in range(self.seconds):
            await asyncio.sleep(1)
            await results.output(b"")
        await results.output(self.name.encode())
        self.ended_at = now()
        for delay, status in self.checks:
            later(delay, self.set_status, status)
        return self.code


class World(Servers):
    """The servers and hosts, as seen through the agent of the node ``n1``."""

    def __init__(self, random, count):
        super().__init__(random)
        self.client = Client(transport=self, environ={})
        self.hosts = {f"h{at}": Host(self, f"h{at}") for at in range(count)}
        self.reply_loss = 0
        self.delays = lambda host: [random.random()]
        """Returns when each copy of an event reaches a host."""
        self.on_start = lambda host: None
        self.on_request = lambda method, target: None
        self.is_caller_dead = False

    def join(self, name, tags=()):
        host = self.hosts[name] = Host(self, name)
        host.tags = list(tags)
        host.set_status("passing")
        return host

    async def execute(self, job, results, is_leaving):
        if job.command == "exit 0":
            return 0
        return await self.hosts[results._prefix.split("/")[2]].execute(results)

    async def request(self, method, target, *, body=b"", **_):
        if self.is_caller_dead:
            await asyncio.Future()
        self.on_request(method, target)
        if target == "/v1/agent/self":
            config = {"Datacenter": "dc1", "NodeName": "n1"}
            return Response(200, {}, json.dumps({"Config": config}).encode())
        if target.startswith("/v1/event/fire/"):
            response = self._fire(parse_qs(urlsplit(target).query)["node"][0], body)
        else:
            response = await super().request(method, target, body=body)
        if method != "GET" and self.random.random() < self.reply_loss:
            return Response(500, {}, b"leadership lost while committing log")
        return response

    def _fire(self, pattern, payload):
        event = UserEvent(name="_rexec", payload=payload, node_filter=pattern)
        for host in self.hosts.values():
            if matches_filters(event, host.name, ()):
                for delay in self.delays(host):
                    later(delay, host.receive, event)
        return Response(200, {}, b"{}")

    def read(self, path):
        """Read the present state, even during an election."""
        response = self.app.handle(opened(self.app, f"GET /v1/{path}?stale", b""))
        return json.loads(bytes(response.body))

    def serving(self, tag=None):
        """Return the hosts to which a load balancer sends traffic."""
        return {
            entry["Node"]["Node"]
            for entry in self.read("health/service/web")
            if all(check["Status"] == "passing" for check in entry["Checks"])
            and tag in (None, *entry["Service"]["Tags"])
        }

    def on_commit(self, function):
        """Call a function after each write of the callers and agents."""
        apply = self.log._commit

        def commit(*arguments):
            apply(*arguments)
            function()

        self.log._commit = commit

    def drained(self):
        """Return the hosts that a load balancer sees in maintenance mode."""
        return {
            check["Node"]
            for entry in self.read("health/service/web")
            for check in entry["Checks"]
            if check["CheckID"].startswith("_service_maintenance")
        }


ROLLING = {"drain": 5, "healthy_for": 10, "health_timeout": 30}
ONE_BY_ONE = {"batch": "1", **ROLLING}


class Scene:
    """Runs callers in a world, and reads their reports."""

    def __init__(self, monkeypatch, capsys):
        self._monkeypatch, self._capsys = monkeypatch, capsys

    async def world(self, count, seed=0):
        # The hosts have a `serfHealth` check, but there is no gossip that knows them.
        self._monkeypatch.setattr(MemberReconciler, "_reap_orphans", lambda *_: None)
        world = self._world = World(Random(seed), count)
        world.set_leader(True)
        await world.node()
        self._monkeypatch.setattr(remote_exec, "_execute", world.execute)
        return world

    async def call(self, service="web", **flags):
        """Return the exit status and the nodes' states."""
        patterns = {
            name: compile_regex(flags.pop(name))
            for name in ("node", "tag")
            if name in flags
        }
        plan = Plan(service=service, format="json", patterns=patterns, **flags)
        caller = self.caller = BatchRun(self._world.client, plan)
        self.work = asyncio.create_task(caller.run({"Command": "restart"}))
        status = await self.work
        await caller.finish()
        out, self.errors = self._capsys.readouterr()
        self.report = json.loads(out)
        return status, [node.get("State") for node in self.report["Nodes"]]


def starts(world):
    return [len(host.starts) for host in world.hosts.values()]


def outages(world, tag=None):
    """Return a list that grows whenever a drain takes the last serving instance."""
    found, apply = [], world.log._commit

    def commit(*arguments):
        before = world.serving(tag)
        apply(*arguments)
        if before and not world.serving(tag):
            found.append(now())

    world.log._commit = commit
    return found


def fail_under_traffic(world, host, fail=None):
    """Let a host's release fail one second after it first gets traffic."""
    pending = [fail or (lambda: host.set_status("critical"))]

    def observe():
        if pending and host.ended_at and host.name in world.serving():
            later(1, pending.pop())

    world.on_commit(observe)


def order(world):
    started = [host for host in world.hosts.values() if host.starts]
    return " ".join(host.name for host in sorted(started, key=lambda h: h.starts[0]))
