"""Gossip pools for servers that tests run without gossip."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pyconsul.endpoints.leader.gossip_pools import Pool, ServerPools
from pyconsul.serf.consul import ServerTags, lan_tags
from pyconsul.serf.keys import KeyResponse
from pyconsul.serf.member import Member, Status
from pyconsul.types.areas import AreaJoin, DeclaredArea
from pyconsul.types.coordinates import Coord, origin
from pyconsul.types.errors import ConsulError


def lone_pools(options):
    """Return pools whose only member is the server with these options."""
    name, host, datacenter = options.node_name, options.address, options.datacenter
    tags = lan_tags(
        ServerTags(
            datacenter=datacenter,
            node_id=options.node_id,
            version=options.version or "0.0.0",
            port=options.server_port,
        )
    )
    lan = SingleMemberPool(name, host, tags)
    wan = SingleMemberPool(f"{name}.{datacenter}", host, tags)
    return ServerPools(lan, wan, OneSegment(lan), NoAreas(), None)


def replace_pools(cluster, lan, wan, remote, segments=None):
    """Give an existing server's ``ClusterTasks`` other pools."""
    cluster.lan = cluster.autopilot.pool = lan
    cluster.wan = wan
    cluster.segments = cluster.members.pool = segments or OneSegment(lan)
    cluster.autopilot.remote = remote


class SingleMemberPool:
    """A ``Pool`` that contains only this server, for use without gossip."""

    def __init__(self, name: str, host: str, tags: Mapping[str, str]) -> None:
        self._name = name
        self._members = (
            Member(name=name, host=host, port=0, tags=tags, status=Status.ALIVE),
        )

    def servers(self) -> Sequence[Member]:
        return [one for one in self.members() if one.tags.get("role") == "consul"]

    def members(self) -> Sequence[Member]:
        """Return this server as the only member."""
        return self._members

    async def current_tags(self, member, timeout_s):
        """Return the tags of this server."""
        return member.tags

    def probe_former_members(self, hosts, on_silent):
        """Do nothing, because the pool has never had other members."""

    def coordinate_of(self, name: str) -> Coord | None:
        """Return the initial coordinate for this server, and ``None`` for others."""
        return origin() if name == self._name else None

    def round_trips_to(self, name: str) -> Sequence[float]:
        """Return no RTT measurements, because the pool has no other members."""
        return ()

    def user_event(self, name: str, payload: bytes) -> None:
        """Do nothing, because there are no other members to notify."""

    def force_leave(self, name: str, prune: bool = False) -> None:
        """Do nothing, because there are no other members to remove."""

    async def key_operation(
        self, operation: str, key: str, relay_factor: int = 0
    ) -> KeyResponse:
        """Return Consul's failure response for a pool without gossip encryption."""
        texts = {"list": "Keyring is empty", "remove": "No keyring to modify"}
        texts |= dict.fromkeys(("install", "use"), texts["remove"])
        text = texts.get(operation)
        if text is None:
            raise ConsulError(f"unknown keyring operation {operation}")
        return KeyResponse(
            num_nodes=1,
            num_responses=1,
            num_errors=1,
            messages={self._name: f"{text} (encryption not enabled)"},
            error="1/1 nodes reported failure",
        )


class OneSegment:
    """The LAN gossip pools of a datacenter that has only the default segment."""

    def __init__(self, lan: Pool) -> None:
        self.pools = {"": lan}
        self.members, self.servers = lan.members, lan.servers


class NoAreas:
    """An empty set of network area pools, for a server that runs without gossip."""

    pools: Mapping[str, Pool] = {}
    declared: Mapping[str, DeclaredArea] = {}
    requires_tls = False

    async def pool(self, area_id: str) -> Pool:
        """Raise ``ConsulError``, because network areas require gossip."""
        raise ConsulError("Network areas need gossip")

    async def join(self, area_id: str, addresses: Sequence[str]) -> list[AreaJoin]:
        """Raise ``ConsulError``, because network areas require gossip."""
        raise ConsulError("Network areas need gossip")
