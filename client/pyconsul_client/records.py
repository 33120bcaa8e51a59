"""Immutable records for the responses of the HTTP API.

Attribute names are the API's field names in snake case. Unknown fields are ignored and
missing fields get defaults, so responses from newer agents also decode. All indexes are
Raft indexes. The fields were observed in the Consul 1.10.11 HTTP API.
"""

from __future__ import annotations

from typing import Any

import msgspec

from .override_names import draining_rules

# The flags and the name that mark the keys of locks; see ``lock_keys.py``.
LOCK_FLAGS = 0x2DDCCBC058A50C18
SEMAPHORE_FLAGS = 0xE0F69A2BAA414DE0
LOCK_KEY = ".lock"


class Record(msgspec.Struct, frozen=True, kw_only=True, gc=False, rename="pascal"):
    """The base class of API records; JSON field names are PascalCase by default."""


class KVPair(Record, frozen=True, kw_only=True):
    """An entry in the KV store; ``value`` is ``None`` if the value is empty."""

    key: str = ""
    create_index: int = 0
    modify_index: int = 0
    lock_index: int = 0
    flags: int = 0
    value: bytes | None = None
    session: str = ""
    ttl: str = msgspec.field(name="TTL", default="")
    expires_at: str = ""

    @property
    def raw(self) -> bytes:
        """The value as bytes, with ``b""`` for an empty value."""
        return self.value or b""

    @property
    def text(self) -> str:
        """The value as UTF-8 text; undecodable bytes become U+FFFD."""
        return (self.value or b"").decode(errors="replace")


class ServiceAddress(Record, frozen=True, kw_only=True):
    """A tagged address of a service, such as its ``lan`` or ``wan`` address."""

    address: str = ""
    port: int = 0


class Weights(Record, frozen=True, kw_only=True):
    """A service's DNS SRV weights while its health is passing or warning."""

    passing: int = 1
    warning: int = 1


class Locality(Record, frozen=True, kw_only=True):
    """The region and zone in which a node or service instance runs."""

    region: str = ""
    zone: str = ""


class ServicePort(Record, frozen=True, kw_only=True):
    """One named port of a service that listens on several ports."""

    name: str = ""
    port: int = 0
    default: bool = False


class CatalogNode(Record, frozen=True, kw_only=True):
    """A node in the catalog."""

    id: str = msgspec.field(name="ID", default="")
    node: str = ""
    address: str = ""
    datacenter: str = ""
    tagged_addresses: dict[str, str] | None = None
    meta: dict[str, str] | None = None
    locality: Locality | None = None
    peer_name: str = ""
    create_index: int = 0
    modify_index: int = 0


class AgentService(Record, frozen=True, kw_only=True):
    """A service instance as registered on its node."""

    kind: str = ""
    id: str = msgspec.field(name="ID", default="")
    service: str = ""
    tags: list[str] | None = None
    meta: dict[str, str] | None = None
    port: int = 0
    address: str = ""
    socket_path: str = ""
    tagged_addresses: dict[str, ServiceAddress] | None = None
    weights: Weights | None = None
    enable_tag_override: bool = False
    datacenter: str = ""
    proxy: dict[str, Any] | None = None
    connect: dict[str, Any] | None = None
    ports: list[ServicePort] | None = None
    locality: Locality | None = None
    peer_name: str = ""
    create_index: int = 0
    modify_index: int = 0


class CatalogService(Record, frozen=True, kw_only=True):
    """A service instance and its node's fields, from ``/v1/catalog/service``."""

    id: str = msgspec.field(name="ID", default="")
    node: str = ""
    address: str = ""
    datacenter: str = ""
    tagged_addresses: dict[str, str] | None = None
    node_meta: dict[str, str] | None = None
    service_kind: str = ""
    service_id: str = msgspec.field(name="ServiceID", default="")
    service_name: str = ""
    service_tags: list[str] | None = None
    service_address: str = ""
    service_tagged_addresses: dict[str, ServiceAddress] | None = None
    service_weights: Weights | None = None
    service_meta: dict[str, str] | None = None
    service_port: int = 0
    service_enable_tag_override: bool = False
    service_ports: list[ServicePort] | None = None
    service_locality: Locality | None = None
    peer_name: str = ""
    create_index: int = 0
    modify_index: int = 0


class HealthCheck(Record, frozen=True, kw_only=True):
    """A health check of a node or of a service instance on that node.

    ``status`` is ``passing``, ``warning`` or ``critical``. An imported check can also
    have the status ``maintenance``.
    """

    node: str = ""
    check_id: str = msgspec.field(name="CheckID", default="")
    name: str = ""
    status: str = ""
    notes: str = ""
    output: str = ""
    service_id: str = msgspec.field(name="ServiceID", default="")
    service_name: str = ""
    service_tags: list[str] | None = None
    type: str = ""
    exposed_port: int = 0
    definition: dict[str, Any] | None = None
    create_index: int = 0
    modify_index: int = 0

    @property
    def overrides(self) -> list[str]:
        """The names of the overrides that added this check for a drain."""
        return draining_rules(self.check_id, self.output)


class ServiceEntry(Record, frozen=True, kw_only=True):
    """A service instance with its node and the node's and instance's health checks."""

    node: CatalogNode
    service: AgentService
    checks: list[HealthCheck] | None = None

    @property
    def status(self) -> str:
        """The worst status of the checks, or ``maintenance`` in maintenance mode."""
        worst = "passing"
        for check in self.checks or ():
            if (
                check.status == "maintenance"
                or check.check_id == "_node_maintenance"
                or check.check_id.startswith("_service_maintenance:")
            ):
                return "maintenance"
            if check.status == "critical" or worst == "critical":
                worst = "critical"
            elif check.status == "warning":
                worst = "warning"
        return worst


class NodeServices(Record, frozen=True, kw_only=True):
    """A node and its service instances by service ID, from ``/v1/catalog/node``."""

    node: CatalogNode
    services: dict[str, AgentService] | None = None


class Override(Record, frozen=True, kw_only=True):
    """A rule that drains instances, or changes their tags or weights."""

    name: str = ""
    service: str = ""
    node: str = ""
    service_id: str = msgspec.field(name="ServiceID", default="")
    tag: str = ""
    drain: bool = False
    add_tags: list[str] = []
    remove_tags: list[str] = []
    weight: int = 0
    reason: str = ""
    matches: int = 0
    modify_time: str = ""
    create_index: int = 0
    modify_index: int = 0
    node_id: str = msgspec.field(name="NodeID", default="")


class InstanceView(Record, frozen=True, kw_only=True):
    """What overrides can change in an instance."""

    drained: bool = False
    tags: list[str] = []
    weight: int = 0


class InstanceChange(Record, frozen=True, kw_only=True):
    """An override's effect on one instance."""

    node: str
    service_id: str = msgspec.field(name="ServiceID")
    service_name: str
    before: InstanceView
    after: InstanceView


class UnavailableService(Record, frozen=True, kw_only=True):
    """A service, or one of its tags, without a healthy instance."""

    service: str = ""
    tag: str = ""


class KeptTag(Record, frozen=True, kw_only=True):
    """A tag that a rule no longer adds, with the first instance that registered it."""

    service: str = ""
    tag: str = ""
    instances: int = 0
    node: str = ""
    service_id: str = msgspec.field(name="ServiceID", default="")


class OverrideResult(Record, frozen=True, kw_only=True):
    """The result of writing an override, which is false if ``cas`` did not match."""

    applied: bool = False
    override: Override | None = None
    changed: int = 0
    changes: list[InstanceChange] = []
    unavailable: list[UnavailableService] = []
    only_warning: list[UnavailableService] = []
    kept_tags: list[KeptTag] = []

    def __bool__(self) -> bool:
        return self.applied


class Session(Record, frozen=True, kw_only=True):
    """A session; ``lock_delay`` is in nanoseconds and ``ttl`` is a duration string."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    node: str = ""
    lock_delay: int = 0
    behavior: str = ""
    ttl: str = msgspec.field(name="TTL", default="")
    node_checks: list[str] | None = None
    create_index: int = 0
    modify_index: int = 0


class StreamStatus(Record, frozen=True, kw_only=True):
    """The state of a peering's stream; times are in RFC 3339 format.

    Only pyconsul reports ``last_error``, ``stale_since`` and ``rejected``.
    """

    imported_services: list[str] | None = None
    exported_services: list[str] | None = None
    last_heartbeat: str | None = None
    last_receive: str | None = None
    last_send: str | None = None
    last_error: str = ""
    stale_since: str | None = None
    rejected: list[str] | None = None


class Peering(Record, frozen=True, kw_only=True):
    """A peering with another cluster; ``state`` is, for example, ``ACTIVE``."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    state: str = ""
    meta: dict[str, str] | None = None
    deleted_at: str | None = None
    peer_id: str = msgspec.field(name="PeerID", default="")
    peer_ca_pems: list[str] | None = msgspec.field(name="PeerCAPems", default=None)
    peer_server_name: str = ""
    peer_server_addresses: list[str] | None = None
    stream_status: StreamStatus = StreamStatus()
    create_index: int = 0
    modify_index: int = 0


class UserEvent(Record, frozen=True, kw_only=True):
    """A user event; ``l_time`` is the Lamport time."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    payload: bytes | None = None
    node_filter: str = ""
    service_filter: str = ""
    tag_filter: str = ""
    version: int = 1
    l_time: int = msgspec.field(name="LTime", default=0)


class TxnResult(Record, frozen=True, kw_only=True):
    """The result of one transaction operation; exactly one field is set."""

    kv: KVPair | None = msgspec.field(name="KV", default=None)
    node: CatalogNode | None = None
    service: AgentService | None = None
    check: HealthCheck | None = None


class TxnError(Record, frozen=True, kw_only=True):
    """The error of one transaction operation, identified by ``op_index``."""

    op_index: int = 0
    what: str = ""


class TxnResponse(Record, frozen=True, kw_only=True):
    """A transaction's results, or its errors if it was rolled back."""

    results: list[TxnResult] | None = None
    errors: list[TxnError] | None = None


class Change(Record, frozen=True, kw_only=True):
    """An entry of the change history; times are in RFC 3339 format.

    ``kind`` is ``check``, ``service``, ``node``, ``key``, ``lock`` or ``leader``. The
    entry combines ``count`` changes from ``first_time`` to ``time``. With ``prefix``,
    they are the writes of many keys that start with ``name``.
    """

    time: str = ""
    kind: str = ""
    state: str = ""
    name: str = ""
    node: str = ""
    service: str = ""
    check_id: str = msgspec.field(name="CheckID", default="")
    previous: str = ""
    version: str = ""
    count: int = 1
    first_time: str = ""
    flapping: bool = False
    prefix: bool = False


class HistoryGap(Record, frozen=True, kw_only=True):
    """A period without history, for all changes or only for those of ``category``."""

    start: str | None = None
    end: str | None = None
    reason: str = ""
    category: str = ""


class ChangeHistory(Record, frozen=True, kw_only=True):
    """The changes of a period, newest first, and the gaps in its history."""

    changes: list[Change] = msgspec.field(default_factory=list[Change])
    gaps: list[HistoryGap] = msgspec.field(default_factory=list[HistoryGap])
