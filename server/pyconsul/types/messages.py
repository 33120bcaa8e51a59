"""The request and reply types of the core RPC methods, such as KV and catalog calls.

Requests use the wire names of ``rpc-schema.json``. Query options and write options are
flattened into each request, like embedded Go structs. The ``Reply`` to a read carries
the metadata that blocking queries need, such as the index that becomes
``X-Consul-Index``.
"""

from __future__ import annotations

from asyncio import Future
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar, Protocol

import msgspec

from pyconsul.types.catalog_keys import LOCAL, NodeKey, Scope, ServiceKey
from pyconsul.types.field_table import Trait
from pyconsul.types.kv.outline import OutlineQuery
from pyconsul.types.records import (
    DirEntry,
    HealthCheck,
    Locality,
    Node,
    NodeService,
    Record,
    Session,
    TxnError,
    TxnResult,
)
from pyconsul_support.redaction import SecretStr, hide_secrets

PeerName = Annotated[str, Trait.NEWER]
"""The cluster peer whose data a request is about."""
_NewerFlag = Annotated[bool, Trait.NEWER]

ANY_SESSION = "*"
ANY_PERMISSIONS = "*"

EXCLUDE_CRITICAL, ONLY_PASSING = 1, 2
"""The values of ``HealthFilterType``; 0 selects all instances."""


@hide_secrets
class QueryOptions(Record, frozen=True, kw_only=True):
    """The options common to all reads; ``max_query_time`` is in nanoseconds."""

    datacenter: str = ""
    token: SecretStr = ""
    min_query_index: int = 0
    max_query_time: int = 0
    allow_stale: bool = False
    require_consistent: bool = False
    max_stale_duration: int = 0
    filter: str = ""
    known_permissions: str = ""
    """The previous ``Reply.permissions``, or ``ANY_PERMISSIONS`` to ask for the first.

    The query does not block if the token's permissions have changed since that reply.
    """


class QuerySource(Record, frozen=True, kw_only=True):
    """The origin of a query, used to sort results by round-trip time.

    ``node`` is the node to measure from, and an empty name disables sorting.
    ``segment`` is the requesting agent's network segment, and ``ip`` is the client's
    address.
    """

    datacenter: str = ""
    segment: str = ""
    node: str = ""
    ip: str = ""


NO_SOURCE = QuerySource()


@hide_secrets
class WriteOptions(Record, frozen=True, kw_only=True):
    """The options common to all writes."""

    datacenter: str = ""
    token: SecretStr = ""


class KeyRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``KVS.Get``, and for ``KVS.List`` with ``key`` as the prefix."""

    key: str = ""
    limit: Annotated[int, Trait.NEWER] = 0
    """The size of a page of a listing, whose keys are greater than ``after``."""
    after: Annotated[str, Trait.NEWER] = ""
    only_locked_by: Annotated[str, Trait.NEWER] = ""
    """The session, or ``ANY_SESSION``, whose locked keys a listing must include."""


class KeyListRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``KVS.ListKeys``, which lists the key names under a prefix.

    The ``seperator`` field is misspelled on purpose, to match Consul's RPC field name.
    """

    prefix: str = ""
    seperator: str = ""
    limit: Annotated[int, Trait.NEWER] = 0
    after: Annotated[str, Trait.NEWER] = ""
    only_outline: Annotated[OutlineQuery | None, Trait.NEWER] = None
    """If it is set, the server can return a ``KeyOutline`` instead of the names."""


class CatalogQuery(QueryOptions, frozen=True, kw_only=True):
    """The options of a read that can select the catalog of another scope."""

    peer_name: PeerName = ""

    @property
    def scope(self) -> Scope:
        """The scope that the request selects."""
        return Scope(self.peer_name) if self.peer_name else LOCAL


class DCSpecificRequest(CatalogQuery, frozen=True, kw_only=True):
    """Request for datacenter-wide lists, such as ``Catalog.ListNodes``.

    Older servers ignore the fields that start with ``only``, so the caller must also
    accept the whole list.
    """

    node_meta_filters: dict[str, str] | None = None
    source: QuerySource = NO_SOURCE
    only_affected: _NewerFlag = False
    """Whether ``Internal.ServiceDump`` can omit the healthy services."""
    only_address: Annotated[str, Trait.NEWER] = ""
    """The address whose nodes are all that ``Catalog.ListNodes`` needs to return."""
    only_counts: _NewerFlag = False
    """Whether ``Internal.NodeDump`` can return the ``Usage`` instead of the nodes."""
    only_around: Annotated[str, Trait.NEWER] = ""
    """The service that ``Internal.ServiceDump`` must return, with its neighbours."""
    only_nodes: Annotated[list[str] | None, Trait.NEWER] = None
    """The nodes that are all that ``Coordinate.ListNodes`` needs to return."""
    only_sessions: Annotated[list[str] | None, Trait.NEWER] = None
    """The IDs of the sessions that are all that ``Session.List`` needs to return."""


class NodeSpecificRequest(CatalogQuery, frozen=True, kw_only=True):
    """Request for reads about one node, such as ``Health.NodeChecks``."""

    node: str = ""
    merge_central_config: _NewerFlag = False
    overridden: _NewerFlag = False
    """Whether to apply overrides. Anti-entropy would try to undo them."""
    with_node_drain: _NewerFlag = False
    """Whether to add the check of a drained node, which would fail its alias checks."""
    only_drains: _NewerFlag = False
    """Whether to return only the checks of drains, including the hidden ones."""

    @property
    def node_key(self) -> NodeKey:
        """The key of the requested node."""
        return self.scope.node_key(self.node)


class ServiceSpecificRequest(CatalogQuery, frozen=True, kw_only=True):
    """Request for reads about one service, such as ``Health.ServiceNodes``.

    In ``Catalog.ServiceNodes``, ``service_address`` selects instances by address
    instead of by service name. In ``Health.ServiceNodes``, ``ingress`` selects the
    gateways that expose the service. ``passing_only`` implements the HTTP parameter
    ``?passing`` and is not sent on the wire, because older servers cannot apply it.
    Consul agents of 1.19 and later send ``?passing`` as ``health_filter_type``, and
    rely on the server to filter the results.
    """

    service_name: str = ""
    service_kind: str = ""
    service_tags: list[str] | None = None
    service_address: str = ""
    node_meta_filters: dict[str, str] | None = None
    tag_filter: bool = False
    connect: bool = False
    ingress: bool = False
    source: QuerySource = NO_SOURCE
    passing_only: bool = False
    health_filter_type: Annotated[int, Trait.NEWER] = 0
    sameness_group: Annotated[str, Trait.NEWER] = ""
    merge_central_config: _NewerFlag = False

    @property
    def service_key(self) -> ServiceKey:
        """The key of the requested service."""
        return self.scope.service_key(self.service_name)


class ChecksInStateRequest(CatalogQuery, frozen=True, kw_only=True):
    """Request for ``Health.ChecksInState``."""

    state: str = ""
    node_meta_filters: dict[str, str] | None = None
    source: QuerySource = NO_SOURCE


class SessionSpecificRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``Session.Get`` and ``Session.Renew``."""

    session_id: str = msgspec.field(name="SessionID", default="")


class EmptyRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for methods without arguments, such as ``Status.Leader``."""


class KVSRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``KVS.Apply``; ``op`` is a verb such as ``set`` or ``lock``."""

    op: str = ""
    dir_ent: DirEntry = DirEntry()


class RegisterRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``Catalog.Register``."""

    id: str = msgspec.field(name="ID", default="")
    node: str = ""
    address: str = ""
    tagged_addresses: dict[str, str] | None = None
    node_meta: dict[str, str] | None = None
    service: NodeService | None = None
    check: HealthCheck | None = None
    checks: list[HealthCheck] | None = None
    skip_node_update: bool = False
    locality: Annotated[Locality | None, Trait.NEWER] = None
    peer_name: PeerName = ""


class DeregisterRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``Catalog.Deregister``."""

    node: str = ""
    service_id: str = msgspec.field(name="ServiceID", default="")
    check_id: str = msgspec.field(name="CheckID", default="")
    peer_name: PeerName = ""


class SessionRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``Session.Apply``; ``op`` is ``create`` or ``destroy``."""

    op: str = ""
    session: Session = Session()


class TombstoneRequest(WriteOptions, frozen=True, kw_only=True):
    """The internal Raft command that reaps KV tombstones up to an index."""

    op: str = "reap"
    reap_index: int = 0


KV_WRITES = frozenset(
    ("set", "cas", "lock", "unlock", "delete", "delete-cas", "delete-tree")
)
"""The verbs of ``KVSRequest`` and ``TxnKVOp`` that change keys."""
KV_READS = frozenset(
    ("get", "get-or-empty", "get-tree", "check-index", "check-session")
) | {"check-not-exists"}
"""The other verbs of ``TxnKVOp``."""


class TxnKVOp(Record, frozen=True, kw_only=True):
    """A KV operation of a transaction."""

    verb: str = ""
    dir_ent: DirEntry = DirEntry()


class TxnNodeOp(Record, frozen=True, kw_only=True):
    """A node operation of a transaction."""

    verb: str = ""
    node: Node = Node()


class TxnServiceOp(Record, frozen=True, kw_only=True):
    """A service operation of a transaction."""

    verb: str = ""
    node: str = ""
    service: NodeService = NodeService()


class TxnCheckOp(Record, frozen=True, kw_only=True):
    """A check operation of a transaction."""

    verb: str = ""
    check: HealthCheck = HealthCheck()


class TxnSessionOp(Record, frozen=True, kw_only=True):
    """A session operation of a transaction (internal use only)."""

    verb: str = ""
    session: Session = Session()


class TxnOp(Record, frozen=True, kw_only=True):
    """One transaction operation; exactly one field is set."""

    kv: TxnKVOp | None = msgspec.field(name="KV", default=None)
    node: TxnNodeOp | None = None
    service: TxnServiceOp | None = None
    check: TxnCheckOp | None = None
    session: TxnSessionOp | None = None
    intention: dict[str, Any] | None = None
    """An undecoded ``IntentionRequest``, which only Consul's servers write."""

    @property
    def peer_name(self) -> str:
        """The peer whose catalog the operation names, if any."""
        return (
            (self.node and self.node.node.peer_name)
            or (self.service and self.service.service.peer_name)
            or (self.check and self.check.check.peer_name)
            or ""
        )


class TxnRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``Txn.Apply``."""

    ops: list[TxnOp] = msgspec.field(default_factory=list[TxnOp])


class TxnReadRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``Txn.Read``, a read-only transaction that bypasses the Raft log."""

    ops: list[TxnOp] = msgspec.field(default_factory=list[TxnOp])


class TxnResponse(Record, frozen=True, kw_only=True):
    """Reply of ``Txn.Apply`` and ``Txn.Read``; any error means a rollback."""

    results: list[TxnResult] = msgspec.field(default_factory=list[TxnResult])
    errors: list[TxnError] = msgspec.field(default_factory=list[TxnError])


_MAX_CACHED_MSGPACK = 16 << 10


class Row(msgspec.Struct, eq=False, gc=False):
    """A record in the state store, with its cached JSON and RPC encodings.

    Each encoding is computed on first use, by an encoder function that the caller
    supplies. The state store therefore does not depend on the HTTP layer. There can be
    a million rows, so the garbage collector does not track them.
    """

    record: Any
    _msgpack: bytes | None = None
    _json: bytes | None = None

    def json(self, encode: Any) -> bytes:
        """Return the row's JSON, calling ``encode(record)`` only the first time."""
        cached = self._json
        if cached is None:
            cached = self._json = encode(self.record)
        return cached

    def msgpack(self, encode: Any) -> bytes:
        """Return the row's msgpack, calling ``encode(record)`` only the first time.

        A large row is encoded each time, so that its data is not stored twice.
        """
        cached = self._msgpack
        if cached is None:
            cached = encode(self.record)
            if len(cached) <= _MAX_CACHED_MSGPACK:
                self._msgpack = cached
        return cached


def record_of(value: Any) -> Any:
    """Return the record of a ``Row``, or any other value unchanged."""
    return value.record if isinstance(value, Row) else value


class Cell(Protocol):
    """The interface for subscribing to changes of the data that a query has read.

    Blocking queries subscribe so that they wake up on a change. Response caches
    subscribe so that they notice outdated responses.
    """

    def subscribe(self, waiter: Any) -> None:
        """Call ``waiter.fire()`` once, at the next change."""
        ...

    def unsubscribe(self, waiter: Any) -> None:
        """Stop notifying ``waiter``."""
        ...


class Reply(msgspec.Struct, eq=False):
    """The result of an RPC call, with query metadata such as the Raft index.

    The ``value`` attribute holds the returned data, whose type depends on the RPC
    method (see ``docs/design/calls.md``). For a read, the ``cells`` attribute holds
    objects that notify their subscribers when that data changes. If the ``cacheable``
    attribute is true, the reply can be cached until such a notification.
    """

    backend: ClassVar[bytes] = b"blocking-query"
    """The value of the ``X-Consul-Query-Backend`` header."""

    value: Any
    index: int = 0
    cells: Sequence[Cell] = ()
    cacheable: bool = True
    known_leader: bool = True
    last_contact_ms: int = 0
    consistency: str = "leader"
    filtered: bool = False
    """Whether ACLs removed results; always false for an anonymous request."""
    authorizer: object = None
    """The authorizer that this server used for a blocking query.

    It is compared by identity to detect a change of the token's permissions.
    """
    permissions: str = ""
    """Identifies the token's permissions, if the query has ``known_permissions``."""
    encoded: Any = None
    """The encoded response, which identical blocking queries share."""
    changed_index: int = 0
    """An index since which ``value`` has not changed, or 0 if that is ``index``."""
    index_cells: Sequence[Cell] = ()
    """The cells that fire when only ``index`` changes, which caches also watch."""

    def is_newer_than(self, index: int) -> bool:
        """Return whether a client with this index might have another result."""
        return (self.changed_index or self.index) > index

    def has_other_permissions(self, args: QueryOptions) -> bool:
        """Return whether the client's previous result was for other permissions."""
        return args.known_permissions not in ("", ANY_PERMISSIONS, self.permissions)

    def __repr__(self) -> str:
        return "<Reply>"  # The value can contain secrets.


class Caller(Protocol):
    """The interface through which HTTP, DNS, RPC and the agent call RPC methods."""

    def call(self, method: str, args: Any) -> Reply | Future[Reply]:
        """Call an RPC method and return its reply or a future of the reply.

        A read that need not wait returns its reply immediately. Writes, blocking
        queries that must wait, and forwarded calls return a future. On failure,
        ``ConsulError`` is either raised directly or set on the future.
        """
        ...
