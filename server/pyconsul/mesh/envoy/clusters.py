"""Envoy cluster resources (CDS)."""

from __future__ import annotations

from pyconsul.entry_kinds.http import HTTP_FAMILY
from pyconsul.entry_kinds.service_resolver import LoadBalancer
from pyconsul.mesh.chain_records import CompiledDiscoveryChain, DiscoveryTarget
from pyconsul.mesh.envoy import tls
from pyconsul.mesh.envoy.chains import (
    active_target,
    cluster_name,
    is_direct,
    query_name,
    resolvers,
    targets,
    upstream_chain,
)
from pyconsul.mesh.envoy.imports import imported_service
from pyconsul.mesh.envoy.inputs import (
    ADS,
    COMPLETENESS,
    Completeness,
    Inputs,
    InputUnavailableError,
    Plain,
)
from pyconsul.mesh.envoy.settings import (
    CONNECT_TIMEOUT,
    Upstream,
    parse_custom_json,
    seconds,
)
from pyconsul.types.catalog_keys import ScopedName
from pyconsul.types.mesh import CARoots

CLUSTER = "type.googleapis.com/envoy.config.cluster.v3.Cluster"
_HTTP = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
HTTP2 = frozenset(("http2", "grpc"))
NO_PANIC: Plain = {"healthy_panic_threshold": {}}
"""Keeps Envoy from using unhealthy endpoints when most endpoints are unhealthy."""
_RING_MAX = 8 << 20
"""The largest hash ring size that Envoy accepts."""
_POLICIES = {
    "random": "RANDOM",
    "ring_hash": "RING_HASH",
    "maglev": "MAGLEV",
    "least_request": "LEAST_REQUEST",
}


def _cluster(name: str, discovery: str, timeout: int, **more: object) -> Plain:
    head = {"@type": CLUSTER, "name": name, "type": discovery}
    return {**head, "connect_timeout": seconds(timeout), **more}


def _inline_endpoints(name: str, members: list[Plain]) -> Plain:
    return {"cluster_name": name, "endpoints": [{"lb_endpoints": members}]}


def eds_cluster(name: str, timeout: int, **more: object) -> Plain:
    """Return a cluster whose endpoints are delivered by EDS."""
    defaults: Plain = {
        "eds_cluster_config": {"eds_config": ADS},
        "outlier_detection": {},
    }
    return _cluster(name, "EDS", timeout, **defaults | more)


def static_cluster(name: str, timeout: int, place: Plain, **more: object) -> Plain:
    """Return a static Envoy cluster whose only endpoint is the address ``place``.

    ``timeout`` is the connect timeout in nanoseconds.
    """
    endpoints = _inline_endpoints(name, [{"endpoint": {"address": place}}])
    return _cluster(name, "STATIC", timeout, load_assignment=endpoints, **more)


def original_dst_cluster(
    name: str, timeout: int = CONNECT_TIMEOUT, **more: object
) -> Plain:
    """Return a cluster that connects to each connection's original destination."""
    return _cluster(name, "ORIGINAL_DST", timeout, lb_policy="CLUSTER_PROVIDED", **more)


def dns_cluster(
    name: str,
    timeout: int,
    members: list[Plain],
    *,
    is_strict: bool = False,
    **more: object,
) -> Plain:
    """Return a cluster whose endpoints are host names that Envoy resolves.

    If ``is_strict`` is true, Envoy uses all addresses of a name instead of the first.
    """
    # LOGICAL_DNS allows only one endpoint. STRICT_DNS also accepts IP addresses.
    is_single = len(members) == 1
    return _cluster(
        name,
        "LOGICAL_DNS" if is_single and not is_strict else "STRICT_DNS",
        timeout,
        dns_refresh_rate="10s",
        dns_lookup_family="V4_ONLY" if is_single else "V4_PREFERRED",
        outlier_detection={},
        load_assignment=_inline_endpoints(name, members),
        **more,
    )


def protocol_options(protocol: str, *, follows_caller: bool = False) -> Plain:
    """Return the cluster options that enable HTTP/2, if the protocol needs it.

    With ``follows_caller``, a request that arrives in HTTP/1.1 is forwarded as such.
    """
    if protocol not in HTTP2:
        return {}
    http2: Plain = {"http2_protocol_options": {}}
    options: Plain = {"@type": f"type.googleapis.com/{_HTTP}"}
    if follows_caller:
        options["use_downstream_protocol_config"] = http2 | {
            "http_protocol_options": {}
        }
    else:
        options["explicit_http_config"] = http2
    return {"typed_extension_protocol_options": {_HTTP: options}}


# -- chains


def of_chain(inputs: Inputs, caller: str, upstream: Upstream) -> list[Plain]:
    """Return the Envoy clusters for an upstream's discovery chain.

    The clusters use the leaf certificate of the service ``caller`` as their client
    certificate.
    """
    chain = upstream_chain(inputs, upstream)
    if upstream.cluster_json and is_direct(chain):
        return [_custom_cluster(inputs, caller, upstream, chain)]
    clusters: list[Plain] = []
    for node in resolvers(chain):
        all_targets = targets(chain, node)
        name = cluster_name(chain, all_targets[0])
        timeout = node.resolver.connect_timeout if node.resolver else 0
        options = _limits(upstream) | protocol_options(chain.protocol)
        # A mesh gateway passes the TLS connections of peers through, except for HTTP.
        if not upstream.is_exported or chain.protocol in HTTP_FAMILY:
            active = active_target(inputs, all_targets, upstream) or all_targets[0]
            options["transport_socket"] = _socket(inputs, caller, active, all_targets)
        if upstream.peer:  # As in Consul (observed).
            options["outlier_detection"].setdefault("max_ejection_percent", 100)
        clusters.append(
            eds_cluster(
                name,
                timeout,
                **options,
                **load_balancing(node.load_balancer),
                common_lb_config=NO_PANIC,
                alt_stat_name=name,
            )
        )
    return clusters


def _socket(
    inputs: Inputs,
    caller: str,
    active: DiscoveryTarget,
    all_targets: list[DiscoveryTarget],
) -> Plain:
    """Return the TLS settings of a cluster that now sends its traffic to ``active``."""
    if active.peer and (service := imported_service(inputs, active.destination)):
        return tls.upstream_socket(
            inputs, caller, service.uris, service.sni, service.trust
        )
    uris = [
        inputs.uri(target.destination, target.datacenter)
        for target in all_targets
        if not target.peer
    ]
    # A peer's service that cannot be reached must match no certificate.
    return tls.upstream_socket(inputs, caller, uris or [active.id], active.sni)


def _custom_cluster(
    inputs: Inputs, caller: str, upstream: Upstream, chain: CompiledDiscoveryChain
) -> Plain:
    target = targets(chain, next(resolvers(chain)))[0]
    socket = _socket(inputs, caller, target, [target])
    given = custom_cluster(upstream.cluster_json, "envoy_cluster_json")
    return {**given, "transport_socket": socket}


def custom_cluster(given: str, name: str) -> Plain:
    """Return an Envoy cluster from the user-supplied JSON text ``given``.

    ``name`` is the name of the proxy setting that holds the JSON, for error messages.
    Raise ``ValueError`` if the JSON is invalid.
    """
    return {**parse_custom_json(given, name), "@type": CLUSTER}


def of_query(inputs: Inputs, caller: str, upstream: Upstream) -> list[Plain]:
    """Return the Envoy cluster for a prepared query upstream, in a one-item list."""
    name = query_name(inputs, upstream)
    options = _limits(upstream) | protocol_options(upstream.protocol)
    try:
        result = inputs.query(upstream.name, upstream.datacenter)
    except InputUnavailableError:
        result, options[COMPLETENESS] = None, Completeness.PLACEHOLDER
    services = [
        instance.service.proxy_destination or instance.service.service
        for instance in (result.nodes if result else ())
    ]
    services = services or [result.service if result else upstream.name]
    datacenter = result.datacenter if result else upstream.datacenter
    uris = [inputs.uri(ScopedName(service), datacenter) for service in sorted(services)]
    socket = tls.upstream_socket(inputs, caller, uris, name)
    if upstream.cluster_json:
        given = custom_cluster(upstream.cluster_json, "envoy_cluster_json")
        state = {key: options[key] for key in options if key == COMPLETENESS}
        return [given | state | {"transport_socket": socket}]
    timeout = upstream.timeout or CONNECT_TIMEOUT
    return [eds_cluster(name, timeout, **options, transport_socket=socket)]


def _limits(upstream: Upstream) -> Plain:
    limits = {"thresholds": [dict(upstream.limits)]} if upstream.limits else {}
    return {"circuit_breakers": limits, "outlier_detection": dict(upstream.outliers)}


def load_balancing(balancer: LoadBalancer | None) -> Plain:
    """Return the cluster fields for a resolver's load balancer."""
    if balancer is None or balancer.policy not in _POLICIES:
        return {}
    fields: Plain = {"lb_policy": _POLICIES[balancer.policy]}
    ring, least = balancer.ring_hash_config, balancer.least_request_config
    if balancer.policy == "ring_hash" and ring is not None:
        least_size, most = ring.minimum_ring_size, ring.maximum_ring_size
        sizes = {
            "minimum_ring_size": min(least_size, most or least_size),
            "maximum_ring_size": most,
        }
        fields["ring_hash_lb_config"] = {
            name: size for name, size in sizes.items() if 0 < size <= _RING_MAX
        }
    if balancer.policy == "least_request" and least is not None:
        count = {"choice_count": max(least.choice_count, 2)}  # Envoy's minimum is 2
        fields["least_request_lb_config"] = count if least.choice_count else {}
    return fields


def roots_of(roots: CARoots) -> str:
    """Return all CA root certificates as one PEM bundle, with the active root first."""
    listed = sorted(roots.roots or (), key=lambda root: not root.active)
    return "".join(root.root_cert.strip() + "\n" for root in listed)
