"""Read the agents of a datacenter and their Raft roles."""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.errors import CommandError
from pyconsul.entry_kinds.malformed import as_map, maps_in
from pyconsul.serf.consul import (
    ACLS_ENABLED,
    PYCONSUL_TAG,
    ROLE_SERVER,
    build_version,
    runs_consul,
)

CONSUL, PYCONSUL = "Consul", "pyconsul"
LEADER, VOTER, NON_VOTER, NO_PEER = "leader", "voter", "non-voter", "server"
READ_REPLICA, CLIENT = "read replica", "client"
_STATUSES = {1: "alive", 2: "leaving", 3: "left", 4: "failed"}
_FAILING = "Error querying the agent"
_UNHEALTHY = 429


@dataclass(frozen=True, slots=True)
class Agent:
    """A gossip member."""

    name: str
    status: str
    tags: dict[str, str]
    role: str
    raft_address: str = ""
    address: tuple[str, int] = ("", 0)
    """The gossip address."""

    @property
    def program(self) -> str:
        """``Consul`` or ``pyconsul``."""
        return CONSUL if runs_consul(self.tags) else PYCONSUL

    @property
    def version(self) -> tuple[int, ...]:
        """The version of the program."""
        if self.program == CONSUL:
            return build_version(self.tags.get("build", "")) or (0, 0, 0)
        return build_version(self.tags.get(PYCONSUL_TAG, "")) or (0, 1)


@dataclass(frozen=True, slots=True)
class Datacenter:
    """What one agent knows about its datacenter."""

    name: str
    queried: str
    """The node name of that agent."""
    about: Record
    """Its response to ``/v1/agent/self``."""
    members: list[Agent]
    secondary_servers: list[Agent]
    """The servers of the other datacenters, if this one is the primary."""
    problems: list[str]
    """The reasons why no server should be added or removed now."""

    @property
    def agents(self) -> list[Agent]:
        """The members that have not left."""
        return _present(self.members)

    @property
    def servers(self) -> list[Agent]:
        """The agents that are servers."""
        return [agent for agent in self.agents if agent.role != CLIENT]

    @property
    def peers(self) -> list[Agent]:
        """The live Raft peers, of which the leader is the first."""
        peers = [s for s in self.servers if s.raft_address and s.status == "alive"]
        return sorted(peers, key=lambda server: server.role != LEADER)

    def peer(self, program: str) -> Agent | None:
        """Return a live Raft peer that runs ``program``, preferably not the leader."""
        peers = [server for server in self.peers if server.program == program]
        return min(peers, key=lambda server: server.role == LEADER, default=None)


def dotted(version: tuple[int, ...]) -> str:
    """Format a version, such as ``1.20``."""
    return ".".join(map(str, version))


def read_datacenter(client: AgentClient) -> Datacenter:
    """Read the members, the Raft configuration and the servers' health."""
    own = client.get("/v1/agent/self", failing=_FAILING).record() or {}
    config = as_map(own.get("Config"))
    if as_map(as_map(own.get("Member")).get("Tags")).get("acls") == ACLS_ENABLED:
        # The agent would silently hide the members that the token cannot read.
        failing = "Error checking the token, which must be a management token"
        client.get("/v1/acl/policies", {"stale": ""}, failing=failing)
    name = str(config.get("Datacenter"))
    raft = client.get(
        "/v1/operator/raft/configuration", {"stale": ""}, failing=_FAILING
    )
    peers = {str(p.get("ID")): p for p in maps_in((raft.record() or {}).get("Servers"))}
    query = {"segment": "_all"}
    members = read_members(client, query, peers)
    primary = config.get("PrimaryDatacenter")
    remote = _present(read_members(client, {"wan": "1"}, {})) if primary == name else []
    problems = _membership_problems(_present(members), peers) or _health_problems(
        client
    )
    secondary = [server for server in remote if server.tags.get("dc") != name]
    return Datacenter(
        name, str(config.get("NodeName")), own, members, secondary, problems
    )


def _present(members: list[Agent]) -> list[Agent]:
    return [member for member in members if member.status != "left"]


def absent_clients(members: list[Agent], target: str) -> list[str]:
    """Name the clients that have failed, or have left before they ran ``target``."""
    return [
        f"{member.name} ({member.status})"
        for member in members
        if member.role == CLIENT
        and member.status != "alive"
        and (member.status == "failed" or member.program != target)
    ]


def read_members(
    client: AgentClient, query: dict[str, str], peers: dict[str, Record]
) -> list[Agent]:
    """Read a gossip pool. ``peers`` has the Raft peers by ID."""
    agents: dict[str, Agent] = {}
    for member in client.get("/v1/agent/members", query, failing=_FAILING).records():
        if status := _STATUSES.get(cast(int, member.get("Status"))):
            name, tags = str(member.get("Name")), as_map(member.get("Tags"))
            peer = peers.get(tags.get("id", ""), {})
            address = str(peer.get("Address", ""))
            gossip = str(member.get("Addr")), cast(int, member.get("Port"))
            agents[name] = Agent(name, status, tags, _role(tags, peer), address, gossip)
    return sorted(agents.values(), key=lambda agent: (agent.role == CLIENT, agent.name))


def _role(tags: dict[str, str], peer: Record) -> str:
    if tags.get("role") != ROLE_SERVER:
        return CLIENT
    if not peer:
        return NO_PEER
    if peer.get("Voter"):
        return LEADER if peer.get("Leader") else VOTER
    return READ_REPLICA if "nonvoter" in tags or "read_replica" in tags else NON_VOTER


def _membership_problems(agents: list[Agent], peers: dict[str, Record]) -> list[str]:
    servers = [agent for agent in agents if agent.role != CLIENT]
    problems: list[str] = []
    if not any(server.role == LEADER for server in servers):
        problems.append("the datacenter has no leader")
    for server in servers:
        if server.status != "alive":
            problems.append(f"{server.name} has the status {server.status}")
        elif server.role in (NO_PEER, NON_VOTER):
            problems.append(f"{server.name} is not a voter yet")
    ids = {server.tags.get("id") for server in servers}
    problems += [
        f"{peer.get('Address')} has left but is still a Raft peer"
        for peer_id, peer in peers.items()
        if peer_id not in ids
    ]
    return problems


def _health_problems(client: AgentClient) -> list[str]:
    try:
        client.get("/v1/operator/autopilot/health", failing="autopilot")
    except CommandError as error:
        if error.status == _UNHEALTHY:
            return ["autopilot reports an unhealthy server"]
        return [str(error)]
    return []
