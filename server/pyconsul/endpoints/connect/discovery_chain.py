"""The ``DiscoveryChain`` endpoint, which compiles a service's routing graph."""

from __future__ import annotations

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.connect.ca import CAContext
from pyconsul.mesh.chain import CompileRequest
from pyconsul.mesh.chain_records import DiscoveryChain, DiscoveryChainRequest
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.declared import CA_CONFIG
from pyconsul.types.catalog_keys import service_key
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul_client.mesh.names import trust_domain


def get(server: CAContext, args: DiscoveryChainRequest, authz: Authorizer) -> Read:
    """``DiscoveryChain.Get``: compile and return a service's discovery chain.

    The service does not have to be registered in the catalog.
    """
    server.ca.check_enabled()
    if not args.name:
        raise ConsulError("Must provide service name")
    if not (authz.allows_all or authz.service_read(args.name)):
        raise PermissionDeniedError
    if args.evaluate_in_partition not in (None, "default"):
        raise ConsulError("EvaluateInPartition: only the default partition exists")
    config = server.ca.config()
    request = CompileRequest(
        service=args.name,
        datacenter=args.evaluate_in_datacenter or server.options.datacenter,
        here=server.options.datacenter,
        trust_domain="" if config is None else trust_domain(config.cluster_id),
        protocol=args.override_protocol,
        connect_timeout=args.override_connect_timeout,
        mesh_gateway=args.override_mesh_gateway.mode,
        partition=args.evaluate_in_partition or "",
    )
    read = server.state.discovery_chain(request)
    read.depend_on(server.state.table(CA_CONFIG).list())  # It has the trust domain.
    chain = read.value.compiled
    if request.datacenter == request.here:
        table, key = server.state.virtual_ips, service_key(args.name)
        read.depend_on(table.read(key))
        if (row := table.find(key)) is not None:
            chain = replace(
                chain,
                auto_virtual_ips=[
                    *filter(None, [server.state.virtual_ips.range.address(row.offset)])
                ],
                manual_virtual_ips=[*row.manual] or None,
            )
    read.value = DiscoveryChain(chain=chain, entries=read.value.entries)
    return read


HANDLERS = {"DiscoveryChain.Get": get}
