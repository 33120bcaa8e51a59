"""The reads that determine what this cluster tells its peers."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul.endpoints.context import Context
from pyconsul.entry_kinds.exported_services import WILDCARD, ExportedServices
from pyconsul.entry_kinds.mesh import Mesh
from pyconsul.mesh.envoy.addresses import instance_address
from pyconsul.state.memdb.watch import Read
from pyconsul.state.store import StateStore
from pyconsul.state.tables.catalog import SERF_CHECK
from pyconsul.state.tables.declared import CA_CONFIG, CA_ROOTS
from pyconsul.types.catalog_keys import service_key
from pyconsul.types.peering.records import TrustBundle
from pyconsul.types.records import CheckServiceNode
from pyconsul_client.mesh.names import trust_domain
from pyconsul_support.formats.host_port import join_host_port

CONSUL_SERVICE = "consul"
"""The service of the servers, which is never exported."""


def configured_consumers(state: StateStore) -> Read:
    """Read a dict from each name in ``exported-services``, or ``*``, to its peers."""
    read = state.config_entry(ExportedServices.KIND, ExportedServices.NAME)
    services = read.value and ExportedServices.of(read.value.record).services
    consumers: dict[str, set[str]] = {}
    for service in services or ():
        peers = consumers.setdefault(service.name, set())
        for consumer in service.consumers or ():
            if consumer.peer:
                peers.add(consumer.peer.lower())
            elif group := read.depend_on(state.sameness_group(consumer.sameness_group)):
                peers.update(filter(None, group.clusters()))
    read.value = consumers
    return read


def consumers_by_service(state: StateStore) -> Read:
    """Read a dict from each exported service to the names of its peers."""
    read = configured_consumers(state)
    consumers: dict[str, set[str]] = read.value
    if everything := consumers.pop(WILDCARD, None):
        for name in read.depend_on(state.names_of_kind("")):
            consumers.setdefault(name, set()).update(everything)
    read.value = {n: p for n, p in consumers.items() if n.lower() != CONSUL_SERVICE}
    return read


def consumers_of(state: StateStore, service: str) -> Read:
    """Read the set of the peers that can reach a service, also through other chains."""
    read = configured_consumers(state)
    names = {WILDCARD}
    if read.value:
        names.update(map(str.lower, read.depend_on(state.chains_leading_to(service))))
    if service.lower() == CONSUL_SERVICE:
        names.clear()
    consumers: dict[str, set[str]] = read.value
    read.value = {
        p for n, peers in consumers.items() if n.lower() in names for p in peers
    }
    return read


def exported_names(
    state: StateStore, peer: str, all_names: Callable[[], Read] | None = None
) -> Read:
    """Read the sorted names of the services that are exported to a peer.

    ``all_names`` replaces the read of the names that a wildcard stands for.
    """
    read = configured_consumers(state)
    consumers: dict[str, set[str]] = read.value
    names = [name for name, peers in consumers.items() if peer.lower() in peers]
    if WILDCARD in names:
        names += read.depend_on(all_names() if all_names else state.names_of_kind(""))
    by_key = {name.lower(): name for name in names}
    by_key.pop(WILDCARD, None)
    by_key.pop(CONSUL_SERVICE, None)
    read.value = sorted(by_key.values())
    return read


def local_trust_domain(state: StateStore) -> Read:
    """Read this cluster's trust domain, which is empty until the CA is initialized."""
    read = state.table(CA_CONFIG).list()
    read.value = trust_domain(read.value[0].cluster_id) if read.value else ""
    return read


def local_trust_bundle(state: StateStore) -> Read:
    """Read this cluster's ``TrustBundle``, or ``None`` until the CA is initialized."""
    read = state.table(CA_ROOTS).list()
    domain = read.depend_on(local_trust_domain(state))
    pems = [root.root_cert.rstrip("\n") + "\n" for root in read.value]
    is_ready = domain and pems
    read.value = TrustBundle(trust_domain=domain, root_pems=pems) if is_ready else None
    return read


def gateway_addresses(state: StateStore, *, wan: bool) -> Read:
    """Read the mesh gateways' addresses, or ``None`` unless peerings must use them."""
    read = state.config_entry(Mesh.KIND, Mesh.FIXED_NAME)
    if not (read.value and Mesh.of(read.value.record).peers_through_gateways):
        read.value = None
        return read
    read.value = [
        join_host_port(*instance_address(row.record, wan=wan))
        for name in read.depend_on(state.names_of_kind("mesh-gateway"))
        for row in read.depend_on(state.check_service_nodes(service_key(name)))
        if row.record.service.kind == "mesh-gateway"
    ]
    return read


def server_addresses(server: Context) -> Read:
    """Read the addresses at which peers reach the live servers' gRPC TLS ports."""
    gateways = gateway_addresses(server.state, wan=True)
    if gateways.value is not None:
        return gateways
    read = server.state.check_service_nodes(service_key(CONSUL_SERVICE))
    read.depend_on(gateways)
    addresses: list[str] = []
    for row in read.value:
        instance: CheckServiceNode = row.record
        node, port = (
            instance.node,
            (instance.service.meta or {}).get("grpc_tls_port", ""),
        )
        is_alive = any(
            check.check_id == SERF_CHECK and check.status == "passing"
            for check in instance.checks
        )
        if is_alive and port.isdecimal():
            host = (node.tagged_addresses or {}).get("wan") or node.address
            addresses.append(join_host_port(host, int(port)))
    read.value = addresses
    return read
