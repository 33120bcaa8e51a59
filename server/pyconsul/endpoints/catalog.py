"""The ``Catalog`` endpoints, which register, deregister and list nodes and services."""

from __future__ import annotations

import re
from asyncio import Future
from collections.abc import Callable, Iterable
from functools import wraps
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.catalog_writes import propose_deregister, propose_register
from pyconsul.endpoints.central_config import CentralConfig, merge_instances
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.federation.datacenters import known_datacenters
from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.endpoints.newer_fields import storable_check
from pyconsul.endpoints.overrides.copies import without_drain_copies
from pyconsul.endpoints.record_lengths import check_registration
from pyconsul.endpoints.rtt_sort import sort_instances, sort_records
from pyconsul.endpoints.server_features import OlderServers
from pyconsul.entry_kinds.service_resolver import ServiceResolver
from pyconsul.filter import compile_filter
from pyconsul.filter.schema import NODE, NODE_SERVICE, SERVICE_NODE, Schema
from pyconsul.lib.filter_cost import Filter
from pyconsul.lib.futures import then_shielded
from pyconsul.lib.timeslice import LazyValue, SlicedWork, mapped, value_or_lazy
from pyconsul.state.memdb.watch import Read
from pyconsul.types.catalog_keys import LOCAL
from pyconsul.types.errors import (
    BadRequestError,
    ConsulError,
    PermissionDeniedError,
    multi_error,
)
from pyconsul.types.messages import (
    CatalogQuery,
    DCSpecificRequest,
    DeregisterRequest,
    EmptyRequest,
    NodeSpecificRequest,
    RegisterRequest,
    Reply,
    Row,
    ServiceSpecificRequest,
)
from pyconsul.types.records import (
    SESSION_CHECK,
    HealthCheck,
    HealthCheckDefinition,
    NodeService,
    Weights,
)
from pyconsul.types.service_validation import (
    named_ports_problem,
    proxy_problems,
    weights_problem,
)

_UUID = re.compile(r"[0-9a-fA-F]{8}-(?:[0-9a-fA-F]{4}-){3}[0-9a-fA-F]{12}")
PEER_WRITE = "cannot register requests with PeerName in them"
NAME_WITH_ID = "Must provide service name (Service.Service) when service ID is provided"
NAMELESS_CHECK = "Must provide a check's ID or name"
"""The error message for a check that has neither an ID nor a name.

Such a check is rejected because it could never be deleted.
"""
ANY_ADDRESSES = frozenset(("0.0.0.0", "::", "[::]"))
"""Wildcard addresses, which are invalid as a service address."""
RECORD_OF_ROW = attrgetter("record")

type _Handler[Q: CatalogQuery] = Callable[[Context, Q, Authorizer], Read]


def apply_filter(read: Read, expression: str, schema: Schema) -> Read:
    """Remove the rows that do not match a ``?filter=`` expression from a query result.

    ``read`` is the result of a state store query. It is changed in place and returned.
    Call this function last, because a long evaluation makes the value a ``LazyValue``.
    """
    if expression:
        selects = compile_filter(expression, schema)
        read.value = value_or_lazy(selects.select(read.value, RECORD_OF_ROW))
    return read


def scoped[Q: CatalogQuery](handler: _Handler[Q]) -> _Handler[Q]:
    """Give a read handler the token's permissions in the scope that is requested."""

    @wraps(handler)
    def call(server: Context, args: Q, authz: Authorizer) -> Read:
        if args.peer_name:
            authz = authz.in_scope(args.scope)
        return handler(server, args, authz)

    return call


@scoped
def list_nodes(server: Context, args: DCSpecificRequest, authz: Authorizer) -> Read:
    """``Catalog.ListNodes``: return the readable nodes as ``Node`` rows."""
    if args.only_address and not args.node_meta_filters:
        read = server.state.nodes_at(args.only_address, args.scope)
    else:
        read = server.state.nodes(args.node_meta_filters, args.scope)
    if not authz.allows_all:
        read.value = [r for r in read.value if authz.node_read(r.record.node)]
    return apply_filter(sort_records(server, args.source, read), args.filter, NODE)


@scoped
def list_services(server: Context, args: DCSpecificRequest, authz: Authorizer) -> Read:
    """``Catalog.ListServices``: return each readable service name with its tags."""
    if args.filter:
        return _matching_services(server, args, authz)
    read = server.state.services(args.node_meta_filters, args.scope)
    if not authz.allows_all:
        read.value = {n: t for n, t in read.value.items() if authz.service_read(n)}
    return read


def _matching_services(
    server: Context, args: DCSpecificRequest, authz: Authorizer
) -> Read:
    """Return the names and tags of the instances that match the request's filter.

    An instance on an unreadable node never matches, because the filter could otherwise
    reveal that node's address and metadata.
    """
    read = server.state.all_instances(args.node_meta_filters, args.scope)
    if not authz.allows_all:
        read.value = [row for row in read.value if can_read_instance(authz, row.record)]
    selects = compile_filter(args.filter, SERVICE_NODE)
    read.value = LazyValue(_tags_by_service(read.value, selects))
    return read


def _tags_by_service(
    rows: list[Row], selects: Filter
) -> SlicedWork[dict[str, list[str]]]:
    by_name: dict[str, dict[str, None]] = {}
    for row in (yield from selects.select(rows, RECORD_OF_ROW)):
        service: NodeService = row.record.service
        tags = by_name.setdefault(service.service, {})
        tags.update(dict.fromkeys(service.tags or ()))
        yield
    return {name: list(tags) for name, tags in by_name.items()}


def service_list(server: Context, args: DCSpecificRequest, authz: Authorizer) -> Read:
    """``Catalog.ServiceList``: return the sorted names of the readable services.

    Mesh gateways use it, so it includes services of which only a proxy is registered.
    """
    read = list_services(server, args, authz)
    if not (args.filter or args.node_meta_filters or args.peer_name):
        proxied: list[str] = read.depend_on(server.state.mesh_services())
        read.value = read.value | dict.fromkeys(filter(authz.service_read, proxied))
    names: dict[str, Any] | LazyValue[dict[str, Any]] = read.value
    read.value = (
        LazyValue(_sorted_keys(names.work))
        if isinstance(names, LazyValue)
        else sorted(names)
    )
    return read


def _sorted_keys(work: SlicedWork[dict[str, Any]]) -> SlicedWork[list[str]]:
    return sorted((yield from work))


@scoped
def service_nodes(
    server: Context, args: ServiceSpecificRequest, authz: Authorizer
) -> Read:
    """``Catalog.ServiceNodes``: return a service's ``ServiceInstance`` rows."""
    if args.service_address:
        read = server.state.services_at(args.service_address, args.scope)
    else:
        read = server.state.service_nodes(
            args.service_key,
            args.service_tags if args.tag_filter else None,
            args.node_meta_filters,
            args.connect,
        )
    return select_instances(server, read, args, authz, SERVICE_NODE)


def select_instances(
    server: Context,
    read: Read,
    args: ServiceSpecificRequest,
    authz: Authorizer,
    schema: Schema,
) -> Read:
    """Filter and sort the service instances in the query result ``read``.

    Instances are removed if the token may not read them or if they do not match the
    request's ``?filter``. The rest are sorted by ``?near``. With
    ``?merge-central-config``, config entry defaults are merged in before the filter
    runs. ``schema`` lists the fields that the filter can use.
    """
    read = filter_by_acl(read, args, authz)
    selects = None
    if args.filter:
        selects = compile_filter(
            args.filter, schema, is_stored=_is_subset(server, args)
        )
    if not args.merge_central_config:
        read = sort_instances(server, args.source, read)
        if selects:
            read.value = value_or_lazy(selects.select(read.value, RECORD_OF_ROW))
        return read
    # Merging is slow, so it runs in time slices, and the filter must see its result.
    rows = merge_instances(server, sort_instances(server, args.source, read))
    read.value = LazyValue(_selected_rows(rows, selects))
    return read


def _is_subset(server: Context, args: ServiceSpecificRequest) -> bool:
    """Return whether a query's filter is a subset of the service's stored resolver."""
    row = server.state.config_entry(ServiceResolver.KIND, args.service_name).value
    subsets = ServiceResolver.of(row.record).subsets if row else None
    return any(subset.filter == args.filter for subset in (subsets or {}).values())


def _selected_rows(
    rows: Iterable[Row], selects: Filter | None
) -> SlicedWork[list[Row]]:
    merged: list[Row] = []
    for row in rows:
        merged.append(row)
        yield
    if selects is None:
        return merged
    return (yield from selects.select(merged, RECORD_OF_ROW))


def filter_by_acl(read: Read, args: ServiceSpecificRequest, authz: Authorizer) -> Read:
    """Remove the service instances that the token may not read from a query result.

    ``read`` is the query result, which is changed in place and returned. A query for a
    service's mesh proxies or ingress gateways returns no instances unless the token may
    also read that service.
    """
    if authz.allows_all:
        return read
    rows: list[Row] = read.value
    if (args.connect or args.ingress) and not authz.service_read(args.service_name):
        rows = []
    read.value = [row for row in rows if can_read_instance(authz, row.record)]
    return read


def can_read_check(authz: Authorizer, check: HealthCheck) -> bool:
    """Return whether the token may read a health check.

    The token needs read access to the check's node. For a service check, it also needs
    read access to the service.
    """
    return authz.node_read(check.node) and (
        not check.service_name or authz.service_read(check.service_name)
    )


def can_read_instance(authz: Authorizer, instance: Any) -> bool:
    """Return whether the token may read both an instance's node and its service."""
    return authz.node_read(instance.node.node) and authz.service_read(
        instance.service.service
    )


@scoped
def node_services(
    server: Context, args: NodeSpecificRequest, authz: Authorizer
) -> Read:
    """``Catalog.NodeServices``: return a node with its services, or ``None``."""
    # An invalid filter is reported even if the node does not exist.
    selects = compile_filter(args.filter, NODE_SERVICE) if args.filter else None
    read = server.state.node_services(args.node_key, args.overridden)
    node = read.value
    if node is None:
        return read
    if not authz.allows_all:
        if not authz.node_read(node.node.node):
            read.value = None
            return read
        seen = [
            service for service in node.services if authz.service_read(service.service)
        ]
        node = replace(node, services=seen)
    if args.merge_central_config:
        merged = CentralConfig(server, read).merged
        node = replace(node, services=[merged(service) for service in node.services])
    read.value = node
    if selects is not None:
        matching = selects.select(node.services)
        read.value = value_or_lazy(
            mapped(matching, lambda services: replace(node, services=services))
        )
    return read


def list_datacenters(
    server: ClusterContext, args: EmptyRequest, authz: Authorizer
) -> Reply:
    """``Catalog.ListDatacenters``: return the known datacenters, nearest first."""
    return Reply(known_datacenters(server))


@scoped
def virtual_ip(
    server: Context, args: ServiceSpecificRequest, authz: Authorizer
) -> Read:
    """``Catalog.VirtualIPForService``: return a service's virtual IP, or ``""``."""
    if not (authz.allows_all or authz.service_read(args.service_name)):
        raise PermissionDeniedError
    return server.state.virtual_ips.read(args.service_key)


def register(
    server: Context, args: RegisterRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``Catalog.Register``: register a node, optionally with a service and checks."""
    _reject_peer(args, args.service, args.check, *(args.checks or ()))
    args = without_drain_copies(server.state.catalog(LOCAL), normalise(args), authz)
    args = _storable(server.older_servers, args)
    check_registration(server.state, args)
    return then_shielded(propose_register(server, args, authz), _done)


def _reject_peer(
    *parts: RegisterRequest | DeregisterRequest | NodeService | HealthCheck | None,
) -> None:
    if any(part is not None and part.peer_name for part in parts):
        raise ConsulError(PEER_WRITE)


def _storable(older: OlderServers, args: RegisterRequest) -> RegisterRequest:
    """Remove the check fields of a registration that an old server cannot store.

    An old server runs Consul 1.10 or earlier, or pyconsul 0.1. If ``older`` knows no
    such server, the registration ``args`` is returned unchanged.
    """
    if older.find() is None:
        return args
    return replace(
        args,
        check=args.check and storable_check(older, args.check),
        checks=args.checks and [storable_check(older, check) for check in args.checks],
    )


def normalise(args: RegisterRequest) -> RegisterRequest:
    """Validate a registration and fill in its defaults; raises ``ConsulError``."""
    if not args.node:
        raise ConsulError("Must provide node")
    problem = node_problem(args.node, args.id)
    if problem:
        raise ConsulError(problem)
    if not args.address and not args.skip_node_update:
        raise ConsulError("Must provide address if SkipNodeUpdate is not set")
    service = _normalise_service(args.service) if args.service else None
    checks = list(args.checks or ())
    if args.check is not None:
        checks.append(args.check)
    checks = [_normalise_check(args, check) for check in checks]
    # Like Consul, put a single check in ``Check`` instead of ``Checks``.
    single = checks[0] if len(checks) == 1 else None
    return replace(
        args,
        service=service,
        check=single,
        checks=None if single is not None or not checks else checks,
    )


def node_problem(name: str, node_id: str) -> str:
    """Return the validation error for a node's name and ID, or an empty string."""
    if not name:
        return "Must provide node"
    if node_id and not _UUID.fullmatch(node_id):
        return f"Bad node ID: {_uuid_problem(node_id)}"
    return ""


def _uuid_problem(text: str) -> str:
    if len(text) != 36:
        return "uuid string is wrong length"
    return "uuid is improperly formatted"


def _normalise_service(service: NodeService) -> NodeService:
    problems = proxy_problems(
        service.kind,
        service.proxy_config,
        port=service.port,
        socket_path=service.socket_path,
        native=bool((service.connect or {}).get("Native")),
        repeats=True,
    )
    if problems:
        raise ConsulError(multi_error(problems))
    if not service.service:
        if service.id:
            raise ConsulError(NAME_WITH_ID)
        raise ConsulError("Must provide service name")
    if service.address in ANY_ADDRESSES:
        raise ConsulError("Invalid service address")
    if problem := ports_problem(service):
        raise BadRequestError(f"Invalid service: {problem}")
    return with_defaults(service)


def ports_problem(service: NodeService) -> str:
    """Return the validation error for a service's ``Ports``, or an empty string."""
    native = bool((service.connect or {}).get("Native"))
    return named_ports_problem(service, in_mesh=native)


def with_defaults(service: NodeService) -> NodeService:
    """Return a copy of a service registration with its defaults filled in.

    A missing ID defaults to the service name. Missing or invalid weights are replaced
    by the default weights.
    """
    weights = service.weights
    if weights is None or weights_problem(weights):
        # The catalog replaces invalid weights with the defaults instead of failing.
        weights = Weights()
    return replace(
        service,
        id=service.id or service.service,
        weights=weights,
    )


def _normalise_check(args: RegisterRequest, check: HealthCheck) -> HealthCheck:
    if not (check.check_id or check.name):
        raise ConsulError(NAMELESS_CHECK)
    # Servers disagree about a logged node name that differs only in case.
    is_same_node = check.node.lower() in ("", args.node.lower())
    return replace(
        check,
        node=args.node if is_same_node else check.node,
        check_id=check.check_id or check.name,
        status=check.status or "critical",
        type=check.type or check_type(check.definition),
    )


def check_type(definition: HealthCheckDefinition) -> str:
    """Return a health check's type, such as ``http``, from the fields of its
    definition.

    For example, a definition with a TCP address has the type ``tcp``. The result is an
    empty string if no field indicates a type.
    """
    if definition.http:
        return "http"
    if definition.tcp:
        return "tcp"
    if definition.grpc:
        return "grpc"
    if definition.h2ping:
        return "h2ping"
    if definition.docker_container_id:
        return "docker"
    if definition.script_args:
        return "script"
    if definition.alias_node or definition.alias_service:
        return "alias"
    if definition.ttl:
        return "ttl"
    if definition.udp:
        return "udp"
    if definition.os_service:
        return "os_service"
    return SESSION_CHECK if definition.session_name else ""


def deregister(
    server: Context, args: DeregisterRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``Catalog.Deregister``: remove a service, a check, or a whole node."""
    if not args.node:
        raise ConsulError("Must provide node")
    _reject_peer(args)
    return then_shielded(propose_deregister(server, args, authz), _done)


def _done(result: object) -> Reply:
    return Reply(True)


HANDLERS = {
    "Catalog.Deregister": deregister,
    "Catalog.ListDatacenters": list_datacenters,
    "Catalog.ListNodes": list_nodes,
    "Catalog.ListServices": list_services,
    "Catalog.NodeServiceList": node_services,
    "Catalog.NodeServices": node_services,
    "Catalog.Register": register,
    "Catalog.ServiceList": service_list,
    "Catalog.ServiceNodes": service_nodes,
    "Catalog.VirtualIPForService": virtual_ip,
}
