"""Handlers for ``/v1/health/``."""

from __future__ import annotations

import msgspec

from pyconsul.acl.permissions import (
    BY_INSTANCE,
)
from pyconsul.http.bodies.encoding import check_json, healthy_json
from pyconsul.http.reads import (
    by_datacenter,
    meta_headers,
    node_meta,
    parse_bool,
    read,
    read_options,
    required_argument,
    rows_builder,
    source_of,
)
from pyconsul.http.routes.catalog import service_request
from pyconsul.http.routing import HandlerResult, Request, Routes, text_response
from pyconsul.types.messages import (
    ONLY_PASSING,
    ChecksInStateRequest,
    NodeSpecificRequest,
    Reply,
    ServiceSpecificRequest,
)
from pyconsul.types.records import CheckServiceNode
from pyconsul.types.tagged_addresses import wan_health_entry

_checks = rows_builder(check_json)


def _wan_healthy_json(instance: CheckServiceNode) -> bytes:
    return healthy_json(wan_health_entry(instance))


_instances = by_datacenter(rows_builder(healthy_json), rows_builder(_wan_healthy_json))


def add_routes(routes: Routes) -> None:
    """Add the health routes."""
    routes.add("health/node/", GET=node_checks, acl=BY_INSTANCE)
    """
    GET /v1/health/node/{node}
    Lists the checks of a node and of its services.
    Shared: blocking, consistency, dc, peer
    Filter: HEALTH_CHECK
    Example: /v1/health/node/db-node
    """
    routes.add("health/checks/", GET=service_checks, acl=BY_INSTANCE)
    """
    GET /v1/health/checks/{service}
    Lists the checks of a service's instances.
    Shared: blocking, consistency, dc, peer, near, node-meta
    Filter: HEALTH_CHECK
    Example: /v1/health/checks/orders
    """
    routes.add("health/state/", GET=checks_in_state, acl=BY_INSTANCE)
    """
    GET /v1/health/state/{state}
    Lists the checks whose status is `passing`, `warning` or `critical`, or all checks
    with `any`.
    Shared: blocking, consistency, dc, peer, near, node-meta
    Filter: HEALTH_CHECK
    Example: /v1/health/state/critical
    """
    routes.add("health/service/", GET=service, acl=BY_INSTANCE)
    """
    GET /v1/health/service/{service}
    Lists the instances of a service, each with its node and checks. Use this endpoint
    for service discovery.
    Shared: blocking, consistency, dc, peer, cached, passing, near, node-meta, tag,
        merge-central-config, sameness-group
    Filter: CHECK_SERVICE_NODE
    Example: /v1/health/service/orders?passing
    """
    routes.add("health/connect/", GET=connect, acl=BY_INSTANCE)
    """
    GET /v1/health/connect/{service}
    Lists the proxies and mesh-native instances of a service, each with its node and
    checks.
    Shared: blocking, consistency, dc, peer, cached, passing, near, node-meta, tag,
        merge-central-config, sameness-group
    Filter: CHECK_SERVICE_NODE
    Example: /v1/health/connect/orders
    """
    routes.add("health/ingress/", GET=ingress, acl=BY_INSTANCE)
    """
    GET /v1/health/ingress/{service}
    Lists the ingress gateways that expose a service, each with its node and checks.
    Shared: blocking, consistency, dc, peer, cached, passing, near, node-meta, tag,
        merge-central-config
    Filter: CHECK_SERVICE_NODE
    Example: /v1/health/ingress/orders
    """


def node_checks(request: Request) -> HandlerResult:
    """Return the checks of a node."""
    args = NodeSpecificRequest(
        node=required_argument(request, "Missing node name"),
        overridden=True,
        with_node_drain=True,
        **read_options(request, discovery=True, filtered=True, peered=True),
    )
    return read(request, "Health.NodeChecks", args, _checks, discovery=True)


def service_checks(request: Request) -> HandlerResult:
    """Return the checks of a service."""
    args = ServiceSpecificRequest(
        service_name=required_argument(request, "Missing service name"),
        node_meta_filters=node_meta(request),
        source=source_of(request),
        **read_options(request, discovery=True, filtered=True, peered=True),
    )
    return read(request, "Health.ServiceChecks", args, _checks, discovery=True)


def checks_in_state(request: Request) -> HandlerResult:
    """Return the checks with a given status, or all checks for ``any``."""
    args = ChecksInStateRequest(
        state=required_argument(request, "Missing check state"),
        node_meta_filters=node_meta(request),
        source=source_of(request),
        **read_options(request, discovery=True, filtered=True, peered=True),
    )
    return read(request, "Health.ChecksInState", args, _checks, discovery=True)


def _instances_of(request: Request, args: ServiceSpecificRequest) -> HandlerResult:
    if "passing" in request.query:
        text = request.query.get("passing")
        passing = parse_bool(text) if text else True
        if passing is None:
            response = text_response(400, "Invalid value for ?passing")
            response.headers = meta_headers(Reply(None, 1), b"leader")
            return response
        if passing:
            args = msgspec.structs.replace(args, passing_only=True)
            if args.sameness_group:  # The server needs it to choose the member.
                args = msgspec.structs.replace(args, health_filter_type=ONLY_PASSING)
    return read(
        request,
        "Health.ServiceNodes",
        args,
        _instances,
        discovery=True,
        cacheable=True,
    )


"""
Shared parameters: passing
?passing: Selects the instances whose checks, including those of their node, all pass.

Shared parameters: sameness-group
?sameness-group: Reads from the first member of this
    [sameness group](how-to/mesh/sameness-groups.md) that has a healthy instance.
"""


def service(request: Request) -> HandlerResult:
    """Return the instances of a service, each with its node and health checks."""
    return _instances_of(request, service_request(request, grouped=True))


def connect(request: Request) -> HandlerResult:
    """Return a service's mesh-capable instances: its proxies and native instances."""
    return _instances_of(request, service_request(request, connect=True, grouped=True))


def ingress(request: Request) -> HandlerResult:
    """Return the ingress gateways that expose a service."""
    return _instances_of(request, service_request(request, ingress=True))
