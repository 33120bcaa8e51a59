"""Handlers for the gateway and federation state endpoints of ``/v1/internal/``."""

from __future__ import annotations

from functools import partial
from typing import Any

import msgspec

from pyconsul.acl.permissions import (
    BY_INSTANCE,
    OPERATOR_READ,
)
from pyconsul.calls.methods import rpc_acl
from pyconsul.http.bodies.decoding import STRING, Shape, decode, list_of
from pyconsul.http.bodies.encoding import healthy_dict, json_response
from pyconsul.http.reads import (
    call,
    meta_fields,
    read,
    read_options,
    required_argument,
    value_builder,
    write_options,
)
from pyconsul.http.routes.intentions import intention_dicts
from pyconsul.http.routes.ui.data import no_instances, summaries
from pyconsul.http.routing import HandlerResult, Request, Response, Routes
from pyconsul.types.config_entries import GatewayService
from pyconsul.types.gotime import time_text
from pyconsul.types.intentions import (
    NAMESPACE,
    IntentionMatchEntry,
    IntentionQueryMatch,
    IntentionQueryRequest,
)
from pyconsul.types.mesh import (
    FederationState,
    ManualIPsRequest,
    ServiceInfo,
)
from pyconsul.types.messages import (
    DCSpecificRequest,
    Reply,
    Row,
    ServiceSpecificRequest,
)
from pyconsul.types.records import CheckServiceNode

_INGRESS = "ingress-gateway"
_MANUAL_IPS = Shape({"Service": STRING, "ManualVIPs": list_of(STRING)})


def add_routes(routes: Routes) -> None:
    """Add the internal gateway and federation state routes."""
    routes.add(
        "internal/ui/gateway-services-nodes/",
        GET=gateway_services,
        acl=rpc_acl("Internal.GatewayServiceDump"),
    )
    """
    GET /v1/internal/ui/gateway-services-nodes/{gateway}
    Summarizes each service behind a gateway.
    Shared: blocking, consistency, dc
    Example: /v1/internal/ui/gateway-services-nodes/inbound
    """
    routes.add(
        "internal/ui/gateway-intentions/",
        GET=gateway_intentions,
        acl=rpc_acl("Internal.GatewayIntentions"),
    )
    """
    GET /v1/internal/ui/gateway-intentions/{gateway}
    Lists the intentions whose destination is behind a terminating gateway.
    Shared: blocking, consistency, dc
    Example: /v1/internal/ui/gateway-intentions/outbound
    """
    routes.add("internal/federation-states", GET=federation_states, acl=OPERATOR_READ)
    """
    GET /v1/internal/federation-states
    Lists the federation state of each datacenter.
    Shared: blocking, consistency, dc
    Example: /v1/internal/federation-states
    """
    routes.add(
        "internal/federation-states/mesh-gateways", GET=mesh_gateways, acl=BY_INSTANCE
    )
    """
    GET /v1/internal/federation-states/mesh-gateways
    Returns the mesh gateways, keyed by datacenter.
    Shared: blocking, consistency, dc
    Example: /v1/internal/federation-states/mesh-gateways
    """
    routes.add("internal/federation-state/", GET=federation_state, acl=OPERATOR_READ)
    """
    GET /v1/internal/federation-state/{datacenter}
    Returns the federation state of a datacenter, or status 404.
    Shared: blocking, consistency, dc
    Example: /v1/internal/federation-state/dc9
    """
    routes.add(
        "internal/service-virtual-ip",
        PUT=assign_virtual_ips,
        acl=rpc_acl("Internal.AssignManualServiceVIPs"),
    )
    """
    PUT /v1/internal/service-virtual-ip
    Replaces the manual virtual IPs of a service, of which there can be eight. The
    discovery chain shows them as `ManualVirtualIPs`, and the assigned address as
    `AutoVirtualIPs`.
    Shared: dc
    Example: /v1/internal/service-virtual-ip {"Service": "orders", "ManualVIPs":
        ["127.0.9.1"]}
    """


def assign_virtual_ips(request: Request) -> HandlerResult:
    """Replace the manual virtual IPs of a service."""
    body = decode(request.body, _MANUAL_IPS)
    args = ManualIPsRequest(
        service=body.get("Service") or "",
        manual_vips=body.get("ManualVIPs"),
        **write_options(request),
    )
    return call(request, "Internal.AssignManualServiceVIPs", args, msgspec.to_builtins)


# -- gateways


def gateway_services(request: Request) -> HandlerResult:
    """Return a summary of each service behind a gateway, sorted by service name."""
    args = ServiceSpecificRequest(
        service_name=required_argument(request, "Missing gateway name"),
        **read_options(request),
    )
    options = request.app.options
    datacenter = args.datacenter or options.datacenter
    convert = partial(
        _linked_summaries, datacenter=datacenter, domain=options.dns_domain
    )
    return read(request, "Internal.GatewayServiceDump", args, value_builder(convert))


def _linked_summaries(
    infos: list[ServiceInfo], datacenter: str, domain: str
) -> list[dict[str, Any]]:
    rows = [
        Row(CheckServiceNode(node=info.node, service=info.service, checks=info.checks))
        for info in infos
        if info.node is not None and info.service is not None
    ]
    by_name = {summary["Name"]: summary for summary in summaries(rows)}
    # Every instance repeats its service's gateway link, so remove duplicates.
    linked = {
        (info.gateway_service.service, info.gateway_service.port): info.gateway_service
        for info in infos
        if info.gateway_service is not None
    }
    for _, links in sorted(linked.items()):
        name = links.service
        summary = by_name.setdefault(name, no_instances(name, datacenter))
        addresses: list[str] = summary["GatewayConfig"].setdefault("Addresses", [])
        addresses.extend(_addresses(links, datacenter, domain))
    for summary in by_name.values():
        del summary["ConnectedWithProxy"], summary["ConnectedWithGateway"]
        if not summary["GatewayConfig"].get("Addresses"):
            summary["GatewayConfig"] = {}
    return [by_name[name] for name in sorted(by_name)]


def _addresses(link: GatewayService, datacenter: str, domain: str) -> list[str]:
    """Return each ``host:port`` at which an ingress gateway exposes a service."""
    if link.gateway_kind != _INGRESS:
        return []
    hosts = link.hosts or [f"{link.service}.ingress.{datacenter}.{domain}"]
    return [f"{host}:{link.port}" for host in hosts]


def gateway_intentions(request: Request) -> HandlerResult:
    """Return the intentions whose destination is behind a terminating gateway."""
    entry = IntentionMatchEntry(
        namespace=NAMESPACE, name=required_argument(request, "Missing gateway name")
    )
    match = IntentionQueryMatch(type="destination", entries=[entry])
    args = IntentionQueryRequest(match=match, **read_options(request))
    return read(request, "Internal.GatewayIntentions", args, _intentions)


_intentions = value_builder(intention_dicts)


# -- federation


def _state_dict(state: FederationState) -> dict[str, Any]:
    gateways = [healthy_dict(gateway) for gateway in state.mesh_gateways]
    return {
        "Datacenter": state.datacenter,
        "MeshGateways": gateways or None,
        "UpdatedAt": time_text(state.updated_at),
        "PrimaryModifyIndex": state.primary_modify_index,
        "CreateIndex": state.create_index,
        "ModifyIndex": state.modify_index,
    }


def _state_dicts(states: list[FederationState]) -> list[dict[str, Any]]:
    return [_state_dict(state) for state in states]


def _gateways_dict(by_datacenter: dict[str, list[CheckServiceNode]]) -> dict[str, Any]:
    return {
        name: [healthy_dict(gateway) for gateway in by_datacenter[name]]
        for name in sorted(by_datacenter)
    }


_states = value_builder(_state_dicts)
_mesh_gateways = value_builder(_gateways_dict)


def federation_states(request: Request) -> HandlerResult:
    """List the federation states of all datacenters."""
    args = DCSpecificRequest(**read_options(request))
    return read(request, "FederationState.List", args, _states)


def mesh_gateways(request: Request) -> HandlerResult:
    """Return the mesh gateways of every datacenter."""
    args = DCSpecificRequest(**read_options(request))
    return read(request, "FederationState.ListMeshGateways", args, _mesh_gateways)


def federation_state(request: Request) -> HandlerResult:
    """Return the federation state of one datacenter, or a 404."""
    name = required_argument(request, "Missing datacenter name")
    args = DCSpecificRequest(**read_options(request))

    def respond(request: Request, reply: Reply, headers: bytes) -> Response:
        states: list[FederationState] = reply.value or []
        state = next((one for one in states if one.datacenter == name), None)
        if state is None:
            return Response(404, headers=headers)
        meta = meta_fields(reply, reply.consistency)
        body = {"State": _state_dict(state), **meta}
        return json_response(request, body, headers)

    # No form of ``FederationState.Get`` suits the servers of both Consul and 0.11.
    return read(request, "FederationState.List", args, respond)
