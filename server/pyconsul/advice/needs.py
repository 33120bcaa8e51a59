"""A table of the ACL permissions that requests to certain RPC methods need.

Least-privilege advice normally learns a request's permissions by recording the ACL
checks that its handler makes. This table is used instead for these handlers:

- Handlers that filter a list, because they check every row.
- Handlers that skip their checks for a management token.
- Handlers that try several alternative permissions.
- Reads whose replies can be cached, because a cache hit runs no handler.

The needs of most reads follow from the permission in ``calls/methods.py``.

The functions take the state store as ``state``. On a client agent, ``state`` is
``None``, and only the resources that the request names are recorded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from pyconsul.acl.envoy_overrides import envoy_overrides
from pyconsul.acl.record_writes import (
    query_owners,
)
from pyconsul.acl.rules import UNNAMED_RESOURCES
from pyconsul.advice.uses import ANY_SERVICE, IMPORTS, MESH_LOOKUP
from pyconsul.calls.method_spec import Flag, Kind, Method
from pyconsul.calls.methods import METHODS
from pyconsul.entry_kinds.registry import KINDS, kind_named
from pyconsul.mesh.chain_records import DiscoveryChainRequest
from pyconsul.state.store import StateStore
from pyconsul.types.catalog_keys import LOCAL, node_key
from pyconsul.types.errors import ConsulError
from pyconsul.types.intentions import WILDCARD
from pyconsul.types.kv.history import HistoryQuery, PurgeRequest, RollbackRequest
from pyconsul.types.mesh import ServiceConfigRequest
from pyconsul.types.messages import (
    DeregisterRequest,
    KeyRequest,
    KVSRequest,
    NodeSpecificRequest,
    RegisterRequest,
    ServiceSpecificRequest,
    SessionRequest,
    TxnOp,
)
from pyconsul.types.prepared_queries import PreparedQuery
from pyconsul.types.records import HealthCheck, NodeService
from pyconsul.types.tagged_addresses import VIRTUAL, receives_mesh_traffic
from pyconsul_client.mesh.names import MeshGatewayName, ServiceName, parse_spiffe_uri

Need = tuple[str, str]
"""A permission that a request needs, such as ``("key:read", "app/url")``.

``uses.Kind`` describes the format of the first item. The second is the resource's name.
The first item can continue with further permissions, separated by spaces, that are
needed on the empty name.
"""
State = StateStore | None
Derive = Callable[[Any, State], Sequence[Need]]

_NODES: Final = ("node_prefix:read?", "")
_SERVICES: Final = ("service_prefix:read?", "")
_INTENTIONS: Final = ("intention_prefix:read?", "")
_IMPORTS: Final = (IMPORTS, "")
_CSR_BYTES_MAX: Final = 8192


class Named(msgspec.Struct, frozen=True):
    """A ``Derive`` function for a request whose permissions depend on at most one name.

    Such a request can be recorded by buffering only that name.
    """

    kinds: str
    """The permissions, in the format of a ``Need``'s first item."""
    field: str = ""
    """The request's field with the name for the first permission, if there is one."""
    is_scoped: bool = False
    """Whether a request with a ``peer_name`` reads imported data instead."""

    def __call__(self, args: Any, state: State) -> Sequence[Need]:
        """Return the permissions that the request ``args`` needs."""
        if self.is_scoped and args.peer_name:
            return (_IMPORTS,)
        return ((self.kinds, getattr(args, self.field) if self.field else ""),)


def _nothing(args: Any, state: State) -> Sequence[Need]:
    return ()


def _any_service(args: Any, state: State) -> Sequence[Need]:
    return ((ANY_SERVICE, ""),)


def _key_write(args: KVSRequest, state: State) -> Sequence[Need]:
    kind = "key_prefix:write" if args.op == "delete-tree" else "key:write"
    return ((kind, args.dir_ent.key),)


def _key_history(args: HistoryQuery, state: State) -> Sequence[Need]:
    return (("key_prefix:read?" if args.recurse else "key:read", args.key),)


def _listed_history(args: HistoryQuery, state: State) -> Sequence[Need]:
    return (("key_prefix:list" if args.recurse else "key:read", args.key),)


def _selection_write(args: PurgeRequest | RollbackRequest) -> Need:
    return "key_prefix:write" if args.recurse else "key:write", args.key


def _instances(args: ServiceSpecificRequest, state: State) -> Sequence[Need]:
    name = args.service_name
    if args.peer_name:
        return (_IMPORTS,)
    if not name:
        return _SERVICES, _NODES
    # Proxies and gateways have service names of their own.
    if args.connect:
        return ("service:read?", name), _NODES, (MESH_LOOKUP, name), _SERVICES
    if args.ingress:
        return ("service:read?", name), _NODES, _SERVICES
    return ("service:read?", name), _NODES


# -- catalog writes


def _register(args: RegisterRequest, state: State) -> Sequence[Need]:
    needs: list[Need] = []
    node = state and state.get_node(node_key(args.node))
    is_unchanged = node is not None and (
        args.skip_node_update
        or (node.id, node.address, node.tagged_addresses or {}, node.meta or {})
        == (args.id, args.address, args.tagged_addresses or {}, args.node_meta or {})
    )
    if state and not is_unchanged:
        needs.append(("node:write", args.node))
    service = args.service
    if service is not None:
        needs += _set_service(args.node, service, state)
    for check in (args.check, *(args.checks or ())):
        if check and not (
            service and check.service_id in (service.id, service.service)
        ):
            needs += _owner(args.node, check.service_id, state)
    return needs


def _set_service(node: str, service: NodeService, state: State) -> Iterator[Need]:
    yield "service:write", service.service
    stored = state and state.get_service(node_key(node), service.id or service.service)
    if stored and stored.service != service.service:
        yield "service:write", stored.service
    if service.kind == "connect-proxy":
        destination = service.proxy_destination
        yield "service:write", destination
    if service.proxy and envoy_overrides(service.proxy):
        yield "mesh:write", ""
    chosen = (service.tagged_addresses or {}).get(VIRTUAL)
    holder = state and chosen and state.virtual_ips.holder(chosen.address)
    if holder and receives_mesh_traffic(service):
        yield "service:write", holder.name


def _owner(node: str, service_id: str, state: State) -> Iterator[Need]:
    """Yield the permission that is needed to modify a service instance on ``node``.

    With an empty ``service_id``, yield the permission to modify the node itself.
    """
    if not service_id:
        yield "node:write", node
    elif stored := state and state.get_service(node_key(node), service_id):
        yield "service:write", stored.service


def _deregister(args: DeregisterRequest, state: State) -> Sequence[Need]:
    service_id = args.service_id
    if args.check_id and not service_id:
        check = state and state.get_check(node_key(args.node), args.check_id)
        if not check:
            return ()
        service_id = check.service_id
    return list(_owner(args.node, service_id, state))


_KEY_VERBS: Final = {
    "get": "key:read?",
    "get-or-empty": "key:read?",
    "get-tree": "key_prefix:read?",
    "check-index": "key:read",
    "check-session": "key:read",
    "delete-tree": "key_prefix:write",
}


def _transaction(args: Any, state: State) -> Sequence[Need]:
    needs: list[Need] = []
    for op in args.ops:
        if (kv := op.kv) is not None:
            needs.append((_KEY_VERBS.get(kv.verb, "key:write"), kv.dir_ent.key))
        else:
            needs += _catalog_operation(op, state)
    return needs


def _catalog_operation(op: TxnOp, state: State) -> Iterator[Need]:
    if op.node is not None:
        yield "node:read?" if op.node.verb == "get" else "node:write", op.node.node.node
    elif op.service is not None and op.service.verb != "get":
        yield from _set_service(op.service.node, op.service.service, state)
    elif op.service is not None:
        for _, name in _owner(op.service.node, op.service.service.id, state):
            yield "service:read?", name
    elif op.check is not None:
        yield from _check_operation(op.check.verb, op.check.check, state)


def _check_operation(verb: str, check: HealthCheck, state: State) -> Iterator[Need]:
    stored = (state and state.get_check(node_key(check.node), check.check_id)) or check
    if verb == "get":
        yield "node:read?", check.node
        if stored.service_name:
            yield "service:read?", stored.service_name
        return
    if not check.service_name:
        yield "node:write", check.node
    for service_id in {check.service_id, stored.service_id}:
        yield from _owner(check.node, service_id, state)


# -- sessions and prepared queries


def _session(kind: str, session_id: str, state: State) -> Sequence[Need]:
    session = state and state.get_session(session_id)
    return ((kind, session.node),) if session else ()


def _session_write(args: SessionRequest, state: State) -> Sequence[Need]:
    if args.op == "create":
        return (("session:write", args.session.node),)
    return _session("session:write", args.session.id, state)


def _find_query(args: Any, state: State) -> PreparedQuery | None:
    if hasattr(args, "query"):
        return args.query
    wanted = getattr(args, "query_id", None) or getattr(args, "query_id_or_name", "")
    with suppress(ConsulError):
        return state.resolve_query(wanted) if state and wanted else None
    return None


def _query_read(args: Any, state: State) -> Sequence[Need]:
    query = _find_query(args, state)
    return [("query:read", name) for name in (query_owners(query) if query else ())]


def _query_results(args: Any, state: State) -> Sequence[Need]:
    query = _find_query(args, state)
    if query is None:
        return ()
    wanted = query.service
    request = ServiceSpecificRequest(
        service_name=wanted.service,
        connect=wanted.connect or args.connect,
        peer_name=wanted.peer,
    )
    has_peers = any(target.peer for target in wanted.failover.targets or ())
    return [*_instances(request, state), *[_IMPORTS] * has_peers]


def acting_token(args: Any, state: State) -> str:
    """Return the token that is stored in the requested prepared query, or ``""``.

    The query runs with that token instead of the request's token.
    """
    query = _find_query(args, state)
    return query.token if query else ""


# -- service mesh

_MESH_READ: Final = ("mesh:read", "")


def _entries(args: Any, state: State) -> Sequence[Need]:
    kinds = getattr(args, "kinds", None) or [getattr(args, "kind", "")]
    listed = KINDS if "" in kinds else kinds
    permissions = {kind_named(kind).READ_PERMISSION for kind in listed}
    needs = {"intention": _INTENTIONS, "service": _SERVICES, "mesh": _MESH_READ}
    return [need for permission, need in needs.items() if permission in permissions]


def _intention_read(name: str) -> Need:
    return _INTENTIONS if name == WILDCARD else ("intention:read", name)


def _entry(args: Any, state: State) -> Sequence[Need]:
    permission = kind_named(args.kind).READ_PERMISSION
    if permission == "intention":
        return [_intention_read(name) for name in _entry_names(args, state)]
    if permission == "service":
        return [("service:read", name) for name in _entry_names(args, state)]
    # A proxy reads JWT providers with its service:write. mesh:read would also reveal
    # the private keys of inline certificates to it.
    return [_MESH_READ] if permission == "mesh" else ()


def _entry_names(args: Any, state: State) -> set[str]:
    """Return the requested name and the stored name, which can differ in case."""
    row = state.config_entry(args.kind, args.name).value if state else None
    return {args.name, row.record.name if row else args.name}


def _intention_get(args: Any, state: State) -> Sequence[Need]:
    if args.exact is not None:
        return (_intention_read(args.exact.destination_name),)
    return [
        _intention_read(intention.destination_name)
        for intention in (state.intentions().value if state else ())
        if intention.id == args.intention_id
    ]


def _matched_names(args: Any) -> list[str]:
    return [entry.name for entry in (args.match and args.match.entries) or ()]


def _catalog_proxy(args: Any, state: State) -> Sequence[Need]:
    if state is None:
        return ()
    _, service = state.node_service(args.node, args.node_id, args.service_id).value
    return (("service:read", service.service),) if service else ()


def _overrides(args: Any, state: State) -> Sequence[Need]:
    # The commands health and maint always list the rules, even if there are none.
    if state is None or not state.catalog(LOCAL).overrides.rows:
        return ()
    kind = "service:read?" if args.service else "service_prefix:read?"
    return ((f"{kind} node_prefix:read?", args.service),)


def _sign(args: Any, state: State) -> Sequence[Need]:
    from pyconsul.mesh.certificates import read_request  # Only the mesh needs it.

    # The handler checks the token after an await, where it cannot be traced.
    try:
        name = parse_spiffe_uri(read_request(args.csr[:_CSR_BYTES_MAX]).uris[0])
    except ValueError, IndexError, ConsulError:
        return ()
    if isinstance(name, ServiceName):
        return (("service:write", name.service),)
    if isinstance(name, MeshGatewayName):
        return (("mesh:write", ""),)
    return (("node:write", name.node),)


INSTANCES: Final = Named("service:read? node_prefix:read?", "service_name")
"""The permissions for a query of one service's own instances."""

_IRREGULAR: Final[dict[str, Derive]] = {
    "ACL.TokenRead": lambda args, _: (
        () if args.token_id_type == "secret" else (("acl:read", ""),)
    ),
    "ACL.AdviceReport": _nothing,
    "ACL.AdviceUses": _nothing,
    "ACL.Authorize": _nothing,
    "ACL.Explain": _nothing,
    "AutoEncrypt.Sign": _sign,
    "Catalog.Deregister": _deregister,
    "Catalog.Register": _register,
    "Catalog.ServiceNodes": _instances,
    "ConfigEntry.Get": _entry,
    "ConfigEntry.List": _entries,
    "ConfigEntry.ListAll": _entries,
    "ConnectCA.Sign": _sign,
    "Health.ServiceNodes": _instances,
    "Intention.AdviceUses": _nothing,
    "Intention.Check": lambda args, _: (
        (("service:read", args.check.destination_name),) if args.check else ()
    ),
    "Intention.Get": _intention_get,
    "Intention.Match": lambda args, _: list(map(_intention_read, _matched_names(args))),
    "Internal.CatalogProxy": _catalog_proxy,
    **dict.fromkeys(
        ("Internal.Changes", "Internal.Timeline"),
        Named("node_prefix:read? service_prefix:read? key_prefix:read?"),
    ),
    "Internal.GatewayIntentions": lambda args, _: (
        *(("service:read", name) for name in _matched_names(args)),
        _INTENTIONS,
    ),
    "Internal.PeeredUpstreams": _any_service,
    "KVS.Apply": _key_write,
    "KVS.Diff": _key_history,
    "KVS.History": _key_history,
    "KVS.HistoryPoint": _key_history,
    "KVS.HistoryConfigure": lambda args, _: (
        ("operator:write", ""),
        ("key_prefix:write", args.retention.prefix),
    ),
    "KVS.HistoryPurge": lambda args, _: (
        ("operator:write", ""),
        _selection_write(args),
    ),
    "KVS.Rollback": lambda args, _: (_selection_write(args),),
    "KVS.List": Named("key_prefix:read?", "key"),
    "KVS.ListKeys": Named("key_prefix:read?", "prefix"),
    "Override.List": _overrides,
    "Peering.TrustBundle": _any_service,
    "Peering.TrustBundles": lambda args, state: (
        _any_service(args, state)
        if args.kind
        else (("service:write", args.service_name),)
    ),
    "PreparedQuery.Execute": _query_results,
    "PreparedQuery.ExecuteRemote": _query_results,
    "PreparedQuery.Explain": _query_read,
    "PreparedQuery.Get": _query_read,
    "Session.Apply": _session_write,
    "Session.Get": lambda args, s: _session("session:read?", args.session_id, s),
    "Session.Renew": lambda args, s: _session("session:write", args.session_id, s),
    "Txn.Apply": _transaction,
    "Txn.Read": _transaction,
}

_SUBJECTS: Final[dict[type, tuple[str, str]]] = {
    DiscoveryChainRequest: ("service", "name"),
    KeyRequest: ("key", "key"),
    NodeSpecificRequest: ("node", "node"),
    ServiceConfigRequest: ("service", "name"),
    ServiceSpecificRequest: ("service", "service_name"),
}
"""The resource that a request type is about, and the field that names it."""


def _declared(method: Method) -> Named:
    """Return the needs of a read, as they follow from its declared permission."""
    resource, field = _SUBJECTS.get(method.args, ("", ""))
    required = method.permission.required
    if not field and any(need.resource not in UNNAMED_RESOURCES for need in required):
        raise ValueError(f"{method.name} needs an entry in _SUBJECTS or _IRREGULAR")
    kinds = [str(access) for access in required]
    filters = sorted(method.permission.filters, key=lambda by: by.resource != resource)
    for access in filters:
        # Only the first permission applies to the name in the request.
        is_named = field and not kinds
        kinds.append(f"{access}?" if is_named else f"{access.resource}_prefix:read?")
    is_scoped = "peer_name" in method.args.__struct_fields__
    # This method lists the local services that the peer can import.
    is_scoped &= method.name != "Internal.ExportedServicesForPeer"
    return Named(" ".join(kinds), field, is_scoped)


def _is_untraceable(method: Method) -> bool:
    """Return whether a method is a read that filters a list or can be cached."""
    permission = method.permission
    is_cached = not method.flags & (Flag.LOCAL | Flag.NON_BLOCKING)
    return method.kind is Kind.READ and bool(
        permission.filters or (permission.required and is_cached)
    )


NEEDS: Final[dict[str, Derive]] = {
    name: _IRREGULAR.get(name) or _declared(method)
    for name, method in METHODS.items()
    if name in _IRREGULAR or _is_untraceable(method)
}

_WITH_KEY_LIST_POLICY: Final[dict[str, Derive]] = {
    "KVS.Diff": _listed_history,
    "KVS.History": _listed_history,
    "KVS.HistoryPoint": _listed_history,
    "KVS.List": Named("key_prefix:list", "key"),
    "KVS.ListKeys": Named("key_prefix:list", "prefix"),
}


def needs_table(*, key_list_policy: bool) -> dict[str, Derive]:
    """Return a dict that maps RPC method names to functions.

    Each function takes a request and lists the ACL permissions that it needs.
    ``key_list_policy`` is the setting ``acl.enable_key_list_policy``. If it is true,
    listing KV keys needs ``list`` access.
    """
    return NEEDS | _WITH_KEY_LIST_POLICY if key_list_policy else NEEDS
