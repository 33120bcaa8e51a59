"""The agent that ``pyconsul exec`` calls, and the nodes that should run its job."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

import msgspec

from pyconsul_client.caller import decode
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_support.formats.goregex import Regex

T = TypeVar("T")
_ALIVE = 1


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


class LocalAgent(msgspec.Struct, frozen=True, rename="pascal"):
    """The fields of ``/v1/agent/self`` that the command uses."""

    config: _Config
    member: Member = Member()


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


async def expected_nodes(
    client: Client, patterns: Mapping[str, Regex]
) -> frozenset[str] | None:
    """Return the live nodes that match the filters, or ``None`` if they are unknown.

    They are unknown with ACLs, because the token might not see all members.
    """

    def matches(kind: str, *names: str) -> bool:
        return kind not in patterns or any(map(patterns[kind].search, names))

    try:
        members = await _read(client, "/v1/agent/members", list[Member])
        names = {member.name for member in members if member.status == _ALIVE}
        if not names or any(member.has_acls for member in members):
            return None
        if "service" in patterns:
            # Nodes match their local services, which the catalog mirrors promptly.
            names &= {
                node.node
                for node in await _read(client, "/v1/internal/ui/nodes", list[_Node])
                for service in node.services or ()
                if matches("service", service.id)
                and matches("tag", *(service.tags or ()))
            }
    except ClientError:
        return None
    return frozenset(name for name in names if matches("node", name))


async def _read(client: Client, path: str, kind: type[T]) -> T:
    """Read from the agent's own datacenter, whichever one the client is set to."""
    response = await client.transport.request("GET", path)
    return decode(msgspec.json.Decoder(kind), response)
