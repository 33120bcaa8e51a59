"""The agent that ``pyconsul exec`` calls, and the nodes that should run its job."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from pyconsul_client.caller import PLAIN, Caller, Found, Read, decode
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_support.formats.goregex import Regex
from pyconsul_support.formats.leases import KEPT_OUTPUT

SERVICE_HINT = (
    "-service matches instance IDs. To select a service by name, use -service-name."
)
_ALIVE, _FAILED = 1, 4


class Member(msgspec.Struct, frozen=True, rename="pascal"):
    """A member of the LAN gossip pool."""

    name: str = ""
    status: int = 0
    tags: dict[str, str] | None = None

    @property
    def has_acls(self) -> bool:
        """Whether the member enforces ACLs."""
        return (self.tags or {}).get("acls", "0") != "0"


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


class Matching(NamedTuple):
    """The nodes that match the filters of an event."""

    visible: frozenset[str] = frozenset()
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
        servers = (await client.health.service("consul", passing=True)).value
    except ClientError as error:
        raise ClientError(f"{failing}: {error}") from error
    if not servers:
        raise ClientError(failing)
    return servers[0].node.node


def matches(patterns: Mapping[str, Regex], flag: str, names: Iterable[str]) -> bool:
    """Return whether the filter ``flag`` is unset or matches one of ``names``."""
    return flag not in patterns or any(map(patterns[flag].search, names))


async def nodes_with_service(
    client: Client, patterns: Mapping[str, Regex], how: Read = PLAIN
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
            if matches(patterns, "service", [service.id])
            and matches(patterns, "tag", service.tags or ())
        }
    )


async def matching_nodes(
    client: Client, patterns: Mapping[str, Regex], *, foreign: bool = False
) -> Matching:
    """List the agents that match the filters, in another datacenter if ``foreign``."""
    members: list[Member] = []
    try:
        if foreign:
            agents = Read(filter='CheckID == "serfHealth"')
            checks = (await client.health.state(how=agents)).value
            # A node that is kept only for its leases has no agent.
            names = {one.node for one in checks if one.output != KEPT_OUTPUT}
        else:
            members = await _read(client, "/v1/agent/members", list[Member])
            names = {one.name for one in members if one.status in (_ALIVE, _FAILED)}
        if names and "service" in patterns:
            # Nodes match their local services, which the catalog mirrors promptly.
            names &= (await nodes_with_service(client, patterns)).value
    except ClientError:
        return Matching()
    visible = frozenset(name for name in names if matches(patterns, "node", [name]))
    alive = {member.name for member in members if member.status == _ALIVE}
    if not alive or any(member.has_acls for member in members):
        return Matching(visible)
    return Matching(visible, visible & alive)


async def _read[T](client: Client, path: str, kind: type[T]) -> T:
    """Read from the agent's own datacenter, whichever one the client is set to."""
    response = await client.transport.request("GET", path)
    return decode(msgspec.json.Decoder(kind), response)
