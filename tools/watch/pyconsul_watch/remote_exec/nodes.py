"""The agent that ``pyconsul exec`` calls, and the nodes that should run its job."""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from pyconsul_client.caller import PLAIN, Caller, Found, Read, decode
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_support.formats.goregex import Regex
from pyconsul_support.formats.leases import KEPT_OUTPUT

SERVICE_HINT = (
    "-service matches instance IDs. To select a service by name, use -service-name."
)
_ALIVE, _FAILED = 1, 4
_SERVER_SERVICE = "consul"
_VISIBLE = Read(on_denied="accept")


class Member(msgspec.Struct, frozen=True, rename="pascal"):
    """A member of the LAN gossip pool."""

    name: str = ""
    status: int = 0
    tags: dict[str, str] | None = None

    @property
    def has_acls(self) -> bool:
        """Whether the member enforces ACLs."""
        return (self.tags or {}).get("acls", "0") != "0"

    @property
    def is_server(self) -> bool:
        """Whether the member is a server."""
        return (self.tags or {}).get("role") == "consul"


class _Config(msgspec.Struct, frozen=True, rename="pascal"):
    datacenter: str = ""
    node_name: str = ""


class _DebugConfig(msgspec.Struct, frozen=True, rename="pascal"):
    disable_remote_exec: bool = False


class LocalAgent(msgspec.Struct, frozen=True, rename="pascal"):
    """The fields of ``/v1/agent/self`` that the command uses."""

    config: _Config
    member: Member = Member()
    debug_config: _DebugConfig | None = None

    @property
    def ignores_jobs(self) -> bool:
        """Whether the agent reports that remote execution is disabled."""
        return self.debug_config is not None and self.debug_config.disable_remote_exec


class Role(enum.Enum):
    """What a run can expect from a node that matches its filters."""

    LIVE = enum.auto()
    """The node's silence fails the run."""
    FAILED = enum.auto()
    SERVER = enum.auto()
    """A server in a run without filters. Servers rarely accept commands."""


class Matching(NamedTuple):
    """The nodes that match the filters of an event."""

    visible: Mapping[str, Role] = {}
    """The live and failed nodes that the token can list."""
    expected: frozenset[str] | None = None
    """The live nodes, or ``None`` if the list might be incomplete."""


class _Instance(msgspec.Struct, frozen=True, rename="pascal"):
    id: str = msgspec.field(name="ID")
    tags: list[str] | None = None


class _Node(msgspec.Struct, frozen=True, rename="pascal"):
    node: str
    services: list[_Instance] | None = None


async def local_agent(client: Client) -> LocalAgent:
    """Return the datacenter, node name and gossip tags of the client's agent."""
    return await _read(client, "/v1/agent/self", LocalAgent)


async def any_server(client: Client) -> str:
    """Return the node name of a healthy server in the client's datacenter."""
    failing = "Failed to find Consul server in remote datacenter"
    try:
        servers = (await client.health.service(_SERVER_SERVICE, passing=True)).value
    except ClientError as error:
        raise ClientError(f"{failing}: {error}") from error
    if not servers:
        raise ClientError(failing)
    return servers[0].node.node


def matches(patterns: Mapping[str, Regex], flag: str, names: Iterable[str]) -> bool:
    """Return whether the filter ``flag`` is unset or matches one of ``names``."""
    return flag not in patterns or any(map(patterns[flag].search, names))


async def nodes_with_service(
    client: Client,
    patterns: Mapping[str, Regex],
    how: Read = PLAIN,
    ignored: Collection[str] = (),
) -> Found[set[str]]:
    """Return the catalog's nodes that match ``-service`` and ``-tag``."""
    found = await Caller(client.transport, client.options).read(
        "/v1/internal/ui/nodes", msgspec.json.Decoder(list[_Node]), (), how
    )
    return found.with_value(
        {
            node.node
            for node in found.value
            for service in node.services or ()
            if service.id not in ignored
            and matches(patterns, "service", [service.id])
            and matches(patterns, "tag", service.tags or ())
        }
    )


async def matching_nodes(
    client: Client, patterns: Mapping[str, Regex], *, foreign: bool = False
) -> Matching:
    """List the agents that match the filters, in another datacenter if ``foreign``.

    Raises ClientError for a temporary error. A denial gives no nodes.
    """
    try:
        nodes = await (_catalog_agents(client) if foreign else _members(client))
        names = {name for name in nodes.visible if matches(patterns, "node", [name])}
        if names and "service" in patterns:
            # Nodes match their local services, which the catalog mirrors promptly.
            # Only the catalog has the servers' own service.
            found = await nodes_with_service(client, patterns, PLAIN, [_SERVER_SERVICE])
            names &= found.value
    except ClientError as error:
        if error.retryable:
            raise
        return Matching()
    roles = {name: nodes.visible[name] for name in names}
    if patterns:
        roles |= {name: Role.LIVE for name in names if roles[name] is Role.SERVER}
    return Matching(roles, nodes.expected and nodes.expected & names)


async def _members(client: Client) -> Matching:
    members = await _read(client, "/v1/agent/members", list[Member])
    alive = [one for one in members if one.status == _ALIVE]
    roles = {one.name: Role.FAILED for one in members if one.status == _FAILED}
    roles |= {one.name: Role.SERVER if one.is_server else Role.LIVE for one in alive}
    if not alive or any(one.has_acls for one in members):
        return Matching(roles)
    return Matching(roles, frozenset(one.name for one in alive))


async def _catalog_agents(client: Client) -> Matching:
    agents = replace(_VISIBLE, filter='CheckID == "serfHealth"')
    checks = (await client.health.state(how=agents)).value
    entries = (await client.health.service(_SERVER_SERVICE, how=_VISIBLE)).value
    servers = {entry.node.node for entry in entries}
    roles: dict[str, Role] = {}
    for check in checks:
        if check.status == "passing":
            roles[check.node] = Role.SERVER if check.node in servers else Role.LIVE
        elif check.output != KEPT_OUTPUT:  # A kept node has no agent.
            roles[check.node] = Role.FAILED
    return Matching(roles)


async def _read[T](client: Client, path: str, kind: type[T]) -> T:
    """Read from the agent's own datacenter, whichever one the client is set to."""
    response = await client.transport.request("GET", path)
    return decode(msgspec.json.Decoder(kind), response)
