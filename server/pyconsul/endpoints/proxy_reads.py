"""The reads of registrations, destinations and peers that configure proxies."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.catalog import can_read_instance
from pyconsul.endpoints.central_config import CentralConfig
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.peering import exports
from pyconsul.entry_kinds.ingress_gateway import IngressGateway
from pyconsul.entry_kinds.terminating_gateway import TerminatingGateway
from pyconsul.lib.timeslice import LazyValue, SlicedWork
from pyconsul.mesh.proxy_settings import configured
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.peerings import PEERINGS
from pyconsul.types.catalog_keys import Scope
from pyconsul.types.errors import BadRequestError, ConsulError, PermissionDeniedError
from pyconsul.types.internal import CatalogProxy, CatalogProxyRequest
from pyconsul.types.mesh import PeeredName, ServiceName
from pyconsul.types.messages import DCSpecificRequest, ServiceSpecificRequest
from pyconsul.types.peering.records import Peering


def catalog_proxy(
    server: Context, args: CatalogProxyRequest, authz: Authorizer
) -> Read:
    """``Internal.CatalogProxy``: return one proxy with its central configuration."""
    if not (args.node or args.node_id):
        raise BadRequestError("Node ID or name required to lookup the service")
    read = server.state.node_service(args.node, args.node_id, args.service_id)
    node, service = read.value
    if service is None:
        read.value = CatalogProxy(has_node=node is not None)
        return read
    if not authz.service_read(service.service):
        raise PermissionDeniedError
    central = CentralConfig(server, read).settings(service)

    # A change to another instance repeats the read, but usually not the reply.
    def merge() -> SlicedWork[CatalogProxy]:
        yield
        merged = service if central is None else configured(service, central)
        if node.locality and not merged.locality:
            merged = replace(merged, locality=node.locality)
        return CatalogProxy(has_node=True, node=node.node, service=merged)

    read.value = LazyValue(merge())
    return read


def service_gateways(
    server: Context, args: ServiceSpecificRequest, authz: Authorizer
) -> Read:
    """``Internal.ServiceGateways``: return the instances of a service's gateways."""
    if not args.service_name:
        raise ConsulError("Must provide gateway name")
    if not authz.service_read(args.service_name):
        raise PermissionDeniedError
    if args.service_kind == TerminatingGateway.KIND:
        read = server.state.terminating_nodes(args.service_key)
    elif args.service_kind == IngressGateway.KIND:
        read = server.state.ingress_nodes(args.service_key)
    else:
        raise ConsulError("ServiceKind must be terminating-gateway or ingress-gateway")
    read.value = [row for row in read.value if can_read_instance(authz, row.record)]
    return read


def peered_upstreams(
    server: Context, args: DCSpecificRequest, authz: Authorizer
) -> Read:
    """``Internal.PeeredUpstreams``: list the mesh services that peers export."""
    if not authz.can_write_any("service"):
        raise PermissionDeniedError
    read = server.state.table(PEERINGS).list()
    names: list[PeeredName] = []
    for peer in _active_names(read.value):
        names += [
            PeeredName(service_name=ServiceName(name=name), peer=peer)
            for name in read.depend_on(server.state.mesh_services(Scope(peer)))
        ]
    read.value = names
    return read


def exported_services(server: Context, args: Any, authz: Authorizer) -> Read:
    """``Internal.ExportedPeeredServices``: map each peer to its mesh services."""
    state = server.state
    read = state.table(PEERINGS).list()
    peers = _active_names(read.value)
    read.value = by_peer = dict[str, list[ServiceName]]()
    if not peers:
        return read
    in_mesh = [
        *read.depend_on(state.mesh_services()),
        *read.depend_on(state.virtual_services()),
    ]
    visible = {name.lower() for name in in_mesh if authz.service_read(name)}
    consumers: dict[str, set[str]] = read.depend_on(exports.consumers_by_service(state))
    for peer in peers:
        names = [
            ServiceName(name=name)
            for name in sorted(consumers)
            if peer in consumers[name] and name.lower() in visible
        ]
        if names:
            by_peer[peer] = names
    return read


def exported_to_peer(
    server: Context, args: DCSpecificRequest, authz: Authorizer
) -> Read:
    """``Internal.ExportedServicesForPeer``: list the services exported to one peer."""
    if not args.peer_name:
        raise ConsulError("must provide PeerName")
    read = exports.exported_names(server.state, args.peer_name)
    read.value = [
        ServiceName(name=name) for name in read.value if authz.service_read(name)
    ]
    return read


def _active_names(peerings: list[Peering]) -> list[str]:
    return sorted(peering.name.lower() for peering in peerings if peering.is_active)


HANDLERS = {
    "Internal.CatalogProxy": catalog_proxy,
    "Internal.ExportedPeeredServices": exported_services,
    "Internal.ExportedServicesForPeer": exported_to_peer,
    "Internal.PeeredUpstreams": peered_upstreams,
    "Internal.ServiceGateways": service_gateways,
}
