"""RPC records for operating a cluster: events, keyrings, Raft peers and autopilot.

Wire names follow ``rpc-schema.json``, and durations are integer nanoseconds.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Annotated, Any

import msgspec

from pyconsul.types.field_table import Trait
from pyconsul.types.messages import QueryOptions, WriteOptions
from pyconsul.types.records import NodeService, Record, ServiceInstance

SERF_STATUSES = ("none", "alive", "leaving", "left", "failed")


class EventFireRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``Internal.EventFire``, which returns ``True``.

    ``payload`` is the encoded user event.
    """

    name: str = ""
    payload: bytes = b""


class KeyringRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``Internal.KeyringOperation``; it returns ``KeyringResponse``s.

    ``operation`` is ``list``, ``install``, ``use`` or ``remove``. ``forwarded`` marks a
    request that came from another datacenter. With ``skip_areas``, the operation covers
    only the WAN pool and its datacenters, as it does in Consul. ``without`` names
    the datacenters behind areas that are left out if they are unreachable.
    """

    operation: str = ""
    key: str = ""
    forwarded: bool = False
    relay_factor: int = 0
    local_only: bool = False
    skip_areas: bool = False
    without: list[str] = msgspec.field(default_factory=list[str])


class KeyringRelayRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``Internal.Neighbors`` and ``Internal.KeyringRelay``.

    ``route`` lists the datacenters through which the request travels from the one that
    receives it. The last one responds.
    """

    route: list[str] = msgspec.field(default_factory=list[str])
    operation: str = ""
    key: str = ""
    relay_factor: int = 0


class Link(StrEnum):
    """How a datacenter is connected to another one, from the best link down."""

    WAN = "wan"
    """Both have live servers in one WAN pool."""
    CONSUL = "consul"
    """Likewise, but the other one runs only Consul, so it has no network areas."""
    AREA = "area"
    """They share a network area, whose servers might have failed."""
    UNJOINED = "unjoined"
    """A network area exists, but the peer has never joined it or has left it."""
    UNKNOWN = "unknown"
    """The server is too old to say how, and cannot relay requests."""


class Neighbor(Record, frozen=True, kw_only=True):
    """A datacenter to which a server can send requests directly."""

    datacenter: str = ""
    link: str = ""
    """A value of ``Link``."""


class KeyringResponse(Record, frozen=True, kw_only=True):
    """The result of a gossip keyring operation in one gossip pool.

    ``messages`` holds the members' messages by member name. ``keys`` maps each key to
    the number of members that have it installed. ``primary_keys`` maps each key to the
    number of members that use it as their primary key.
    """

    wan: bool = msgspec.field(name="WAN", default=False)
    datacenter: str = ""
    segment: str = ""
    messages: dict[str, str] | None = None
    keys: dict[str, int] | None = None
    primary_keys: dict[str, int] | None = None
    num_nodes: int = 0
    error: str = ""
    skipped: str = ""
    """Why the operation has left out this datacenter."""


class LogRulesStatus(Record, frozen=True, kw_only=True):
    """Reply of ``Status.LogRules``: which versions of the log rules a server uses.

    The log rules define how each Raft log entry changes the state store. The reply
    gives the version that applies at the start of the server's log, the version in use
    now, and the newest version that the server supports.
    """

    initial: int = 0
    """The version of the rules by which this server applies its first Raft log entries.

    It is 0 if the server does not know the version yet.
    """
    current: int = 0
    supported: int = 0
    """The newest supported version of the rules for applying Raft log entries."""
    is_new_log: bool = False
    """Whether Consul or a release after pyconsul 0.2 began the log."""
    consul_rules_since: int = 0
    """The first Raft index that ``state/rules/consul`` applies to, or 0 if unknown."""
    consul_entries_since: int = 0
    """The same for the rules that 0.5 added for the config entry commands of Consul."""
    has_unlogged_recovery: bool = False
    """Whether a recovery with ``peers.json`` adds no log entry on this server."""
    consul_log_end: int = 0
    """If not 0, session checks follow Consul's rules until a later command."""
    consul_bootstrap_since: int = 0
    """The first Raft index at which Consul's ACL bootstrap needs its policy, or 0."""


class FeatureGateQuery(QueryOptions, frozen=True, kw_only=True):
    """Request for ``Operator.FeatureGateGet``; an empty name selects all gates."""

    name: str = ""


class FeatureGate(Record, frozen=True, kw_only=True):
    """The state of one feature gate of Consul 2.1."""

    name: str = ""
    min_version: str = ""
    reason: str = ""
    desired_enabled: bool = False
    effective_enabled: bool = False
    eligible: bool = False


class FeatureGates(Record, frozen=True, kw_only=True):
    """Reply of ``Operator.FeatureGateGet``."""

    features: list[FeatureGate] | None = None
    uninitialized: bool = False


class HealthSummary(Record, frozen=True, kw_only=True):
    """The part of autopilot's report that every server exposes as metrics."""

    healthy: bool = False
    failure_tolerance: int = 0


class RaftStats(Record, frozen=True, kw_only=True):
    """Reply of ``Status.RaftStats``: a server's Raft log position and leader contact.

    The ``last_contact`` field is the time since the server's last contact with the
    leader, as a duration string or ``"0"``. It is ``"never"`` if there was no contact.
    """

    last_contact: str = ""
    last_term: int = 0
    last_index: int = 0
    system_time: Annotated[int, Trait.NEWER] = 0
    """The server's own wall clock, which only pyconsul sends."""
    clock_steady: Annotated[int, Trait.NEWER] = 0
    """How long that clock has run without a step."""
    autopilot: Annotated[HealthSummary | None, Trait.NEWER] = None
    """The servers' health, which only a pyconsul leader sends."""


class RaftRemovePeerRequest(WriteOptions, frozen=True, kw_only=True):
    """Request to remove a Raft peer by address or by ID; the call returns ``True``."""

    address: str = ""
    id: str = msgspec.field(name="ID", default="")


class RaftTransferLeaderRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``Operator.TransferLeader``, which returns ``True``.

    Without an ``id``, any voter can become the leader.
    """

    id: str = msgspec.field(name="ID", default="")


class UsageRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``Operator.Usage``; ``is_global`` selects all datacenters."""

    is_global: bool = msgspec.field(name="Global", default=False)


_NATIVE = "connect-native"
_MESH_KINDS = (
    "api-gateway",
    _NATIVE,
    "connect-proxy",
    "ingress-gateway",
    "mesh-gateway",
    "terminating-gateway",
)
SERVERS = "consul"

Usage = dict[str, Any]
"""The counts under their names in ``/v1/operator/usage``."""


def is_server(service: NodeService) -> bool:
    """Return whether an instance is the registration of a server."""
    return service.service == SERVERS and service.kind not in _MESH_KINDS


def usage_summary(
    *, nodes: int, services: int, kinds: Mapping[str, int], native: int, servers: int
) -> Usage:
    """Combine the counts; ``kinds`` has the number of instances of each kind.

    Billable instances exclude gateways, proxies and servers.
    """
    mesh = {kind: kinds.get(kind, 0) for kind in _MESH_KINDS}
    instances = sum(kinds.values())
    billable = instances - sum(mesh.values()) - servers
    mesh[_NATIVE] += native
    return {
        "Nodes": nodes,
        "Services": services,
        "ServiceInstances": instances,
        "ConnectServiceInstances": mesh,
        "BillableServiceInstances": billable,
    }


class DatacenterIdentity(Record, frozen=True, kw_only=True):
    """Reply of ``Status.Identity``. An ID is empty until it has been assigned."""

    datacenter_id: str = msgspec.field(name="DatacenterID", default="")
    restore_id: str = msgspec.field(name="RestoreID", default="")
    is_from_scratch: bool = False
    """Whether the cluster started empty, and has never restored or replicated data."""
    primary: str = ""
    """``NAME/ID`` of the datacenter from which this secondary last replicated."""
    paused_for: str = ""
    """The ID of the new primary, while this datacenter has paused replication."""


class ServerIdentity(Record, frozen=True, kw_only=True):
    """An item of the reply of ``Operator.ServerIdentities``."""

    datacenter: str = ""
    node: str = ""
    restore_id: str = msgspec.field(name="RestoreID", default="")


REPLICATION_PAUSED = "the primary datacenter is a new cluster"
"""The start of ``ReplicatorStatus.error`` during a pause, also in pyconsul 0.4."""


class ReplicatorStatus(Record, frozen=True, kw_only=True):
    """The status of replicating one type of data from the primary datacenter.

    - ``index`` is the primary's Raft index up to which the data is replicated.
    - ``up_to_date`` says whether the local copy is current. ``since`` is the time at
      which that flag last changed, and ``error`` explains why the copy is not current.
    - ``last_success`` and ``last_error`` are the times of the latest successful and
      failed attempts, or 0 if there was no such attempt.

    All times are Unix nanoseconds.
    """

    name: str = ""
    index: int = 0
    up_to_date: bool = False
    since: int = 0
    error: str = ""
    last_success: int = 0
    last_error: int = 0


class ReplicationStatus(Record, frozen=True, kw_only=True):
    """Reply of ``Operator.ReplicationStatus``.

    ``copies`` has one status per type of replicated data. It is empty in the primary
    datacenter.
    """

    primary_datacenter: str = ""
    copies: list[ReplicatorStatus] = msgspec.field(
        default_factory=list[ReplicatorStatus]
    )


class AutopilotConfig(Record, frozen=True, kw_only=True):
    """The autopilot settings that ``Operator.AutopilotGetConfiguration`` returns.

    The fields of this class default to 0, false or an empty string. The settings with
    which a new cluster starts are in ``DEFAULT_AUTOPILOT`` instead.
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
    """Request for ``Operator.AutopilotSetConfiguration``.

    With ``cas``, the write happens only if ``modify_index`` matches the stored index.
    The call returns whether the settings were written.
    """

    config: AutopilotConfig = AutopilotConfig()
    cas: bool = msgspec.field(name="CAS", default=False)


class ServerHealth(Record, frozen=True, kw_only=True):
    """Autopilot's assessment of one server's health.

    ``serf_status`` is Serf's status code (0 none, 1 alive, 2 leaving, 3 left, 4
    failed). ``last_contact`` is a duration in nanoseconds. ``stable_since`` is a Unix
    time in nanoseconds, with 0 for Go's zero time. ``pyconsul`` is the server's
    pyconsul version, which is empty for Consul and pyconsul 0.1.
    """

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    address: str = ""
    serf_status: int = 0
    version: str = ""
    pyconsul: str = ""
    leader: bool = False
    last_contact: int = 0
    last_term: int = 0
    last_index: int = 0
    healthy: bool = False
    voter: bool = False
    stable_since: int = 0
    read_replica: bool = False
    redundancy_zone: str = ""
    zone_node_type: str = ""
    """``zone-voter``, ``zone-extra-voter`` or ``zone-standby``, if it has a zone."""
    upgrade_version: str = ""
    """The version that an upgrade migration compares, or empty if it has none."""
    is_target_version: bool = False

    @property
    def version_text(self) -> str:
        """The Consul version for display, followed by the pyconsul version if any."""
        if self.pyconsul:
            return f"{self.version} (pyconsul {self.pyconsul})"
        return self.version

    @property
    def serf_text(self) -> str:
        """The server's Serf status as a word, such as ``alive`` or ``failed``."""
        known = 0 <= self.serf_status < len(SERF_STATUSES)
        return SERF_STATUSES[self.serf_status] if known else "none"

    @property
    def raft_text(self) -> str:
        """The server's Raft role: ``leader``, ``voter`` or ``non-voter``."""
        if self.leader:
            return "leader"
        return "voter" if self.voter else "non-voter"


class UpgradeStatus(StrEnum):
    """The stage of an autopilot upgrade migration.

    In a migration, autopilot replaces the voters with servers that run a newer version.
    """

    IDLE = "idle"
    AWAIT_NEW_VOTERS = "await-new-voters"
    PROMOTING = "promoting"
    DEMOTING = "demoting"
    LEADER_TRANSFER = "leader-transfer"
    AWAIT_NEW_SERVERS = "await-new-servers"
    AWAIT_SERVER_REMOVAL = "await-server-removal"
    DISABLED = "disabled"


class UpgradeProgress(Record, frozen=True, kw_only=True):
    """The progress of an upgrade migration.

    ``status`` is an ``UpgradeStatus``, and ``message`` explains it to an operator. Both
    are empty if the leader is Consul or pyconsul 0.1.
    """

    status: str = ""
    target_version: str = ""
    message: str = ""

    @property
    def is_active(self) -> bool:
        """Whether an upgrade migration is in progress."""
        return self.status not in ("", UpgradeStatus.IDLE, UpgradeStatus.DISABLED)


class AutopilotStep(Record, frozen=True, kw_only=True):
    """A change that autopilot plans for one server.

    ``action`` is ``promote``, ``demote`` or ``transfer-leader``.
    """

    action: str = ""
    id: str = msgspec.field(name="ID", default="")
    name: str = ""


class AutopilotSummary(Record, frozen=True, kw_only=True):
    """The cluster-wide fields of autopilot's reports, such as the failure tolerance."""

    healthy: bool = False
    failure_tolerance: int = 0
    upgrade: UpgradeProgress = UpgradeProgress()
    planned_changes: list[AutopilotStep] = msgspec.field(
        default_factory=list[AutopilotStep]
    )
    warnings: list[str] = msgspec.field(default_factory=list[str])


class AutopilotHealth(AutopilotSummary, frozen=True, kw_only=True):
    """Reply of ``Operator.ServerHealth``: cluster health and failure tolerance."""

    servers: list[ServerHealth] = msgspec.field(default_factory=list[ServerHealth])


class ServerState(Record, frozen=True, kw_only=True):
    """A server's autopilot health, combined with its catalog metadata."""

    health: ServerHealth
    meta: dict[str, str] | None = None
    read_replica: bool = False

    @property
    def node_type(self) -> str:
        """The server's autopilot type, such as ``voter`` or ``read-replica``.

        A server in a redundancy zone has the type ``zone-voter``, ``zone-extra-voter``
        or ``zone-standby``, unless it is a read replica.
        """
        if self.read_replica:
            return "read-replica"
        return self.health.zone_node_type or "voter"


class AutopilotState(AutopilotSummary, frozen=True, kw_only=True):
    """Reply of ``Operator.AutopilotState``: the health and metadata of all servers."""

    servers: list[ServerState] = msgspec.field(default_factory=list[ServerState])

    @property
    def leader(self) -> str:
        """The leader's server ID, or an empty string if there is no leader."""
        return next((s.health.id for s in self.servers if s.health.leader), "")

    @property
    def voters(self) -> list[str]:
        """The IDs of the voting servers."""
        return [s.health.id for s in self.servers if s.health.voter]

    @property
    def zones(self) -> dict[str, list[ServerHealth]]:
        """The servers of each redundancy zone, without the read replicas."""
        by_zone: dict[str, list[ServerHealth]] = {}
        for server in self.servers:
            if server.health.redundancy_zone and not server.read_replica:
                zone = server.health.redundancy_zone
                by_zone.setdefault(zone, []).append(server.health)
        return dict(sorted(by_zone.items()))

    @property
    def optimistic_failure_tolerance(self) -> int:
        """How many servers can fail, one at a time, without the cluster losing quorum.

        This assumes that autopilot has time to promote a standby after each failure. It
        is the failure tolerance plus the number of healthy standbys in redundancy
        zones.
        """
        servers = (server for zone in self.zones.values() for server in zone)
        standbys = sum(server.healthy and not server.voter for server in servers)
        return self.failure_tolerance + standbys


def zone_failure_tolerance(servers: Iterable[ServerHealth]) -> int:
    """Return how many of a zone's servers can fail before the zone has no voter."""
    return max(0, sum(server.healthy for server in servers) - 1)


def autopilot_state(
    health: AutopilotHealth, instances: Iterable[ServiceInstance]
) -> AutopilotState:
    """Return the autopilot state, which adds each server's metadata to its health.

    ``instances`` are the catalog's instances of the ``consul`` service. They supply the
    node metadata, and the read replica flag if the leader does not report it.
    """
    by_id = {instance.node.id: instance for instance in instances}

    def joined(server: ServerHealth) -> ServerState:
        known = by_id.get(server.id)
        if known is None:
            return ServerState(health=server, read_replica=server.read_replica)
        service_meta = known.service.meta or {}
        replica = server.read_replica or "true" in (
            service_meta.get("read_replica"),
            service_meta.get("non_voter"),
        )
        return ServerState(health=server, meta=known.node.meta, read_replica=replica)

    return AutopilotState(
        healthy=health.healthy,
        failure_tolerance=health.failure_tolerance,
        upgrade=health.upgrade,
        planned_changes=health.planned_changes,
        warnings=health.warnings,
        servers=list(map(joined, health.servers)),
    )
