"""Envoy configuration for sidecar proxies: inbound and upstream listeners."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable

from pyconsul.entry_kinds.mesh import Mesh
from pyconsul.entry_kinds.proxies import UINT32_MAX
from pyconsul.entry_kinds.proxy_defaults import ProxyDefaults
from pyconsul.entry_kinds.service_defaults import ServiceDefaults
from pyconsul.entry_kinds.service_resolver import ServiceResolver
from pyconsul.mesh.chain_records import CompiledDiscoveryChain
from pyconsul.mesh.envoy import (
    client_identity,
    clusters,
    destinations,
    endpoints,
    jwt_authn,
    rate_limits,
    rbac,
    routes,
    tls,
)
from pyconsul.mesh.envoy.addresses import address, is_ip, pipe, prefix
from pyconsul.mesh.envoy.chains import (
    cluster_name,
    is_direct,
    query_name,
    resolvers,
    targets,
    upstream_chain,
)
from pyconsul.mesh.envoy.clusters import HTTP2
from pyconsul.mesh.envoy.extensions.aws_lambda import upstream_clusters
from pyconsul.mesh.envoy.fragments import Fragment
from pyconsul.mesh.envoy.inputs import (
    ROUTED_TO,
    Exposed,
    Inputs,
    Plain,
    Proxy,
    none_if_denied,
)
from pyconsul.mesh.envoy.listeners import (
    EXPOSED_PREFIX,
    HTTP_MANAGER,
    ORIGINAL_DST,
    balancing,
    connection_limit,
    custom_listener,
    http,
    is_http,
    listener,
    listener_filters,
    tcp,
    tcp_listener,
)
from pyconsul.mesh.envoy.settings import (
    CONNECT_TIMEOUT,
    Upstream,
    milliseconds,
    parse_custom_json,
    protocol,
    seconds,
    upstream,
)
from pyconsul.mesh.proxy_keys import PORT_MAX, as_number, number, text
from pyconsul.types.catalog_keys import ScopedName
from pyconsul.types.durations import MILLISECOND
from pyconsul.types.intentions import WILDCARD
from pyconsul.types.proxy_config import PERMISSIVE, ProxyConfig, TransparentProxyConfig
from pyconsul.types.records import CheckServiceNode
from pyconsul.types.tagged_addresses import ASSIGNED_VIRTUAL, VIRTUAL
from pyconsul.types.wire_fields import decode_block

_LOCAL = "local_app"
_PUBLIC = "public_listener"
_ORIGINAL = "original-destination"
_OUTBOUND_PORT = 15001
_NAME = re.compile(r"[^a-zA-Z0-9]+")


def parts(inputs: Inputs, proxy: Proxy) -> list[Fragment]:
    """Return the functions (fragments) that build a sidecar proxy's xDS resources."""
    settings = proxy.settings
    name, gateway = settings.destination_service_name, settings.mesh_gateway.mode
    given = [upstream(to, gateway) for to in settings.upstreams or ()]
    explicit = [to for to in given if to.port or to.socket]
    # A new Envoy's listeners wait for the first fragment.
    fragments = [Fragment(_public, (proxy,)), Fragment(_local, (proxy,))]
    fragments.append(Fragment(jwt_authn.key_server_clusters, (name,)))
    for to in explicit:
        fragments += explicit_upstream_fragments(name, to)
    if settings.is_transparent:
        fragments += _transparent_fragments(inputs, settings, given, explicit)
    return fragments


def _transparent_fragments(
    inputs: Inputs,
    settings: ProxyConfig,
    given: list[Upstream],
    explicit: list[Upstream],
) -> list[Fragment]:
    """Return the fragments for the services that have no listener of their own."""
    name, anything = settings.destination_service_name, ScopedName(WILDCARD)
    central = {to.destination: to for to in given if to not in explicit}
    named = {
        to.destination: to for to in explicit if not (to.datacenter or to.is_query)
    }
    defaults = central.get(anything) or Upstream(
        anything, gateway=settings.mesh_gateway.mode
    )
    if (
        defaults.protocol
    ):  # The protocol of proxy-defaults must not override a service's.
        config = inputs.entry(ServiceDefaults, name).upstream_config
        if not (config and config.defaults and config.defaults.protocol):
            defaults = defaults._replace(protocol="")

    def settings_of(service: ScopedName) -> Upstream:
        return central.get(service) or defaults._replace(destination=service)

    reachable = tuple(map(ScopedName, sorted(inputs.reachable(name))))
    implied = tuple(settings_of(to) for to in reachable if to not in named)
    imported = tuple(settings_of(to) for to in inputs.imported() if to not in named)
    outside = tuple(inputs.destinations(name))
    fragments: list[Fragment] = []
    for to in (*implied, *imported):
        fragments += [*upstream_fragments(name, to), _route_fragment(to)]
    for service in reachable:
        to = _reach(named.get(service) or settings_of(service))
        fragments.append(Fragment(direct_cluster, (name, to)))
    fragments += [Fragment(destinations.gateway_clusters, (name, to)) for to in outside]
    port = settings.transparent_proxy.outbound_listener_port
    port = port if 0 < port <= UINT32_MAX else _OUTBOUND_PORT
    return [
        *fragments,
        Fragment(_outbound, (port, implied, reachable, imported, outside)),
    ]


# -- inbound


def _local(inputs: Inputs, proxy: Proxy) -> list[Plain]:
    """Return the Envoy clusters through which a sidecar reaches its local application.

    They include the clusters for the HTTP paths that the sidecar exposes without mTLS.
    """
    settings, config = proxy.settings, proxy.config
    timeout = milliseconds(config, "local_connect_timeout_ms")
    host = settings.local_service_address or "127.0.0.1"
    path = settings.local_service_socket_path
    own = text(config, "envoy_local_cluster_json")
    place = pipe(path) if path else address(host, settings.local_service_port)
    limits: Plain = {}
    if most := number(config, "max_inbound_connections"):  # Envoy's default is 1024.
        limits["circuit_breakers"] = {"thresholds": [{"max_connections": most}]}
    more = limits | clusters.protocol_options(protocol(config), follows_caller=True)
    resources = [
        clusters.custom_cluster(own, "envoy_local_cluster_json")
        if own
        else clusters.static_cluster(_LOCAL, timeout, place, **more)
    ]
    for exposed in _exposed(inputs, proxy):
        if not _uses_local_cluster(exposed, proxy):
            name = f"exposed_cluster_{exposed.local}"
            is_socket = path and not exposed.for_checks
            place = pipe(path) if is_socket else address(host, exposed.local)
            more = limits | clusters.protocol_options(exposed.protocol)
            resources.append(clusters.static_cluster(name, timeout, place, **more))
    return resources


def _public(inputs: Inputs, proxy: Proxy) -> list[Plain]:
    """Return a sidecar's Envoy listeners for inbound traffic.

    These are the public mTLS listener and one listener for each HTTP path that the
    sidecar exposes without mTLS.
    """
    config, service = proxy.config, proxy.settings.destination_service_name
    host = text(config, "bind_address") or proxy.service.address or "0.0.0.0"
    port = number(config, "bind_port", PORT_MAX) or proxy.service.port
    socket = tls.downstream_socket(inputs, service, protocol(config))
    own = text(config, "envoy_public_listener_json")
    if own:
        given = parse_custom_json(own, "envoy_public_listener_json")
        public = _secure_listener(
            inputs, custom_listener(inputs, given), service, socket
        )
    else:
        limit = connection_limit(number(config, "max_inbound_connections"))
        *checks, forward = _inbound_filters(inputs, config, service)
        filters = [*checks, *limit, forward]  # Denied connections do not count.
        chains: list[Plain] = [{"filters": filters, "transport_socket": socket}]
        more = balancing(text(config, "balance_inbound_connections"))
        if plain_port := _permissive_port(proxy.settings):
            chains.append(
                {
                    "filter_chain_match": {"destination_port": plain_port},
                    "filters": [*limit, tcp(f"permissive_{_PUBLIC}", _LOCAL)],
                }
            )
            more["listener_filters"] = listener_filters(ORIGINAL_DST)
        public = tcp_listener(
            _PUBLIC, host, port, chains, traffic_direction="INBOUND", **more
        )
    return [
        public,
        *(_expose(inputs, path, host, proxy) for path in _exposed(inputs, proxy)),
    ]


def _permissive_port(settings: ProxyConfig) -> int:
    """Return the port on which a sidecar accepts connections without mTLS.

    This is the application's own port if the sidecar is a transparent proxy in
    permissive mTLS mode. For any other sidecar, return 0.
    """
    is_permissive = settings.is_transparent and settings.mutual_tls_mode == PERMISSIVE
    port = settings.local_service_port
    return port if is_permissive and 0 < port <= PORT_MAX else 0


def _inbound_filters(inputs: Inputs, config: Plain, service: str) -> list[Plain]:
    app_protocol = protocol(config)
    if not is_http(app_protocol):
        return [rbac.network(inputs, service), tcp(_PUBLIC, _LOCAL)]
    to: Plain = {"cluster": _LOCAL}
    for name, key in (
        ("timeout", "local_request_timeout_ms"),
        ("idle_timeout", "local_idle_timeout_ms"),
    ):
        timeout_ms = as_number(config.get(key))
        if timeout_ms is not None:  # 0 disables Envoy's default timeout
            to[name] = seconds(timeout_ms * MILLISECOND)
    table = routes.inline(_PUBLIC, _PUBLIC, to)
    manager = http(inputs, _PUBLIC, app_protocol, table)
    manager = rate_limits.limited(inputs, service, manager)
    manager = rbac.secure_requests(inputs, service, manager)
    if app_protocol == "grpc":  # As in Consul (observed).
        return [manager]
    return [client_identity.forwarded(inputs, manager, as_metadata=True)]


def _secure_listener(
    inputs: Inputs, given: Plain, service: str, socket: Plain
) -> Plain:
    """Return the user-supplied Envoy listener ``given``, with RBAC and mTLS added.

    Each filter chain gets an RBAC filter for the intentions of ``service``, and the TLS
    transport socket ``socket``.
    """
    chains: list[Plain] = []
    for chain in given.get("filter_chains") or ():
        filters: list[Plain] = list(chain.get("filters") or ())
        first = filters[0] if filters else {}
        if first.get("name") == HTTP_MANAGER:
            filters[0] = rbac.secure_requests(inputs, service, first)
        else:
            filters.insert(0, rbac.network(inputs, service))
        chains.append({**chain, "filters": filters, "transport_socket": socket})
    # Extensions find the public listener by its direction.
    fields = {key: given[key] for key in given if key != "trafficDirection"}
    return fields | {"filter_chains": chains, "traffic_direction": "INBOUND"}


def _exposed(inputs: Inputs, proxy: Proxy) -> list[Exposed]:
    configured = [
        Exposed(
            exposed.listener_port,
            exposed.path,
            exposed.local_path_port,
            exposed.protocol or "http",
            for_checks=False,
        )
        for exposed in proxy.settings.expose.paths or ()
    ]
    usable: dict[int, Exposed] = {}
    for exposed in configured:  # Config entries accept any number as a port.
        if not (0 < exposed.port <= PORT_MAX and 0 <= exposed.local <= PORT_MAX):
            inputs.report(f"exposed path {exposed.path!r} has an invalid port")
        elif usable.setdefault(exposed.port, exposed) != exposed:
            inputs.report(f"exposed path {exposed.path!r} needs its own ListenerPort")
    return [*usable.values(), *proxy.checked]


def _uses_local_cluster(exposed: Exposed, proxy: Proxy) -> bool:
    """Return whether an exposed HTTP path can use the application's cluster.

    The path needs a separate Envoy cluster in two cases: it is served on a port other
    than the application's, or it needs HTTP/2 and the application does not use HTTP/2.
    """
    if not exposed.local or exposed.local != proxy.settings.local_service_port:
        return False
    return exposed.protocol not in HTTP2 or protocol(proxy.config) in HTTP2


def _expose(inputs: Inputs, exposed: Exposed, host: str, proxy: Proxy) -> Plain:
    short = _NAME.sub("", exposed.path)
    name = f"{EXPOSED_PREFIX}{short}_{exposed.port}"
    cluster = (
        _LOCAL
        if _uses_local_cluster(exposed, proxy)
        else f"exposed_cluster_{exposed.local}"
    )
    table = routes.inline(name, name, {"cluster": cluster})
    table["virtual_hosts"][0]["routes"][0]["match"] = {"path": exposed.path}
    chain: Plain = {"filters": [http(inputs, name, exposed.protocol, table)]}
    if exposed.for_checks:
        ranges = [
            prefix("127.0.0.1", 8),
            prefix(inputs.settings.address),
            prefix("::1"),
        ]
        chain["filter_chain_match"] = {"source_prefix_ranges": ranges}
    title = f"exposed_path_{short}"
    return tcp_listener(title, host, exposed.port, [chain], traffic_direction="INBOUND")


# -- outbound


def explicit_upstream_fragments(caller: str, to: Upstream) -> list[Fragment]:
    """Return the functions that build the xDS resources for an explicit upstream.

    An explicit upstream is an upstream that has its own local listener, and ``to``
    holds its settings. ``caller`` is the service that connects to the upstream.
    """
    if to.is_query:
        return [
            Fragment(clusters.of_query, (caller, to)),
            Fragment(endpoints.of_query, (to,)),
            Fragment(_listener, (to,)),
        ]
    return [
        *upstream_fragments(caller, to),
        _route_fragment(to),
        Fragment(_listener, (to,)),
    ]


def upstream_fragments(caller: str, to: Upstream) -> list[Fragment]:
    """Return the functions that build the xDS resources for the upstream ``to``.

    The functions build the upstream's clusters and endpoints. ``caller`` is the service
    that connects to the upstream.
    """
    reach = _reach(to)
    return [
        Fragment(upstream_clusters, (caller, reach)),
        Fragment(endpoints.of_chain, (reach,)),
    ]


def _reach(to: Upstream) -> Upstream:
    """Return an upstream without its listener settings, which proxies can share."""
    return to._replace(
        address="", port=0, socket="", socket_mode=0, listener_json="", balance=""
    )


def _route_fragment(to: Upstream) -> Fragment:
    return Fragment(route_table, (_reach(to),))


@none_if_denied
def route_table(inputs: Inputs, to: Upstream) -> list[Plain]:
    """Return the route configuration of an upstream with an HTTP-based protocol.

    Even a single route is not put in the listener, because Envoy would then close the
    listener's connections when the service gets its first router or splitter.
    """
    chain = upstream_chain(inputs, to)
    if not is_http(chain.protocol):
        return []
    if to.cluster_json and is_direct(chain):
        action = {"cluster": _only_cluster(to, chain)}
        return [routes.table(to.id, routes.inline("", to.id, action)["virtual_hosts"])]
    return [routes.table(to.id, [routes.of_chain(chain, to.id, ["*"])])]


def _only_cluster(to: Upstream, chain: CompiledDiscoveryChain) -> str:
    if to.cluster_json and is_direct(chain):
        return parse_custom_json(to.cluster_json, "envoy_cluster_json")["name"]
    return cluster_name(chain, targets(chain, next(resolvers(chain)))[0])


def upstream_filter(inputs: Inputs, to: Upstream) -> Plain:
    """Return the Envoy network filter that forwards traffic to the upstream ``to``."""
    chain = upstream_chain(inputs, to)
    where = to.peer or to.datacenter or inputs.settings.datacenter
    host = f"{to.name}.default.{where}"
    statistics = f"upstream_peered.{host}" if to.peer else f"upstream.{host}"
    if is_http(chain.protocol):
        return http(inputs, statistics, chain.protocol, to.id, outbound=True)
    return tcp(statistics, _only_cluster(to, chain))


@none_if_denied
def _listener(inputs: Inputs, to: Upstream) -> list[Plain]:
    if to.listener_json:
        given = parse_custom_json(to.listener_json, "envoy_listener_json")
        return [custom_listener(inputs, given, outbound=True)]
    if to.is_query:
        return _query_listener(inputs, to)
    chain = {"filters": [upstream_filter(inputs, to)]}
    return [_outgoing(to, chain) | {ROUTED_TO: _cluster_names(inputs, to)}]


def _cluster_names(inputs: Inputs, *upstreams: Upstream) -> list[str]:
    names: list[str] = []
    for to in upstreams:
        chain = upstream_chain(inputs, to)
        if to.cluster_json and is_direct(chain):
            names.append(_only_cluster(to, chain))
        else:
            names += [
                cluster_name(chain, targets(chain, node)[0])
                for node in resolvers(chain)
            ]
    return names


def _query_listener(inputs: Inputs, to: Upstream) -> list[Plain]:
    cluster = query_name(inputs, to)
    if to.cluster_json:
        cluster = parse_custom_json(to.cluster_json, "envoy_cluster_json")["name"]
    name = f"upstream.prepared_query_{to.name}"
    if is_http(to.protocol):
        table = routes.inline(to.id, to.name, {"cluster": cluster})
        chain = {"filters": [http(inputs, name, to.protocol, table, outbound=True)]}
    else:
        chain = {"filters": [tcp(name, cluster)]}
    return [_outgoing(to, chain)]


def _outgoing(to: Upstream, chain: Plain) -> Plain:
    place = (
        pipe(to.socket, to.socket_mode) if to.socket else address(to.address, to.port)
    )
    name = f"{to.id}:{to.place}"
    more = balancing(to.balance)
    return listener(name, place, [chain], traffic_direction="OUTBOUND", **more)


# -- transparent


def _outbound(
    inputs: Inputs,
    port: int,
    implied: tuple[Upstream, ...],
    reachable: tuple[ScopedName, ...],
    imported: tuple[Upstream, ...],
    outside: tuple[str, ...],
) -> list[Plain]:
    """Return a transparent proxy's outbound listener and original destination cluster.

    The listener uses ``port``, and has filter chains that match the IP addresses of the
    upstreams in ``implied`` and ``imported``, and of the destinations in ``outside``.
    The instances of all ``reachable`` services can be dialed directly.
    """
    chains: list[Plain] = []
    resources: list[Plain] = []
    routed: list[Upstream] = []
    owners: dict[str, ScopedName] = {}
    # Manual addresses come first, because they need mesh:write. An address that a user
    # chose overrides one that the servers assigned, because the leader authorizes that
    # choice. No other address of an instance can override it.
    chosen = [
        _claim(inputs, owners, to, upstream_chain(inputs, to).manual_virtual_ips or ())
        for to in implied
    ]
    for to, virtual in zip(implied, chosen, strict=True):
        virtual += _claim(inputs, owners, to, _tagged(inputs, to, VIRTUAL))
    for to, virtual in zip(implied, chosen, strict=True):
        assigned = upstream_chain(inputs, to).auto_virtual_ips
        virtual += _claim(inputs, owners, to, assigned or ())
    for to, virtual in zip(implied, chosen, strict=True):
        # Some Consul versions report the assigned address only on the instances.
        if not upstream_chain(inputs, to).auto_virtual_ips:
            virtual += _claim(inputs, owners, to, _tagged(inputs, to, ASSIGNED_VIRTUAL))
        if virtual:
            routed.append(to)
            chains.append(_matching(virtual, upstream_filter(inputs, to)))
    for service in reachable:
        hosts = map(_host, _direct_instances(inputs, service))
        if direct := _claim(inputs, owners, Upstream(service), hosts):
            target = f"{service.name}.default.{inputs.settings.datacenter}"
            cluster = f"passthrough~{inputs.server_name(service)}"
            chains.append(_matching(direct, tcp(f"upstream.{target}", cluster)))
    for to in imported:
        # A peer chooses the other addresses of its instances, so they are ignored.
        virtual = _claim(inputs, owners, to, _tagged(inputs, to, ASSIGNED_VIRTUAL))
        if virtual:
            routed.append(to)
            chains.append(_matching(virtual, upstream_filter(inputs, to)))
    passthrough = ""
    if not inputs.entry(Mesh).transparent_proxy.mesh_destinations_only:
        passthrough = _ORIGINAL
        chains.append({"filters": [tcp(f"upstream.{_ORIGINAL}", _ORIGINAL)]})
        resources.append(clusters.original_dst_cluster(_ORIGINAL))
    external = destinations.OutboundChains(inputs, outside, owners)
    if chains := external.added_to(chains, passthrough):
        resources.append(
            tcp_listener(
                "outbound_listener",
                "127.0.0.1",
                port,
                chains,
                listener_filters=listener_filters(ORIGINAL_DST)
                + external.listener_filters(),
                traffic_direction="OUTBOUND",
            )
            | {ROUTED_TO: _cluster_names(inputs, *routed)}
        )
    return resources


def _claim(
    inputs: Inputs, owners: dict[str, ScopedName], to: Upstream, hosts: Iterable[str]
) -> list[str]:
    """Assign the IP addresses in ``hosts`` to a transparent proxy's upstream.

    Return the addresses that were assigned. ``owners`` maps each IP address to its
    upstream, and is updated. Invalid and already assigned addresses are skipped,
    because Envoy rejects the whole listener if a filter chain match is repeated or is
    not an IP address.
    """
    claimed: list[str] = []
    for host in sorted(set(hosts)):
        if not is_ip(host):
            inputs.report(f"upstream {to.name}: {host!r} is not an IP address")
        elif (ip := str(ipaddress.ip_address(host))) not in owners:
            owners[ip] = to.destination
            claimed.append(host)
        elif owners[ip] != to.destination:
            owner = owners[ip].name
            inputs.report(f"upstream {to.name}: {host} already leads to {owner}")
    return claimed


def direct_cluster(inputs: Inputs, caller: str, to: Upstream) -> list[Plain]:
    """Return the passthrough cluster for an upstream's directly dialed instances.

    These are the instances that have ``DialedDirectly`` set. The result is a list with
    that one cluster, or an empty list if there is no such instance.
    """
    if not _direct_instances(inputs, to.destination):
        return []
    sni = inputs.server_name(to.destination)
    socket = tls.upstream_socket(inputs, caller, [inputs.uri(to.destination)], sni)
    timeout = to.timeout or inputs.entry(ServiceResolver, to.name).connect_timeout
    return [
        clusters.original_dst_cluster(
            f"passthrough~{sni}", timeout or CONNECT_TIMEOUT, transport_socket=socket
        )
    ]


def _matching(hosts: list[str], then: Plain) -> Plain:
    ranges = [prefix(host) for host in hosts]
    return {"filter_chain_match": {"prefix_ranges": ranges}, "filters": [then]}


def _host(instance: CheckServiceNode) -> str:
    return instance.service.address or instance.node.address


def _tagged(inputs: Inputs, to: Upstream, tag: str) -> list[str]:
    """Return one tagged address from each instance of the upstream ``to``.

    ``tag`` is the key in the instance's ``TaggedAddresses``. Instances without that
    address are skipped.
    """
    tagged = (
        item.service.tagged_addresses or {} for item in inputs.instances(to.destination)
    )
    return [tags[tag].address for tags in tagged if tag in tags and tags[tag].address]


def _direct_instances(inputs: Inputs, service: ScopedName) -> list[CheckServiceNode]:
    """Return the instances that have ``DialedDirectly`` in any of their settings."""
    instances = inputs.instances(service)
    if (
        inputs.entry(ProxyDefaults).transparent_proxy.dialed_directly
        or service.name.lower() in inputs.dialed_directly()
    ):
        return [item for item in instances if item.service.kind == "connect-proxy"]
    return [*filter(_is_direct, instances)]


def _is_direct(instance: CheckServiceNode) -> bool:
    # This runs for every instance of every upstream, so it decodes only one block.
    block = (instance.service.proxy or {}).get("TransparentProxy")
    return bool(block) and decode_block(block, TransparentProxyConfig).dialed_directly
