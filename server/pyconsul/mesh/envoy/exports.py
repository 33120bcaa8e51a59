"""A mesh gateway's configuration for the services that are exported to peers.

The gateway passes TLS through for a TCP service. For an HTTP service, it terminates TLS
so that it can apply the service's routes, which needs a certificate of its own.
"""

from __future__ import annotations

from pyconsul.mesh.envoy import clusters, endpoints, routes, tls
from pyconsul.mesh.envoy.chains import upstream_chain
from pyconsul.mesh.envoy.inputs import MESH_GATEWAY, InputDeniedError, Inputs, Plain
from pyconsul.mesh.envoy.listeners import http, is_http, tcp
from pyconsul.mesh.envoy.principals import forwarded_identity
from pyconsul.mesh.envoy.settings import Upstream
from pyconsul.types.catalog_keys import ScopedName


def resources(inputs: Inputs, service: str) -> list[Plain]:
    """Return the clusters, endpoints and routes for an exported service."""
    to = _upstream(service)
    chain = upstream_chain(inputs, to)
    try:
        built = clusters.of_chain(inputs, MESH_GATEWAY, to)
    except InputDeniedError:
        return []
    built += endpoints.of_chain(inputs, to)
    if is_http(chain.protocol):
        built.append(routes.table(service, [routes.of_chain(chain, service, ["*"])]))
    return built


def filter_chains(inputs: Inputs) -> list[Plain]:
    """Return a filter chain for each exported service and each of its peers."""
    chains: list[Plain] = []
    for service, peers in inputs.exported().items():
        try:
            chains += _service_chains(inputs, service, peers)
        except InputDeniedError:
            continue  # Without mesh:write, the gateway still serves all other traffic.
    return chains


def _service_chains(
    inputs: Inputs, service: str, peers: tuple[str, ...]
) -> list[Plain]:
    chain, here = upstream_chain(inputs, _upstream(service)), inputs.settings.datacenter
    statistics = f"mesh_gateway_local_peered.{service}.default.default.{here}"

    def match(*names: str) -> Plain:
        server_names = [inputs.exported_name(service, peer) for peer in names]
        return {"filter_chain_match": {"server_names": server_names}}

    if not is_http(chain.protocol):
        cluster = routes.action(chain, (chain.nodes or {})[chain.start_node])["cluster"]
        return [match(*peers) | {"filters": [tcp(statistics, cluster)]}]
    manager = http(inputs, statistics, chain.protocol, service)
    manager["typed_config"] |= forwarded_identity("SANITIZE_SET")
    return [
        match(peer)
        | {"filters": [manager], "transport_socket": tls.peering_socket(inputs, trust)}
        for peer, trust in inputs.peers().items()
        if peer in peers
    ]


def _upstream(service: str) -> Upstream:
    return Upstream(ScopedName(service), is_exported=True)
