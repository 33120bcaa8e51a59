"""Track the older servers, which would store some writes incompletely.

Consul and pyconsul 0.1 drop the record fields that later versions added.
Such a server would hold different data than the others, and would lose the fields for
good if it became the leader and sent a snapshot. ``newer_fields.py`` lists the fields
of each RPC method, and ``state/features.py`` lists what only pyconsul stores.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from pyconsul.serf.consul import (
    FEATURE_LEVEL,
    ServerInfo,
    build_version,
    runs_consul,
    server_info,
    storage_version,
    supports_peering,
)
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.state import consul_commands
from pyconsul.state.features import ZERO_WEIGHTS_SINCE, Feature
from pyconsul.types.consul_versions import LATEST, Version, field_since
from pyconsul.types.errors import BadRequestError


class OlderServers:
    """Tracks the servers that do not store every field that pyconsul writes.

    A failed server counts until it is removed, because it can return at any time.
    """

    BACKUP_REMEDY = (
        "if you will not return to Consul, delete raft/consul-backup* in each server's "
        "data_dir"
    )
    """How to end ``expects_consul``."""

    def __init__(self, wan_members: Callable[[], Iterable[Member]]) -> None:
        self._wan_members = wan_members
        # The LAN pool can have thousands of members, so it is not scanned per write.
        self.local: dict[str, ServerInfo] = {}
        """This datacenter's servers that drop fields of the latest Consul, by name."""
        self.behind: dict[str, ServerInfo] = {}
        """This datacenter's servers that run Consul or an earlier pyconsul, by name."""
        self.zero_weight_agents: set[str] = set()
        """The LAN members whose Consul version keeps a route's weight of 0."""
        self.expects_consul = False
        """Whether a stopped server might return as Consul and replay today's writes."""

    def on_members(self, event: MemberEvent) -> None:
        """Update the tracked members from a LAN membership event."""
        for member in event.members:
            if event.kind != "reap" and _keeps_zero_weights(member):
                self.zero_weight_agents.add(member.name)
            else:
                self.zero_weight_agents.discard(member.name)
            server = None if event.kind == "reap" else _as_server_behind(member)
            if server is None:
                self.behind.pop(member.name, None)
            else:
                self.behind[member.name] = server
            if server is None or storage_version(server) >= LATEST:
                self.local.pop(member.name, None)
            else:
                self.local[member.name] = server

    def _affected(self, replicated: bool, remote: str) -> Iterator[ServerInfo]:
        """Yield the servers of other releases that would store a write."""
        if replicated or not remote:
            yield from self.behind.values()
        if replicated or remote:
            for server in filter(None, map(_as_server_behind, self._wan_members())):
                if replicated or server.datacenter == remote:
                    yield server

    def without(self, feature: Feature, remote: str = "") -> ServerInfo | None:
        """Return a server that would store a feature's data but lacks the feature."""
        servers = self._affected(feature.replicated, remote)
        return next(filter(feature.is_missing_on, servers), None)

    def consul_server(self) -> ServerInfo | None:
        """Return a Consul server of any datacenter, or ``None``."""
        return next((one for one in self._affected(True, "") if one.is_consul), None)

    @property
    def has_consul(self) -> bool:
        """Whether a server of this datacenter runs Consul, or might return as one."""
        return self.expects_consul or (
            bool(self.behind) and any(one.is_consul for one in self.behind.values())
        )

    def marked(self, command: bytes) -> bytes:
        """Make a Raft command follow Consul's rules if a local server runs Consul."""
        return consul_commands.marked(command) if self.has_consul else command

    def check_feature(self, feature: Feature, remote: str = "") -> None:
        """Raise ``BadRequestError`` if a server lacks a feature."""
        if (server := self.without(feature, remote)) is not None:
            program = (
                "an earlier pyconsul" if "nf" in server.feature_flags else "Consul"
            )
            raise BadRequestError(
                f'{feature.name} cannot be used, because server "{server.name}" runs '
                f"{program} and would drop it; upgrade or remove that server first"
            )

    def check_peering(self, *, replicated: bool = False) -> None:
        """Raise ``BadRequestError`` if a server cannot apply the data of peerings."""
        servers = self._affected(replicated, "")
        names = [server.name for server in servers if not supports_peering(server)]
        if names:
            raise BadRequestError(
                f'Cluster peering cannot be used, because server "{min(names)}" would '
                "drop it; upgrade or remove that server first"
            )

    def find(
        self, since: Version = LATEST, *, replicated: bool = False, remote: str = ""
    ) -> ServerInfo | None:
        """Return a server that is older than the version ``since``, or ``None``.

        By default, only this datacenter is searched. ``remote`` names another
        datacenter to search instead. With ``replicated``, all datacenters are searched.
        """
        if self.local or replicated or remote:
            for server in self._affected(replicated, remote):
                if storage_version(server) < min(since, LATEST):
                    return server
        return None

    def check(
        self, field: str, *, label: str = "", replicated: bool = False, remote: str = ""
    ) -> None:
        """Raise ``BadRequestError`` if a server is too old to store ``field``.

        ``label`` replaces the field's name in the error. Pass ``replicated`` for a
        record that secondary datacenters replicate, such as a config entry.
        """
        server = self.find(field_since(field), replicated=replicated, remote=remote)
        if server is not None:
            version = ".".join(map(str, server.build))
            raise BadRequestError(
                f'{label or field} cannot be used, because server "{server.name}" '
                f"(version {version}) would drop it; upgrade or remove that server "
                "first"
            )


def _keeps_zero_weights(member: Member) -> bool:
    if member.status is Status.LEFT or not runs_consul(member.tags):
        return False
    return (build_version(member.tags.get("build", "")) or ()) >= ZERO_WEIGHTS_SINCE


def _as_server_behind(member: Member) -> ServerInfo | None:
    server = server_info(member)
    if server is None or server.status is Status.LEFT:
        return None
    return server if server.feature_flags.get("nf", 0) < FEATURE_LEVEL else None
