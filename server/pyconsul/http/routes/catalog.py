"""Handlers for ``/v1/catalog/``."""

from __future__ import annotations

from typing import Any

from pyconsul.acl.permissions import (
    BY_INSTANCE,
    BY_NODE,
    BY_SERVICE,
)
from pyconsul.calls.methods import rpc_acl
from pyconsul.http.bodies.decoding import STRING, Shape, build, decode
from pyconsul.http.bodies.encoding import (
    body_response,
    encode,
    instance_json,
    node_json,
    service_dict,
    sorted_map,
)
from pyconsul.http.bodies.json_stream import JsonStream, array_stream, object_stream
from pyconsul.http.bodies.schemas import DEREGISTER, REGISTER
from pyconsul.http.reads import (
    by_datacenter,
    call,
    check_edition,
    node_meta,
    read,
    read_options,
    required_argument,
    rows_builder,
    source_of,
    stream_builder,
    value_builder,
)
from pyconsul.http.routing import HandlerResult, Request, Response, Routes, token_of
from pyconsul.types.errors import BadRequestError, ConsulError, multi_error
from pyconsul.types.messages import (
    DCSpecificRequest,
    DeregisterRequest,
    EmptyRequest,
    NodeSpecificRequest,
    RegisterRequest,
    Reply,
    ServiceSpecificRequest,
)
from pyconsul.types.records import Node, NodeService, NodeServices, ServiceInstance
from pyconsul.types.service_validation import native_problems, port_problem
from pyconsul.types.tagged_addresses import wan_instance, wan_node, wan_node_services

_MERGE = "merge-central-config"
# py-consul and python-consul repeat the request's token in this field. It is ignored.
_WRITE_REQUEST = Shape({"Token": STRING})
_REGISTER = REGISTER.with_field("WriteRequest", _WRITE_REQUEST)
_DEREGISTER = DEREGISTER.with_field("WriteRequest", _WRITE_REQUEST)


def add_routes(routes: Routes) -> None:
    """Add the catalog routes."""
    routes.add("catalog/register", PUT=register, acl=rpc_acl("Catalog.Register"))
    """
    PUT /v1/catalog/register
    Registers a node, and optionally a service and checks, directly in the catalog. Use
    it for external services. If the node runs an agent, that agent's anti-entropy sync
    removes any service or check that is not registered with the agent. `SkipNodeUpdate`
    leaves an existing node unchanged.
    Body: REGISTER
    Example: /v1/catalog/register {"Node": "search-1", "Address": "192.0.2.10",
        "Service": {"Service": "search", "Port": 9200}}
    """
    routes.add("catalog/deregister", PUT=deregister, acl=rpc_acl("Catalog.Deregister"))
    """
    PUT /v1/catalog/deregister
    Removes a service (`ServiceID`) or a check (`CheckID`) from the catalog. Without
    either, it removes the node with its services and checks.
    Body: DEREGISTER
    Example: /v1/catalog/deregister {"Node": "$NODE"}
    """
    routes.add(
        "catalog/datacenters", GET=datacenters, acl=rpc_acl("Catalog.ListDatacenters")
    )
    """
    GET /v1/catalog/datacenters
    Lists the known datacenters, nearest first.
    Shared: cached
    Example: /v1/catalog/datacenters
    """
    routes.add("catalog/nodes", GET=nodes, acl=BY_NODE)
    """
    GET /v1/catalog/nodes
    Lists the nodes.
    Shared: blocking, consistency, dc, peer, near, node-meta
    Filter: NODE
    Example: /v1/catalog/nodes
    """
    routes.add("catalog/services", GET=services, acl=BY_SERVICE)
    """
    GET /v1/catalog/services
    Returns the service names with their tags. A filter selects instances, and the
    response has the names and tags of those instances.
    Shared: blocking, consistency, dc, peer, cached, node-meta
    Filter: SERVICE_NODE
    Example: /v1/catalog/services
    """
    routes.add("catalog/service/", GET=service, acl=BY_INSTANCE)
    """
    GET /v1/catalog/service/{service}
    Lists the instances of a service, regardless of their health.
    Shared: blocking, consistency, dc, peer, cached, near, node-meta, tag,
        merge-central-config
    Filter: SERVICE_NODE
    Example: /v1/catalog/service/orders
    """
    routes.add("catalog/connect/", GET=connect, acl=BY_INSTANCE)
    """
    GET /v1/catalog/connect/{service}
    Lists the proxies and mesh-native instances of a service.
    Shared: blocking, consistency, dc, peer, cached, near, node-meta, tag,
        merge-central-config
    Filter: SERVICE_NODE
    Example: /v1/catalog/connect/orders
    """
    routes.add("catalog/node/", GET=node, acl=BY_INSTANCE)
    """
    GET /v1/catalog/node/{node}
    Returns a node and its services, keyed by service ID. The response is `null` for an
    unknown node.
    Shared: blocking, consistency, dc, peer, merge-central-config
    Filter: NODE_SERVICE
    Example: /v1/catalog/node/db-node
    """
    routes.add("catalog/node-services/", GET=node_services, acl=BY_INSTANCE)
    """
    GET /v1/catalog/node-services/{node}
    Returns a node and an array of its services.
    Shared: blocking, consistency, dc, peer, merge-central-config
    Filter: NODE_SERVICE
    Example: /v1/catalog/node-services/db-node
    """


def _write(request: Request, method: str, args: Any) -> HandlerResult:
    return call(request, method, args, lambda _: True)


def _decode(body: bytes, shape: Shape) -> dict[str, Any]:
    """Decode a catalog request body, or raise ``BadRequestError``.

    If the body has a ``Namespace`` field, the error explains that namespaces are a
    Consul Enterprise feature.
    """
    try:
        fields = decode(body, shape)
    except BadRequestError as error:
        if str(error).endswith('unknown field "Namespace"'):
            reason = "Namespaces are a Consul Enterprise feature"
            raise BadRequestError(f"{error} - {reason}") from None
        raise
    fields.pop("WriteRequest", None)
    return fields


def register(request: Request) -> HandlerResult:
    """Register a node, service and checks in the datacenter given in the body."""
    check_edition(request)
    fields = _decode(request.body, _REGISTER)
    fields["Datacenter"] = fields.get("Datacenter") or request.app.options.datacenter
    fields["Token"] = token_of(request)
    args = build(fields, RegisterRequest)
    if args.service is not None:
        validate_ports(args.service)
        native = bool((args.service.connect or {}).get("Native"))
        if problems := native_problems(args.service, native=native):
            raise ConsulError(multi_error(problems))
    return _write(request, "Catalog.Register", args)


def validate_ports(service: NodeService) -> None:
    """Raise ``BadRequestError`` if a service has a port that DNS cannot represent.

    Only the HTTP API checks ports. The RPC endpoint does not, because a Consul agent
    might already have accepted such a service, and a rejection would stop that agent
    from syncing its other services and checks. DNS responses omit invalid ports that
    were registered by RPC.
    """
    problem = port_problem(service.port, service.tagged_addresses)
    if problem:
        raise BadRequestError(f"Invalid service: {problem}")


def deregister(request: Request) -> HandlerResult:
    """Remove a service, a check or a whole node."""
    check_edition(request)
    fields = _decode(request.body, _DEREGISTER)
    fields["Datacenter"] = fields.get("Datacenter") or request.app.options.datacenter
    fields.pop("Address", None)
    fields["Token"] = token_of(request)
    return _write(request, "Catalog.Deregister", build(fields, DeregisterRequest))


def datacenters(request: Request) -> HandlerResult:
    """List the datacenter names. This endpoint does not block and has no index."""
    args = EmptyRequest(token=token_of(request))

    def respond(request: Request, reply: Reply, headers: bytes) -> Response:
        cache = headers[at:] if (at := headers.find(b"X-Cache:")) >= 0 else b""
        return body_response(request, encode(reply.value), cache)

    return read(
        request,
        "Catalog.ListDatacenters",
        args,
        respond,
        cacheable=True,
        discovery=True,
    )


def _wan_node_json(node: Node) -> bytes:
    return node_json(wan_node(node))


def _wan_instance_json(instance: ServiceInstance) -> bytes:
    return instance_json(wan_instance(instance))


def _services_by_id(record: NodeServices | None) -> JsonStream[Any]:
    if record is None:
        return JsonStream((), encode, b"null", b"")
    services = {service.id: service for service in record.services}
    opening = b'{"Node":%b,"Services":{' % node_json(record.node)
    return object_stream(services, service_dict, opening, b"}}")


def _services_as_list(record: NodeServices | None) -> JsonStream[Any]:
    if record is None:
        return JsonStream((), encode, b'{"Node":null,"Services":null}', b"")
    opening = b'{"Node":%b,"Services":[' % node_json(record.node)
    return array_stream(record.services, service_dict, opening, b"]}")


_nodes = by_datacenter(rows_builder(node_json), rows_builder(_wan_node_json))
_services = value_builder(sorted_map)
_instances = by_datacenter(
    rows_builder(instance_json), rows_builder(_wan_instance_json)
)
_node = by_datacenter(
    stream_builder(_services_by_id),
    stream_builder(
        lambda record: _services_by_id(record and wan_node_services(record))
    ),
)
_node_list = by_datacenter(
    stream_builder(_services_as_list),
    stream_builder(
        lambda record: _services_as_list(record and wan_node_services(record))
    ),
)


def nodes(request: Request) -> HandlerResult:
    """List the nodes in the catalog."""
    args = DCSpecificRequest(
        node_meta_filters=node_meta(request),
        source=source_of(request),
        **read_options(request, discovery=True, filtered=True, peered=True),
    )
    return read(request, "Catalog.ListNodes", args, _nodes, discovery=True)


def services(request: Request) -> HandlerResult:
    """Return the names of services with their tags."""
    args = DCSpecificRequest(
        node_meta_filters=node_meta(request),
        **read_options(request, discovery=True, filtered=True, peered=True),
    )
    return read(
        request,
        "Catalog.ListServices",
        args,
        _services,
        discovery=True,
        cacheable=True,
    )


def service_request(
    request: Request,
    *,
    connect: bool = False,
    ingress: bool = False,
    grouped: bool = False,
) -> ServiceSpecificRequest:
    """Build the RPC arguments for a query of a service's instances.

    With ``connect``, the query selects the service's mesh-capable instances. With
    ``ingress``, it selects the ingress gateways that expose the service. With
    ``grouped``, it can select a sameness group.
    """
    tags = request.query.all("tag")
    return ServiceSpecificRequest(
        service_name=required_argument(request, "Missing service name"),
        service_tags=tags or None,
        tag_filter=bool(tags),
        node_meta_filters=node_meta(request),
        connect=connect,
        ingress=ingress,
        merge_central_config=_MERGE in request.query,
        source=source_of(request),
        **read_options(
            request, discovery=True, filtered=True, peered=True, grouped=grouped
        ),
    )


"""
Shared parameters: tag
?tag: Selects the instances that have this tag. If it is repeated, all tags must match.

Shared parameters: merge-central-config
?merge-central-config: Merges `proxy-defaults` and `service-defaults` into the
    configuration of the returned proxies.
"""


def _instances_of(request: Request, connect: bool) -> HandlerResult:
    return read(
        request,
        "Catalog.ServiceNodes",
        service_request(request, connect=connect),
        _instances,
        discovery=True,
        cacheable=True,
    )


def service(request: Request) -> HandlerResult:
    """Return the instances of a service."""
    return _instances_of(request, connect=False)


def connect(request: Request) -> HandlerResult:
    """Return a service's mesh-capable instances: its proxies and native instances."""
    return _instances_of(request, connect=True)


def _node_request(request: Request) -> NodeSpecificRequest:
    return NodeSpecificRequest(
        node=required_argument(request, "Missing node name"),
        overridden=True,
        merge_central_config=_MERGE in request.query,
        **read_options(request, discovery=True, filtered=True, peered=True),
    )


def node(request: Request) -> HandlerResult:
    """Return a node and its services keyed by ID, or null if the node is unknown."""
    args = _node_request(request)
    return read(request, "Catalog.NodeServices", args, _node, discovery=True)


def node_services(request: Request) -> HandlerResult:
    """Return a node with the list of its services."""
    args = _node_request(request)
    return read(request, "Catalog.NodeServiceList", args, _node_list, discovery=True)
