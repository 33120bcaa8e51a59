"""Handler for ``/v1/internal/ui/service-topology``: upstreams and downstreams."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from pyconsul.calls.methods import rpc_acl
from pyconsul.http.reads import read, read_options, required_argument, value_builder
from pyconsul.http.routes.ui.data import summaries
from pyconsul.http.routing import HandlerResult, Request, Routes
from pyconsul.types.errors import BadRequestError
from pyconsul.types.messages import Row, ServiceSpecificRequest
from pyconsul.types.records import CheckServiceNode
from pyconsul.types.topology import (
    IndexedServiceTopology,
    IntentionDecisionSummary,
    ServiceTopology,
)

_KINDS = ("", "ingress-gateway")


def add_routes(routes: Routes) -> None:
    """Add the service topology route."""
    routes.add(
        "internal/ui/service-topology/",
        GET=topology,
        acl=rpc_acl("Internal.ServiceTopology"),
    )
    """
    GET /v1/internal/ui/service-topology/{service}
    Returns a service's upstreams and downstreams, and whether intentions allow each
    connection. `Source` gives the reason for each: a declared upstream or gateway
    (`proxy-registration`), config entries (`routing-config`), or what lets a
    transparent proxy connect (`specific-intention`, `wildcard-intention`,
    `default-allow`).
    ?kind: Required. Empty for a service, or `ingress-gateway`.
    Shared: blocking, consistency, dc
    Example: /v1/internal/ui/service-topology/orders?kind=
    """


def topology(request: Request) -> HandlerResult:
    """Return a service's upstreams and downstreams with their intention decisions."""
    options = read_options(request)
    name = required_argument(request, "Missing service name")
    if "kind" not in request.query:
        raise BadRequestError("Missing service kind")
    kind = request.query.get("kind") or ""
    if kind not in _KINDS:
        raise BadRequestError(f'Unsupported service kind "{kind}"')
    args = ServiceSpecificRequest(service_name=name, service_kind=kind, **options)
    return read(request, "Internal.ServiceTopology", args, _as_json)


def _topology_dict(result: IndexedServiceTopology) -> dict[str, Any]:
    around = result.service_topology or ServiceTopology()
    return {
        "Protocol": around.metrics_protocol,
        "TransparentProxy": around.transparent_proxy,
        "Upstreams": _neighbours(
            around.upstreams, around.upstream_sources, around.upstream_decisions
        ),
        "Downstreams": _neighbours(
            around.downstreams, around.downstream_sources, around.downstream_decisions
        ),
        "FilteredByACLs": result.filtered_by_acls,
    }


_as_json = value_builder(_topology_dict)


def _neighbours(
    instances: Iterable[CheckServiceNode] | None,
    sources: Mapping[str, str] | None,
    decisions: Mapping[str, IntentionDecisionSummary] | None,
) -> list[dict[str, Any]]:
    """Return a summary of each upstream or downstream service for the topology page.

    ``instances`` are the instances of those services and of their proxies. ``sources``
    maps each service name to the reason why it is in the topology. ``decisions`` maps
    each name to whether intentions allow the connection. The summaries include both
    values.
    """
    instances, sources, decisions = instances or (), sources or {}, decisions or {}
    transparent = {
        instance.service.proxy_destination
        for instance in instances
        if instance.service.proxy_config.is_transparent
    }
    neighbours: list[dict[str, Any]] = []
    for summary in summaries(Row(instance) for instance in instances):
        name = summary["Name"]
        if name not in sources:  # a proxy
            continue
        del summary["ConnectedWithProxy"], summary["ConnectedWithGateway"]
        decision = decisions.get(name, IntentionDecisionSummary())
        summary |= {
            "TransparentProxy": name in transparent,
            "Source": sources[name],
            "Intention": decision,
        }
        neighbours.append(summary)
    return neighbours
