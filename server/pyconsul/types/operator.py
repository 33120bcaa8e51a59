"""Records of calls that run the cluster: events, keyrings, Raft peers, autopilot.

Wire names are those of ``rpc-schema.json``; durations are integer nanoseconds.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from pyconsul.types.messages import QueryOptions, WriteOptions
from pyconsul.types.records import Record, ServiceInstance

SERF_STATUSES = ("none", "alive", "leaving", "left", "failed")


class EventFireRequest(QueryOptions, frozen=True, kw_only=True):
    """``Internal.EventFire``: ``payload`` is the encoded event; answers ``True``."""

    name: str = ""
    payload: bytes = b""


class KeyringRequest(QueryOptions, frozen=True, kw_only=True):
    """``Internal.KeyringOperation``; answers ``list[KeyringResponse]``.

    ``operation`` is ``list``, ``install``, ``use`` or ``remove``. ``forwarded``
    marks a request that already came from another datacenter.
    """

    operation: str = ""
    key: str = ""
    forwarded: bool = False
    relay_factor: int = 0
    local_only: bool = False


class KeyringResponse(Record, frozen=True, kw_only=True):
    """What the members of one gossip pool said to a keyring operation.

    ``messages`` by member, ``keys`` and ``primary_keys`` to how many have it.
    """

    wan: bool = msgspec.field(name="WAN", default=False)
    datacenter: str = ""
    segment: str = ""
    messages: dict[str, str] | None = None
    keys: dict[str, int] | None = None
    primary_keys: dict[str, int] | None = None
    num_nodes: int = 0
    error: str = ""


class RaftStats(Record, frozen=True, kw_only=True):
    """``Status.RaftStats``: ``last_contact`` is a duration's text, or ``0``."""

    last_contact: str = ""
    last_term: int = 0
    last_index: int = 0


class RaftRemovePeerRequest(WriteOptions, frozen=True, kw_only=True):
    """``Operator.RaftRemovePeerByAddress`` and ``ByID``; answers ``True``."""

    address: str = ""
    id: str = msgspec.field(name="ID", default="")


class RaftTransferLeaderRequest(WriteOptions, frozen=True, kw_only=True):
    """``Operator.TransferLeader``; without ``id`` to any voter; answers ``True``."""

    id: str = msgspec.field(name="ID", default="")


class ReplicatedCopy(Record, frozen=True, kw_only=True):
    """A copy of what the primary datacenter owns.

    ``index`` is the primary's: everything up to it is here. ``since`` tells how
    long it is up to date, or is not; ``error`` why not. Times are in nanoseconds since
    1970, those of the last answer and the last error 0 while there was none.
    """

    name: str = ""
    index: int = 0
    up_to_date: bool = False
    since: int = 0
    error: str = ""
    last_success: int = 0
    last_error: int = 0


class ReplicationStatus(Record, frozen=True, kw_only=True):
    """``Operator.ReplicationStatus``: no copies in the primary datacenter itself."""

    primary_datacenter: str = ""
    copies: list[ReplicatedCopy] = msgspec.field(default_factory=list[ReplicatedCopy])


class AutopilotConfig(Record, frozen=True, kw_only=True):
    """Autopilot's settings; ``Operator.AutopilotGetConfiguration`` answers it.

    Defaults are zero values; ``DEFAULT_AUTOPILOT`` is what a new cluster has.
    """

    cleanup_dead_servers: bool = False
    last_contact_threshold: int = 0
    max_trailing_logs: int = 0
    min_quorum: int = 0
    server_stabilization_time: int = 0
    redundancy_zone_tag: str = ""
    disable_upgrade_migration: bool = False
    upgrade_version_tag: str = ""
    create_index: int = 0
    modify_index: int = 0


DEFAULT_AUTOPILOT = AutopilotConfig(
    cleanup_dead_servers=True,
    last_contact_threshold=200_000_000,
    max_trailing_logs=250,
    server_stabilization_time=10_000_000_000,
)


class AutopilotSetConfigRequest(WriteOptions, frozen=True, kw_only=True):
    """``Operator.AutopilotSetConfiguration``; answers whether it was written.

    With ``cas``, only if the config's ``modify_index`` is the one stored.
    """

    config: AutopilotConfig = AutopilotConfig()
    cas: bool = msgspec.field(name="CAS", default=False)


class ServerHealth(Record, frozen=True, kw_only=True):
    """One server in autopilot's eyes.

    ``serf_status`` is serf's number (0 none, 1 alive, 2 leaving, 3 left, 4
    failed); ``last_contact`` and ``stable_since`` are nanoseconds, the second
    since 1970 (0: Go's zero time).
    """

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    address: str = ""
    serf_status: int = 0
    version: str = ""
    leader: bool = False
    last_contact: int = 0
    last_term: int = 0
    last_index: int = 0
    healthy: bool = False
    voter: bool = False
    stable_since: int = 0

    @property
    def serf_text(self) -> str:
        """The name of ``serf_status``."""
        known = 0 <= self.serf_status < len(SERF_STATUSES)
        return SERF_STATUSES[self.serf_status] if known else "none"

    @property
    def raft_text(self) -> str:
        """What the server is in Raft."""
        if self.leader:
            return "leader"
        return "voter" if self.voter else "non-voter"


class AutopilotHealth(Record, frozen=True, kw_only=True):
    """``Operator.ServerHealth``: the cluster's health, and how much may fail."""

    healthy: bool = False
    failure_tolerance: int = 0
    servers: list[ServerHealth] = msgspec.field(default_factory=list[ServerHealth])


class ServerState(Record, frozen=True, kw_only=True):
    """One server with what the catalog has of it."""

    health: ServerHealth
    meta: dict[str, str] | None = None
    read_replica: bool = False

    @property
    def node_type(self) -> str:
        """What the server is for."""
        return "read-replica" if self.read_replica else "voter"


class AutopilotState(Record, frozen=True, kw_only=True):
    """``Operator.AutopilotState``: all that is known of the servers."""

    healthy: bool = False
    failure_tolerance: int = 0
    servers: list[ServerState] = msgspec.field(default_factory=list[ServerState])

    @property
    def leader(self) -> str:
        """The id of the server that leads, or ``""``."""
        return next((s.health.id for s in self.servers if s.health.leader), "")

    @property
    def voters(self) -> list[str]:
        """Their ids."""
        return [s.health.id for s in self.servers if s.health.voter]


def autopilot_state(
    health: AutopilotHealth, instances: Iterable[ServiceInstance]
) -> AutopilotState:
    """Join autopilot's view with the instances of the service ``consul``."""
    by_id = {one.node.id: one for one in instances}

    def joined(server: ServerHealth) -> ServerState:
        found = by_id.get(server.id)
        if found is None:
            return ServerState(health=server)
        told = found.service.meta or {}
        replica = "true" in (told.get("read_replica"), told.get("non_voter"))
        return ServerState(health=server, meta=found.node.meta, read_replica=replica)

    return AutopilotState(
        healthy=health.healthy,
        failure_tolerance=health.failure_tolerance,
        servers=list(map(joined, health.servers)),
    )
