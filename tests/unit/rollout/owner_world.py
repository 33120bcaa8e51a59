"""Several tools with one ``register`` ID on one host, in virtual time.

The registration, the client, the agent's HTTP API and its TTL checks are the real code.
The processes and their children are emulated. The judge knows who has sent each
request, and never reads the check's notes.
"""

import asyncio
import math
from datetime import datetime
from random import Random
from types import SimpleNamespace

from endpoints_fakes import Cluster
from http_fakes import opened
from jumping_time import now

from pyconsul.agent.api.agent import Agent
from pyconsul.config.model import AgentConfig
from pyconsul.http.app import HttpApp
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import add_agent_routes
from pyconsul.http.routing import Routes
from pyconsul_client import Client
from pyconsul_client.errors import TransportError
from pyconsul_client.http.responses import Response
from pyconsul_toolkit import registration
from pyconsul_toolkit.workload_settings import RegisterBlock

TTL_S, INTERVAL_S, DRAIN_S = 10, 2, 5
SLACK_S = 1
"""The time for the requests of one report."""
BLUE, GREEN = 8080, 8081


class Tool:
    """A tool, its child and its connection. Only a server's child ever listens."""

    def __init__(self, world, *, is_server, once=False, port=BLUE, scope="host"):
        self.world, self.is_server, self.once = world, is_server, once
        self.port, self.scope, self.pid = port, scope, len(world.tools) + 1
        self.is_running, self.is_listening, self.is_killed = True, False, False
        self.awake = asyncio.Event()
        self.awake.set()
        self.drained_at = self.first_registered_at = math.inf
        self.reported_at = self.hung_at = -math.inf
        # A tool that was killed in another container can make this one wait.
        self.was_alone = all(
            t.task.done() and (t.scope == scope or not t.is_killed or not world.check)
            for t in world.tools
        )
        self.read = None
        """The protected owner at the tool's last read, in a tuple."""
        self.read_error = 0
        """The status with which a proxy rejects the tool's reads."""
        self.latency_s = {"GET": 0.0, "PUT": 0.0}
        """How long a slow link or agent delays the tool's reads and writes."""
        self._crash = ""
        world.tools.append(self)
        block = {"name": "web", "id": "web", "port": port}
        link = SimpleNamespace(
            client=Client(transport=self, environ={}),
            log=lambda *_: None,
            failed=lambda *_: None,
        )
        self.registration = registration.Registration(
            RegisterBlock(block), link, once=once
        )
        self.task = asyncio.create_task(self.registration.run(lambda: self._crash))
        self.registration.running(True)

    def __repr__(self):
        kind = "server" if self.is_server else "job"
        return f"<{kind} {self.pid}{' -once' * self.once} {self.scope}:{self.port}>"

    def listen(self, is_listening=True):
        self.is_listening = is_listening and self.is_server and self.is_running

    def stop(self):
        self.drained_at = min(self.drained_at, now())
        self.registration.drain(self.exit)

    def exit(self, crash=""):
        if self.is_running:
            self.is_running, self.is_listening, self._crash = False, False, crash
            self.registration.running(False)
            asyncio.get_running_loop().call_soon(self.task.cancel)

    def crash(self):
        self.exit("the child exited with status 3")

    def kill(self):
        self.is_killed = True
        self.awake.set()
        self.exit()

    def hang(self):
        self.awake.clear()

    def resume(self):
        self.hung_at = now()
        self.awake.set()

    async def request(self, method, target, *, body=b"", **_):
        if self.latency_s[method]:
            await asyncio.sleep(self.latency_s[method])
        await self._travel()
        if method == "GET" and self.read_error:
            return Response(self.read_error, {}, b"")
        response = await self.world.serve(self, method, target, body)
        await self._travel()
        return response

    async def _travel(self):
        await asyncio.sleep(self.world.random.uniform(0.001, self.world.delay_s))
        await self.awake.wait()
        if self.is_killed:
            raise TransportError("the process is dead")

    async def fetch(self, target, within):
        return await self.request("GET", target)

    get = fetch


class World:
    """The host. ``problems`` collects the violations of the guarantees."""

    def __init__(self, monkeypatch, seed=0):
        self.random, self.delay_s = Random(seed), 0.005
        self.tools, self.problems, self.history = [], [], []
        self.owner = None
        """The tool that has registered the instance."""
        self.registered_at = -math.inf
        self._answered_at = dict.fromkeys((BLUE, GREEN), -math.inf)
        config, server = AgentConfig(node_name="n1"), Cluster().server
        self._agent = Agent(config, server, random=Random(seed), clock=now)
        self._agent.get_authorizer = server.resolver.resolve
        add_agent_routes(routes := Routes(), self._agent)
        self._app = HttpApp(server, routes, HttpOptions())
        processes = SimpleNamespace(
            pid_scope=lambda: self.tools[-1].scope,
            has_exited=lambda pid: self.tools[pid - 1].task.done(),
        )
        for name, value in {
            "probe": self._probe,
            "processes": processes,
            "os": SimpleNamespace(getpid=lambda: self.tools[-1].pid),
            "datetime": SimpleNamespace(now=lambda z: datetime.fromtimestamp(now(), z)),
        }.items():
            monkeypatch.setattr(registration, name, value)

    def running(self):
        return [tool for tool in self.tools if tool.is_running]

    def is_answered(self, port):
        return any(tool.is_listening and tool.port == port for tool in self.tools)

    @property
    def check(self):
        return self._agent.checks().get("service:web")

    @property
    def status(self):
        return self.check.status if self.check else "absent"

    def lose_instance(self):
        """Act like an agent that has restarted without its data."""
        self._agent.reap(math.inf)
        if self.check:
            self._agent.update_ttl("service:web", "critical", "", "")
            self._agent.reap(math.inf)
        assert self.check is None
        self.owner = None

    async def _probe(self, block):
        port = int(block.tcp.rpartition(":")[2])
        if is_answered := self.is_answered(port):
            self._answered_at[port] = now()
        await asyncio.sleep(self.random.uniform(0.001, 0.1))
        return "" if is_answered else "the TCP probe failed"

    async def serve(self, tool, method, target, body):
        if target.startswith("/v1/agent/checks"):
            tool.read = (self._protected(),)
        elif method != "GET":
            self._judge_write(tool, target)
        response = self._app.handle(opened(self._app, f"{method} {target}", body))
        if isinstance(response, asyncio.Future):
            response = await asyncio.shield(response)
        return Response(response.status, {}, bytes(response.body))

    def _protected(self):
        """Return the owner, if it runs and its TTL has not expired."""
        owner = self.owner
        is_live = owner and owner.is_running and now() - owner.reported_at < TTL_S
        return owner if is_live and owner.reported_at >= self.registered_at else None

    def _judge_write(self, tool, target):
        """Only the owner writes, so no job removes or resumes an application."""
        owner = self._protected()
        # The agent has no check-and-set, so the owner can change after a read.
        if owner not in (None, tool) and tool.read in (None, (owner,)):
            if tool.port == owner.port:
                is_allowed = tool.first_registered_at < self.registered_at + SLACK_S
            else:
                is_allowed = not tool.once and tool.first_registered_at == math.inf
                is_allowed &= now() - self._answered_at[tool.port] < SLACK_S
            self.require(is_allowed, f"{tool} has sent {target} while {owner} owns it")
        if target.endswith("/register"):
            self.owner, self.registered_at = tool, now()
            tool.first_registered_at = min(tool.first_registered_at, now())
        elif "/deregister/" in target:
            self.owner = None
        elif tool is self.owner:
            tool.reported_at = now()

    def require(self, is_true, problem):
        if not is_true:
            self.problems.append(f"{now():.2f}: {problem}")

    async def wait(self, seconds):
        """Let time pass, and check that the instance passes only for a ready child."""
        end = now() + seconds
        while True:
            self._answered_at |= {
                p: now() for p in (BLUE, GREEN) if self.is_answered(p)
            }
            # A killed or hanging tool cannot report, and a resumed one can be late.
            since = now() - TTL_S - SLACK_S
            if self.status == "passing" and not any(
                self._is_late(tool, since) for tool in self.tools
            ):
                self._judge_passing(self.owner)
            if now() >= end:
                return
            await asyncio.sleep(min(end - now() + 1e-6, 0.25))

    def _is_late(self, tool, since):
        is_silent = tool.is_killed or not tool.awake.is_set()
        is_recent = max(tool.reported_at, self.registered_at) > since
        return tool.hung_at > since or (tool is self.owner and is_silent and is_recent)

    def _judge_passing(self, owner):
        # After a race for the instance, the owner's next heartbeat corrects it.
        if now() - self.registered_at > TTL_S / 3 + SLACK_S:
            failed_s = now() - self._answered_at[owner.port]
            is_ready = failed_s < 2 * INTERVAL_S + SLACK_S
            is_ready &= owner.awake.is_set() and not owner.task.done()
            is_ready &= now() - owner.drained_at < SLACK_S
            self.require(is_ready, f"the instance passes, but {owner} is not ready")

    async def settle(self):
        """Once nothing happens, the instance has one owner and shows its state."""
        for tool in self.tools:
            if not tool.awake.is_set():
                tool.resume()
        await self.wait(DRAIN_S + 2 * TTL_S)
        tools, owner = self.running(), self.owner
        self.require(now() - self.registered_at > DRAIN_S, "the owner keeps changing")
        if any(self.is_answered(tool.port) for tool in tools):
            self.require(owner in tools, "a child is ready, but nothing reports")
        if owner in tools:
            expected = "passing" if self.is_answered(owner.port) else "critical"
            self.require(self.status == expected, f"{owner} is {self.status}")
        else:
            self.require(self.status != "passing", "it passes without an owner")
        if (last := self.tools[-1]).is_running and last.was_alone and not last.once:
            self.require(owner is last, f"the running child of {last} is not listed")

    async def close(self):
        for tool in self.tools:
            tool.kill()
        tasks = [tool.task for tool in self.tools]
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            assert isinstance(result, asyncio.CancelledError), result
        self._agent.stop_checks()
