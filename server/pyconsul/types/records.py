"""The records in the state store and in replies, with Consul's wire names.

Records are immutable and are updated with ``msgspec.structs.replace``, so a shallow
copy of a table is a consistent snapshot. Durations are integer nanoseconds, as in Go.
``field_table.py`` reads the type annotations of the node, service and check records.

JSON omits the fields that Go's ``omitempty`` omits. Where an HTTP response differs from
the record, as ``ServiceNode`` does, the ``http`` package converts it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

import msgspec

from pyconsul.types.field_table import Details, Trait, fields_of
from pyconsul.types.proxy_config import Connect, ProxyConfig
from pyconsul.types.wire_fields import decode_block

EMPTY: Mapping[str, str] = {}
_NO_PROXY = ProxyConfig()
SESSION_CHECK = "session"
"""The type of a check that passes while its node has a session with a given name."""
FAILED_STATUSES = ("critical", "maintenance")
"""The check statuses of an unusable instance. Peers send ``maintenance``."""

Duration = Annotated[int, Trait.DURATION]
CheckId = Annotated[str, Details(go_type="types.CheckID")]
_NewerText = Annotated[str, Trait.NEWER]
_NewerFlag = Annotated[bool, Trait.NEWER]
_PeerName = Annotated[str, Trait.NEWER, Trait.INTERNAL]
"""The peer that a catalog record was imported from, which is empty for local ones."""
_RaftIndex = Annotated[int, Trait.UNSIGNED, Trait.NO_FILTER]


class Record(msgspec.Struct, frozen=True, kw_only=True, gc=False, rename="pascal"):
    """The base class of all records; wire names default to PascalCase."""


class ServiceAddress(Record, frozen=True, kw_only=True):
    """A service's address and port under a tag such as ``lan`` or ``wan``."""

    address: str = ""
    port: int = 0


class Weights(Record, frozen=True, kw_only=True):
    """A service's DNS SRV weights for the passing and warning states."""

    passing: int = 1
    warning: int = 1


class Locality(Record, frozen=True, kw_only=True):
    """The region and zone in which a node or service instance runs."""

    region: str = ""
    zone: str = ""

    def __bool__(self) -> bool:
        return bool(self.region or self.zone)


class ServicePort(Record, frozen=True, kw_only=True):
    """One named port of a service that listens on several ports."""

    name: str = ""
    port: int = 0
    default: bool = False


class Node(Record, frozen=True, kw_only=True):
    """A machine in the catalog."""

    id: str = msgspec.field(name="ID", default="")
    node: str = ""
    address: str = ""
    datacenter: str = ""
    tagged_addresses: dict[str, str] | None = None
    meta: dict[str, str] | None = None
    locality: Annotated[Locality | None, Trait.NEWER] = None
    peer_name: _PeerName = ""
    create_index: _RaftIndex = 0
    modify_index: _RaftIndex = 0


class ServiceFields(Record, frozen=True, kw_only=True):
    """The fields that a service definition and its catalog record have in common.

    ``proxy`` is a dict with wire names as keys, or ``None`` if it is unset.
    """

    kind: Annotated[str, Details(go_type="structs.ServiceKind")] = ""
    id: str = msgspec.field(name="ID", default="")
    tags: list[str] | None = None
    address: str = ""
    tagged_addresses: Annotated[dict[str, ServiceAddress] | None, Trait.SNAKE_CASE] = (
        None
    )
    meta: dict[str, str] | None = None
    port: int = 0
    socket_path: str = ""
    weights: Weights | None = None
    enable_tag_override: Annotated[bool, Trait.SNAKE_CASE] = False
    proxy: Annotated[dict[str, Any] | None, Details(block=ProxyConfig)] = None
    ports: Annotated[list[ServicePort] | None, Trait.NEWER] = None
    locality: Annotated[Locality | None, Trait.NEWER] = None

    @property
    def default_port(self) -> int:
        """The service's ``port`` if it is set, or else the default among ``ports``."""
        if self.port or not self.ports:
            return self.port
        return next((port.port for port in self.ports if port.default), 0)

    @property
    def proxy_config(self) -> ProxyConfig:
        """The decoded ``Proxy`` block. It is not cached, to keep instances small."""
        return decode_block(self.proxy, ProxyConfig) if self.proxy else _NO_PROXY

    @property
    def proxy_destination(self) -> str:
        """A proxy's ``DestinationServiceName``, read without decoding the block."""
        return (self.proxy or EMPTY).get("DestinationServiceName") or ""


class NodeService(ServiceFields, frozen=True, kw_only=True):
    """A service instance registered on a node.

    ``connect`` holds the ``Connect`` block as a dict keyed by Consul's field names. If
    the service has several named ``ports``, ``port`` holds the default one, for clients
    that support only a single port.
    """

    service: str = ""
    connect: Annotated[dict[str, Any] | None, Details(block=Connect)] = None
    locally_registered_as_sidecar: Annotated[bool, Trait.INTERNAL] = False
    peer_name: _PeerName = ""
    create_index: _RaftIndex = 0
    modify_index: _RaftIndex = 0

    def __post_init__(self) -> None:
        if self.ports:  # Consul's commands, snapshots and RPC replies have port 0.
            msgspec.structs.force_setattr(self, "port", self.default_port)

    def is_proxy_for(self, service: str) -> bool:
        """Return whether this is a sidecar proxy of the service with this exact name.

        ACLs protect a proxy's destination name, but its ``DestinationServiceID`` can
        name any instance.
        """
        return self.kind == "connect-proxy" and self.proxy_destination == service


SERVICE_NODE_NAMES: Mapping[str, str] = {
    field.name: f"Service{field.name}"
    for field in fields_of(NodeService, Trait.NO_BODY)
} | {
    "Service": "ServiceName",
    "CreateIndex": "CreateIndex",
    "ModifyIndex": "ModifyIndex",
}
"""The name of each service field in Consul's flat ``ServiceNode`` struct."""


class HealthCheckDefinition(Record, frozen=True, kw_only=True, omit_defaults=True):
    """The definition of a check in the catalog; durations are in nanoseconds."""

    http: str = msgspec.field(name="HTTP", default="")
    tls_server_name: str = msgspec.field(name="TLSServerName", default="")
    tls_skip_verify: bool = msgspec.field(name="TLSSkipVerify", default=False)
    header: dict[str, list[str]] | None = None
    method: str = ""
    body: str = ""
    disable_redirects: bool = False
    tcp: str = msgspec.field(name="TCP", default="")
    h2ping: str = msgspec.field(name="H2PING", default="")
    interval: Annotated[Duration, Details(body_aliases=("IntervalDuration",))] = 0
    output_max_size: Annotated[int, Trait.UNSIGNED] = 0
    timeout: Annotated[Duration, Details(body_aliases=("TimeoutDuration",))] = 0
    deregister_critical_service_after: Annotated[
        Duration, Details(body_aliases=("DeregisterCriticalServiceAfterDuration",))
    ] = 0
    script_args: list[str] | None = None
    docker_container_id: str = msgspec.field(name="DockerContainerID", default="")
    shell: str = ""
    grpc: str = msgspec.field(name="GRPC", default="")
    grpc_use_tls: bool = msgspec.field(name="GRPCUseTLS", default=False)
    alias_node: str = ""
    alias_service: str = ""
    ttl: Duration = msgspec.field(name="TTL", default=0)
    udp: _NewerText = msgspec.field(name="UDP", default="")
    os_service: _NewerText = msgspec.field(name="OSService", default="")
    tcp_use_tls: _NewerFlag = msgspec.field(name="TCPUseTLS", default=False)
    h2ping_use_tls: _NewerFlag = msgspec.field(name="H2PingUseTLS", default=False)
    session_name: _NewerText = ""


def is_maintenance(check_id: str) -> bool:
    """Return whether a check is the one that maintenance mode adds."""
    return check_id.startswith(("_node_maintenance", "_service_maintenance:"))


class HealthCheck(Record, frozen=True, kw_only=True):
    """A health check of a node or of a service instance."""

    node: str = ""
    check_id: CheckId = msgspec.field(name="CheckID", default="")
    name: str = ""
    status: str = ""
    notes: str = ""
    output: str = ""
    service_id: str = msgspec.field(name="ServiceID", default="")
    service_name: str = ""
    service_tags: list[str] | None = None
    type: str = ""
    interval: str = ""
    timeout: str = ""
    exposed_port: int = 0
    definition: Annotated[HealthCheckDefinition, Trait.NO_FILTER] = (
        HealthCheckDefinition()
    )
    peer_name: _PeerName = ""
    create_index: _RaftIndex = 0
    modify_index: _RaftIndex = 0

    def follows(self, session: Session) -> bool:
        """Return whether this health check tracks ``session``.

        It does if the check's type is ``session`` and its ``SessionName`` equals the
        session's name. The caller must pass a session of the check's node.
        """
        return (
            self.type == SESSION_CHECK
            and self.definition.session_name == session.name != ""
        )


CLOCK_TOLERANCE = 3_000_000_000
"""A larger step of a clock, in nanoseconds, is a jump. Raft commands depend on it."""


class ClockReading(Record, frozen=True, kw_only=True):
    """The state of the leader's clock (``lib/cluster_clock.py``) at a KV write."""

    id: int = msgspec.field(name="ID", default=0)
    shift: int = 0
    """The sum of this clock's jumps, in nanoseconds."""
    is_settled: bool = False


class Stamp(Record, frozen=True, kw_only=True):
    """The Raft index of a KV write, its time in Unix nanoseconds, and its token."""

    index: int = 0
    time: int = 0
    accessor_id: str = msgspec.field(name="AccessorID", default="")
    clock: Annotated[ClockReading | None, Trait.NEWER] = None
    """Only commands have it. It selects the second rule of the KV history."""


class DirEntry(Record, frozen=True, kw_only=True):
    """An entry in the KV store."""

    lock_index: int = 0
    key: str = ""
    flags: int = 0
    value: bytes = b""
    session: str = ""
    create_index: int = 0
    modify_index: int = 0
    ttl: Annotated[int, Trait.NEWER] = msgspec.field(name="TTL", default=0)
    """The key's lifetime in nanoseconds, or 0."""
    expires_at: Annotated[int, Trait.NEWER] = 0
    """The end of the TTL in Unix nanoseconds, on the clock of the write's leader."""
    stamp: Annotated[Stamp | None, Trait.NEWER] = None
    """The write of this value, if its prefix has a history."""


class ServiceCheckRef(Record, frozen=True, kw_only=True):
    """A reference to a service health check that a session depends on."""

    id: str = msgspec.field(name="ID", default="")
    namespace: str = ""


class Session(Record, frozen=True, kw_only=True):
    """A session, which can hold KV locks.

    ``lock_delay`` is in nanoseconds, and ``ttl`` is the duration string as submitted.
    """

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    node: str = ""
    lock_delay: int = 0
    behavior: str = ""
    ttl: str = msgspec.field(name="TTL", default="")
    node_checks: list[str] | None = None
    service_checks: list[ServiceCheckRef] | None = None
    create_index: int = 0
    modify_index: int = 0


class ServiceInstance(Record, frozen=True, kw_only=True):
    """A service instance with its node, as ``Catalog.ServiceNodes`` lists it."""

    node: Node
    service: NodeService


class CheckServiceNode(Record, frozen=True, kw_only=True):
    """A service instance with its node and the health checks of both."""

    node: Node = Node()
    service: NodeService = NodeService()
    checks: list[HealthCheck] = msgspec.field(default_factory=list[HealthCheck])


class NodeServices(Record, frozen=True, kw_only=True):
    """A node and all service instances registered on it."""

    node: Node
    services: list[NodeService]


class TxnResult(Record, frozen=True, kw_only=True):
    """The result of one transaction operation; exactly one field is set."""

    kv: DirEntry | None = msgspec.field(name="KV", default=None)
    node: Node | None = None
    service: NodeService | None = None
    check: HealthCheck | None = None


class TxnError(Record, frozen=True, kw_only=True):
    """The error of one failed transaction operation, with the operation's position."""

    op_index: int = 0
    what: str = ""


class UserEvent(Record, frozen=True, kw_only=True):
    """A user event; ``l_time`` is the Lamport time."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    payload: bytes = b""
    node_filter: str = ""
    service_filter: str = ""
    tag_filter: str = ""
    version: int = 1
    l_time: int = msgspec.field(name="LTime", default=0)
