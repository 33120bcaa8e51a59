"""The handles with which a test queries and disturbs its agents.

The simulator's scenario files use the same names for the same disturbances.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from string import punctuation
from typing import TYPE_CHECKING, Any
from urllib.parse import quote
from uuid import uuid4

from msgspec.structs import replace

from pyconsul.testing.children import ChildHost
from pyconsul.testing.hosts import Host
from pyconsul.testing.settings import HOST, Spec, with_settings
from pyconsul_client.errors import ApiError, TransportError
from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve
from pyconsul_support.system import file_types

if TYPE_CHECKING:
    from pyconsul_client.client import Client

START_S = 20.0
"""The startup timeout of an agent in seconds, far more than it normally needs."""
HEAL_S = 60.0
"""How long ``Cluster.heal`` waits for the cluster to recover, in seconds."""
KINDS = ("leader", "follower", "client")
"""The kinds of agent that ``Cluster.agent`` returns."""
_CLUSTER_PORTS = ("serf_lan", "serf_wan", "server")
_POLL_S = 0.005
_MAX_POLL_S = 0.1
_HEAL_POLL_S = 0.1
_ALIVE = 1
_LOG_SHOWN = 3000
_NOT_FOR_PROGRAMS = "clock steps and partitions do not work with another program"

Program = str | os.PathLike[str] | Sequence[str]


class Agent:
    """A handle to a running test agent that has its own ports.

    The ``ports`` attribute maps the names ``http``, ``dns``, ``serf_lan``, ``serf_wan``
    and ``server`` to port numbers.
    """

    def __init__(
        self, host: Host, spec: Spec, *, server: bool, token: str = ""
    ) -> None:
        self._host = host
        self._spec = spec
        self._reaches_quorum = True
        self._is_launched = False
        self.servers: Sequence[Agent] = ()
        """The servers of this agent's cluster, if it belongs to one."""
        self.server = server
        """Whether this agent is a server instead of a client agent."""
        self.token = token
        """The management token, or ``""`` if ACLs are disabled."""
        self.running = False
        """Whether the agent was started, and is neither killed nor paused."""

    def __repr__(self) -> str:
        return f"<Agent {self.name} at {self.url}>"

    @property
    def name(self) -> str:
        """The agent's node name."""
        return self._spec.name

    @property
    def ports(self) -> Mapping[str, int]:
        """The agent's port numbers by name."""
        return self._spec.ports

    @property
    def address(self) -> str:
        """The ``HOST:PORT`` of the HTTP API, suitable for ``CONSUL_HTTP_ADDR``."""
        return f"{HOST}:{self.ports['http']}"

    @property
    def url(self) -> str:
        """The base URL of the HTTP API."""
        return f"http://{self.address}"

    @property
    def dns_address(self) -> tuple[str, int]:
        """The host and port of the DNS interface, for both UDP and TCP."""
        return HOST, self.ports["dns"]

    @property
    def environ(self) -> dict[str, str]:
        """The environment variables that point a process at this agent."""
        token = {"CONSUL_HTTP_TOKEN": self.token} if self.token else {}
        return {"CONSUL_HTTP_ADDR": self.address} | token

    @property
    def client(self) -> Client:
        """A new API client for this agent; close it, or use it with ``async with``."""
        # Imported lazily because a child process does not need it.
        from pyconsul_client.client import Client

        return Client(self.address, self.token, environ={})

    @property
    def log(self) -> str:
        """The agent's log output so far."""
        path = Path(self._spec.log)
        return path.read_text(encoding="utf-8") if file_types.exists(path) else ""

    def request(
        self, method: str, path: str, body: Any = None, *, token: str | None = None
    ) -> Any:
        """Send a synchronous HTTP request and return the response body.

        A JSON response is decoded, and any other is returned as a string. ``body`` is
        sent unchanged if it is bytes, and as JSON otherwise. ``token`` overrides the
        agent's token; use ``""`` to send none. Raises ``ApiError`` for a status other
        than 2xx, and ``TransportError`` if no response arrives.
        """
        data = body if isinstance(body, bytes) else b""
        if body is not None and not isinstance(body, bytes):
            data = json.dumps(body).encode()
        headers, response = self._send(method, path, data, token)
        if "json" in headers.get("content-type", ""):
            return json.loads(response)
        return response.decode(errors="replace")

    def _send(
        self, method: str, path: str, data: bytes = b"", token: str | None = None
    ) -> tuple[Mapping[str, str], bytes]:
        token = self.token if token is None else token
        options = resolve({}, address=self.address, token=token)
        status, headers, response = request(
            method, quote(path, punctuation), data, options=options
        )
        if not 200 <= status < 300:
            raise ApiError(status, response.decode(errors="replace"))
        return headers, response

    def wait_for(
        self, path: str, right: Callable[[Any], Any] = bool, seconds: float = 10.0
    ) -> Any:
        """Poll ``GET path`` until the response is as expected, and return its body.

        ``right`` is a function that receives the decoded body and returns whether it is
        as expected. After ``seconds``, this method raises ``TimeoutError`` with the
        last response in the message.
        """
        return self._poll(path, lambda: self.request("GET", path), right, seconds)

    def _poll(
        self,
        path: str,
        get: Callable[[], Any],
        right: Callable[[Any], Any],
        seconds: float,
        peers: Sequence[Agent] = (),
    ) -> Any:
        deadline = time.monotonic() + seconds
        last: Any = None
        while time.monotonic() < deadline:
            try:
                last = get()
                if right(last):
                    return last
            except (ApiError, TransportError) as error:
                last = error
            for one in (self, *peers):
                if problem := one._host.problem(one.name):
                    raise RuntimeError(f"agent {one.name}: {problem}\n{one._tail()}")
            _pause(since=deadline - seconds)
        raise TimeoutError(f"agent {self.name}: {path}: {last!r}\n{self._tail()}")

    def _tail(self) -> str:
        return self.log[-_LOG_SHOWN:]

    def join_datacenter(self, other: Agent) -> None:
        """Join this server to the server ``other`` over the WAN.

        Wait until both servers list more than one datacenter.
        """
        self.request("PUT", f"/v1/agent/join/{HOST}:{other.ports['serf_wan']}?wan=1")
        for cluster in (self, other):
            cluster.wait_for("/v1/catalog/datacenters", lambda names: len(names) > 1)

    def launch(self) -> None:
        """Start the agent without waiting for it to be ready, unless it is running."""
        if self._is_launched:
            if not self._host.problem(self.name):
                if not self.running:
                    raise RuntimeError(f"agent {self.name} is paused: call resume()")
                return
            self.kill()  # It has exited by itself.
        self._host.start(self._spec)
        self.running = self._is_launched = True

    def ready(self, peers: Sequence[Agent] = ()) -> None:
        """Wait until the cluster has a leader and this node is in the catalog.

        If the agent cannot reach a running quorum, wait only for its HTTP API. Raises
        ``RuntimeError`` if it or one of ``peers`` stops meanwhile.
        """
        running = sum(server.running for server in self.servers)
        if not self._reaches_quorum or 0 < len(self.servers) >= 2 * running:
            self._poll("/v1/", self._responds, bool, START_S, peers)
            return
        for path in ("/v1/status/leader", f"/v1/health/node/{self.name}"):
            self._poll(path, partial(self.request, "GET", path), bool, START_S, peers)

    def _responds(self) -> bool:
        with contextlib.suppress(ApiError):
            self._send("GET", "/v1/", token="")
        return True

    # -- disturbances

    def kill(self) -> None:
        """Stop the agent as a crash would, without leaving the cluster."""
        self._host.kill(self.name)
        self.running = self._is_launched = False

    def start(self) -> None:
        """Restart the agent after ``kill``, and wait until it is ready.

        An agent that ``run_cluster`` created keeps its data across the restart.
        """
        self.launch()
        self.ready()

    def wipe(self) -> None:
        """Kill the agent and delete its data directory, including its node ID."""
        self.kill()
        if os.path.isdir(self._spec.data_dir):
            shutil.rmtree(self._spec.data_dir)

    def restart(
        self,
        *,
        wipe: bool = False,
        settings: Mapping[str, Any] | None = None,
        program: Program = (),
    ) -> None:
        """Kill the agent, start it again, and wait until it is ready.

        ``wipe`` deletes its data in between, and ``settings`` replace the old values
        of those settings. ``program`` is the path or command of another pyconsul
        release or of Consul, which runs until the next ``restart``. If the agent
        rejects the change, it stays down and keeps its earlier settings and program.
        """
        words = [program] if isinstance(program, str | os.PathLike) else program
        if words:
            self._process("program")
            if self._spec.clock_offset_s or self._spec.blocked_ports:
                raise RuntimeError(_NOT_FOR_PROGRAMS)
        old = self._spec
        flags = with_settings(old.flags, settings) if settings else old.flags
        if wipe:
            self.wipe()
        self.kill()
        self._spec = replace(old, flags=flags, program=tuple(map(str, words)))
        try:
            self.start()
        except TimeoutError:
            raise  # The agent runs with the new settings.
        except Exception:
            self.kill()
            self._spec = old
            raise

    def pause(self) -> None:
        """Freeze the agent's process until ``resume``. Its sockets stay open."""
        self._process("pause").pause()
        self.running = False

    def resume(self) -> None:
        """Continue after ``pause``."""
        self._process("resume").resume()
        self.running = not self._host.problem(self.name)

    def step_clock(self, seconds: float) -> None:
        """Move the agent's system clock forward, or back if ``seconds`` is negative.

        Steps add up and last across restarts. The machine's clock does not change.
        """
        self._update(clock_offset_s=self._spec.clock_offset_s + seconds)

    def cut_off(self, others: Sequence[Agent], *, quorum: bool = True) -> None:
        """Stop this agent's gossip and RPC to exactly the agents in ``others``.

        ``Cluster.partition`` calls this method on both sides. ``quorum`` is whether the
        agent still reaches a majority of the servers.
        """
        if others:
            self._process("partition")
        ports = frozenset(one.ports[name] for one in others for name in _CLUSTER_PORTS)
        if ports != self._spec.blocked_ports:
            self._update(blocked_ports=ports)
        self._reaches_quorum = quorum

    def save_snapshot(self) -> bytes:
        """Return a snapshot of the cluster's state."""
        return self._send("GET", "/v1/snapshot")[1]

    def restore_snapshot(self, snapshot: bytes) -> None:
        """Replace the cluster's state with a result of ``save_snapshot``."""
        self._send("PUT", "/v1/snapshot", snapshot)

    def create_token(self, rules: str = "") -> str:
        """Create an ACL token that has only the given rules, and return its secret."""
        policies: list[dict[str, str]] = []
        if rules:
            policies.append({"Name": f"test-{uuid4()}"})
            self.request("PUT", "/v1/acl/policy", policies[0] | {"Rules": rules})
        return self.request("PUT", "/v1/acl/token", {"Policies": policies})["SecretID"]

    def delete_token(self, secret: str) -> None:
        """Delete the ACL token that has this secret."""
        token = self.request("GET", "/v1/acl/token/self?consistent", token=secret)
        self.request("DELETE", f"/v1/acl/token/{token['AccessorID']}")

    def _update(self, **fields: Any) -> None:
        if self._spec.program:
            raise RuntimeError(_NOT_FOR_PROGRAMS)
        self._spec = replace(self._spec, **fields)
        self._host.update(self._spec)

    def _process(self, disturbance: str) -> ChildHost:
        if not isinstance(self._host, ChildHost):
            raise RuntimeError(
                f"{disturbance} needs an agent in its own process: pass process=True, "
                "or use the consul_child_agent or consul_child_cluster fixture"
            )
        return self._host


class Cluster:
    """A test cluster, with nodes named ``server-N`` and ``client-N``."""

    def __init__(self, agents: Sequence[Agent]) -> None:
        self.agents = list(agents)
        self._minority: list[Agent] = []
        for agent in self.agents:
            agent.servers = self.servers

    @property
    def servers(self) -> list[Agent]:
        """All servers, including killed servers."""
        return [agent for agent in self.agents if agent.server]

    @property
    def clients(self) -> list[Agent]:
        """All client agents."""
        return [agent for agent in self.agents if not agent.server]

    @property
    def leader(self) -> Agent:
        """The current leader; this waits for an election if there is none."""
        deadline = time.monotonic() + START_S
        while time.monotonic() < deadline:
            for agent in self._available(self.servers):
                with contextlib.suppress(ApiError, TransportError):
                    stats = agent.request("GET", "/v1/agent/self")["Stats"]
                    if stats["consul"]["leader"] == "true":
                        return agent
            _pause(since=deadline - START_S)
        raise TimeoutError("the cluster has no leader")

    @property
    def followers(self) -> list[Agent]:
        """The servers other than the leader."""
        leader = self.leader
        return [agent for agent in self.servers if agent is not leader]

    def agent(self, kind: str) -> Agent:
        """Return an available ``"leader"``, ``"follower"`` or ``"client"``.

        Raises ``LookupError`` if all agents of that kind are down or cut off.
        """
        if kind not in KINDS:
            raise ValueError(f"unknown kind of agent {kind!r}: use one of {KINDS}")
        if kind == "leader":
            return self.leader
        found = self._available(self.clients if kind == "client" else self.followers)
        if not found:
            raise LookupError(f"the cluster has no available {kind}")
        return found[0]

    def _available(self, agents: Sequence[Agent]) -> list[Agent]:
        return [one for one in agents if one.running and one not in self._minority]

    @property
    def address(self) -> str:
        """``HOST:PORT`` of the HTTP API of the first agent."""
        return self.agents[0].address

    @property
    def environ(self) -> dict[str, str]:
        """The environment variables that point a process at the first agent."""
        return self.agents[0].environ

    @property
    def client(self) -> Client:
        """A new API client for the first agent."""
        return self.agents[0].client

    # -- disturbances

    def partition(self, *agents: Agent) -> None:
        """Separate ``agents`` from all other agents, replacing any earlier partition.

        Open connections between the sides close, and new ones time out. The test can
        still reach every agent.
        """
        for agent in agents:
            if agent not in self.agents:
                raise ValueError(
                    f"cannot partition {agent!r}: pass agents of this cluster as "
                    "separate arguments, such as cluster.leader or *cluster.followers"
                )
        rest = [agent for agent in self.agents if agent not in agents]
        try:
            for agent in self.agents:
                own, other = (agents, rest) if agent in agents else (rest, agents)
                agent.cut_off(other, quorum=self._has_quorum(own))
        except RuntimeError:
            self._unblock()
            raise
        self._minority = rest if self._has_quorum(agents) else list(agents)

    def _has_quorum(self, side: Sequence[Agent]) -> bool:
        return 2 * sum(server in side for server in self.servers) > len(self.servers)

    def heal(self, seconds: float = HEAL_S) -> None:
        """End the partition, and wait until the running agents have recovered.

        They then see each other as alive, and each running server is a Raft peer that
        has applied all earlier writes. Raises ``TimeoutError`` after ``seconds``.
        """
        self._unblock()
        deadline = time.monotonic() + seconds
        agents = self._available(self.agents)
        servers = self._available(self.servers)
        index = 0
        while True:
            try:
                problem = _rejoin(agents) or _outside_raft(servers)
                if not problem:
                    index = index or _commit_index(servers)
                    problem = _behind(servers, index)
            except (ApiError, TransportError) as error:
                problem = str(error)
            if not problem:
                return
            if time.monotonic() > deadline:
                raise TimeoutError(f"the cluster has not recovered: {problem}")
            time.sleep(_HEAL_POLL_S)

    def _unblock(self) -> None:
        for agent in self.agents:
            agent.cut_off([])
        self._minority = []

    def power_cut(self) -> None:
        """Kill all agents at the same time, and start them again with their data."""
        for step in (Agent.kill, Agent.launch):
            for agent in self.agents:
                step(agent)
        for agent in self._available(self.agents):
            agent.ready()

    def transfer_leadership(self) -> None:
        """Make another server the leader."""
        self.leader.request("POST", "/v1/operator/raft/transfer-leader")


def _rejoin(agents: Sequence[Agent]) -> str:
    """Join the agents that have lost each other, and describe one such pair.

    Gossip itself retries a failed member only every 30 s, and a removed one never.
    """
    problem = ""
    for agent in agents:
        members = agent.request("GET", "/v1/agent/members")
        alive = {member["Port"] for member in members if member["Status"] == _ALIVE}
        for other in agents:
            if (port := other.ports["serf_lan"]) not in alive:
                problem = f"{agent.name} does not see {other.name} as alive"
                agent.request("PUT", f"/v1/agent/join/{HOST}:{port}")
    return problem


def _outside_raft(servers: Sequence[Agent]) -> str:
    for server in servers:
        raft = server.request("GET", "/v1/operator/raft/configuration")
        peers = {peer["Address"] for peer in raft["Servers"]}
        if f"{HOST}:{server.ports['server']}" not in peers:
            return f"{server.name} is not a Raft peer"
    return ""


def _commit_index(servers: Sequence[Agent]) -> int:
    for server in servers:
        # This read succeeds only after a leader has committed all earlier writes.
        server.request("GET", "/v1/catalog/nodes?consistent")
    return max((_raft_stat(server, "commit_index") for server in servers), default=0)


def _behind(servers: Sequence[Agent], index: int) -> str:
    for server in servers:
        if _raft_stat(server, "applied_index") < index:
            return f"{server.name} has not applied index {index}"
    return ""


def _raft_stat(server: Agent, name: str) -> int:
    return int(server.request("GET", "/v1/agent/self")["Stats"]["raft"][name])


def _pause(since: float) -> None:
    """Sleep between polls, and longer as the wait that began at ``since`` goes on."""
    time.sleep(min(_POLL_S + (time.monotonic() - since) / 10, _MAX_POLL_S))
