"""Envoy configuration for ingress, terminating and mesh gateways."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import asdict, replace

from pyconsul.entry_kinds.ingress_gateway import (
    IngressGateway,
    IngressListener,
    IngressService,
)
from pyconsul.entry_kinds.service_resolver import (
    HASH_POLICIES,
    ServiceResolver,
    ServiceResolverSubset,
)
from pyconsul.entry_kinds.terminating_gateway import LinkedService, TerminatingGateway
from pyconsul.mesh import guards
from pyconsul.mesh.envoy import (
    client_identity,
    clusters,
    control_traffic,
    destinations,
    endpoints,
    exports,
    jwt_authn,
    rbac,
    routes,
    tls,
)
from pyconsul.mesh.envoy.addresses import is_host_name
from pyconsul.mesh.envoy.chains import upstream_chain
from pyconsul.mesh.envoy.extensions.aws_lambda import function_of
from pyconsul.mesh.envoy.extensions.pipeline import central_extensions
from pyconsul.mesh.envoy.fragments import Fragment
from pyconsul.mesh.envoy.imports import imported_service
from pyconsul.mesh.envoy.inputs import (
    COMPLETENESS,
    Completeness,
    InputDeniedError,
    Inputs,
    Plain,
    Proxy,
    unless_unavailable,
)
from pyconsul.mesh.envoy.listeners import (
    TLS_INSPECTOR,
    by_server_name,
    http,
    is_http,
    listener_filters,
    tcp,
    tcp_listener,
)
from pyconsul.mesh.envoy.settings import (
    CONNECT_TIMEOUT,
    Upstream,
    limits,
    milliseconds,
    outliers,
    seconds,
)
from pyconsul.mesh.envoy.sidecar import upstream_filter, upstream_fragments
from pyconsul.mesh.proxy_keys import PORT_MAX, as_block, fields, flag, number, text
from pyconsul.mesh.server_names import WAN_FEDERATION_META_KEY, server_name
from pyconsul.types.catalog_keys import ScopedName, service_key
from pyconsul.types.config_entries import GatewayService
from pyconsul.types.records import CheckServiceNode
from pyconsul.types.tagged_addresses import ASSIGNED_VIRTUAL
from pyconsul.types.wire_fields import is_zero

_CERTIFICATES_AT_ONCE = 50
"""Limits a terminating gateway's share of the CA's queue to a second by default."""
_DESTINATION = "destination"
_ANYWHERE = "0.0.0.0"
_BY_SERVICE = attrgetter("service")
_PORT_SUFFIX = re.compile(r":[0-9]+$")
Bound = tuple[tuple[str, str, int], ...]
"""The name, host and port of each address that a gateway listens on."""


class _Dialing(NamedTuple):
    """How a terminating or mesh gateway connects to the hosts of its clusters."""

    timeout: int = CONNECT_TIMEOUT
    is_strict_dns: bool = False
    keepalive: tuple[tuple[str, int], ...] | None = None

    @classmethod
    def of(cls, config: Plain) -> _Dialing:
        prefix = "envoy_gateway_remote_tcp_"
        names = ("keepalive_time", "keepalive_interval", "keepalive_probes")
        given = ((name, number(config, prefix + name)) for name in names)
        keepalive = tuple((name, value) for name, value in given if value)
        return cls(
            milliseconds(config, "connect_timeout_ms"),
            text(config, "envoy_dns_discovery_type").upper() == "STRICT_DNS",
            keepalive if flag(config, f"{prefix}enable_keepalive") else None,
        )

    @property
    def local(self) -> _Dialing:
        """The settings for the services and servers of this datacenter."""
        return self._replace(keepalive=None)


# -- ingress


def ingress(inputs: Inputs, proxy: Proxy) -> list[Fragment]:
    """Return the fragments that build an ingress gateway's xDS resources."""
    service = proxy.service
    hosts = bind_hosts(proxy)
    fragments: list[Fragment] = []
    served = sorted(
        inputs.gateway_services(service.service), key=lambda link: link.port
    )
    entry = inputs.entry(IngressGateway, service.service)
    for port, listed in groupby(served, key=lambda link: link.port):
        behind = tuple(
            (_ingress_upstream(entry, link), tuple(link.hosts or ())) for link in listed
        )
        for to, _ in behind:
            fragments += upstream_fragments(service.service, to)
        fragments.append(Fragment(_ingress, (service.service, hosts, port, behind)))
    return fragments


def _listener_settings(entry: IngressGateway, port: int) -> IngressListener:
    by_port = {settings.port: settings for settings in entry.listeners or ()}
    return by_port.get(port) or IngressListener()


def _service_settings[S: (IngressService, LinkedService)](
    listed: list[S] | None, name: str
) -> S | None:
    """Return a service's item of a gateway's ``Services``, or the wildcard's item."""
    by_key = {service_key(service.name): service for service in listed or ()}
    return by_key.get(service_key(name)) or by_key.get(service_key("*"))


def _server_names(
    entry: IngressGateway, listener: IngressListener
) -> dict[str, list[str]]:
    """Return the SNI names of each service that has its own usable certificate."""
    by_service: dict[str, list[str]] = {}
    # Envoy rejects the name "*", and a name that two filter chains match.
    taken = {"*"}
    for service in listener.services or ():
        hosts = {_PORT_SUFFIX.sub("", host).lower() for host in service.hosts or ()}
        cluster = entry.certificate(listener, service).cluster_name
        if service.has_certificate and cluster and hosts - taken:
            by_service[service.name] = sorted(hosts - taken)
            taken |= hosts
    return by_service


def _listener_socket(
    inputs: Inputs, gateway: str, entry: IngressGateway, listener: IngressListener
) -> Plain:
    """Return the ``transport_socket`` field of a listener's default filter chain."""
    settings, certificate = entry.listener_tls(listener), entry.certificate(listener)
    if certificate.cluster_name and certificate.cert_resource:
        return {
            "transport_socket": tls.sds_socket(certificate, settings, listener.protocol)
        }
    # A restored entry can have unusable SDS settings, which must not mean plaintext.
    usable = _server_names(entry, listener)
    has_unusable_sds = any(
        service.tls and not is_zero(service.tls.sds) and service.name not in usable
        for service in listener.services or ()
    )
    if not (settings.enabled or has_unusable_sds or not is_zero(settings.sds)):
        return {}
    socket = tls.ingress_socket(
        inputs, gateway, _dns_names(inputs, entry), settings, listener.protocol
    )
    return {"transport_socket": socket}


def _ingress_upstream(entry: IngressGateway, link: GatewayService) -> Upstream:
    """Return the upstream for a service behind an ingress gateway.

    The service's own limits and passive health check override the gateway's
    ``Defaults``.
    """
    own = _service_settings(_listener_settings(entry, link.port).services, link.service)
    merged_limits: dict[str, int] = {}
    merged_outliers: Plain = {}
    for settings in filter(None, (entry.defaults, own)):
        # Clients send 0 for an unset limit.
        merged_limits |= {name: most for name, most in limits(asdict(settings)) if most}
        merged_outliers |= dict(outliers(settings.passive_health_check))
    return Upstream(
        ScopedName(link.service),
        protocol=link.protocol,
        limits=tuple(merged_limits.items()),
        outliers=tuple(merged_outliers.items()),
    )


Behind = tuple[tuple[Upstream, tuple[str, ...]], ...]


def _ingress(
    inputs: Inputs, gateway: str, bound: tuple[str, ...], port: int, behind: Behind
) -> list[Plain]:
    """Return an ingress gateway's Envoy listeners for one port, and any HTTP routes.

    ``behind`` lists the upstream services that the listener forwards to.
    """
    first = behind[0][0]
    entry = inputs.entry(IngressGateway, gateway)
    settings = _listener_settings(entry, port)
    socket = _listener_socket(inputs, gateway, entry, settings)
    if not is_http(first.protocol):
        chain = {"filters": [upstream_filter(inputs, first)], **socket}
        return [
            tcp_listener(first.name, host, port, [chain], traffic_direction="OUTBOUND")
            for host in bound
        ]
    chains: list[Plain] = []
    tables: list[Plain] = []

    def add_chain(name: str, hosts: list[Plain], more: Plain) -> None:
        forward = http(inputs, f"ingress_upstream_{name}", first.protocol, name)
        chains.append({"filters": [forward], **more})
        tables.append(routes.table(name, hosts))

    shared_hosts: list[Plain] = []
    server_names = _server_names(entry, settings)
    for (to, _), domains in zip(behind, _domains(behind, port), strict=True):
        if not domains:
            continue
        service = _service_settings(settings.services, to.name)
        virtual_host = routes.of_chain(upstream_chain(inputs, to), to.name, domains)
        virtual_host |= routes.header_modifications(service)
        if service is None or service.name not in server_names:
            shared_hosts.append(virtual_host)
            continue
        certificate = entry.certificate(settings, service)
        by_name = {
            "filter_chain_match": {"server_names": server_names[service.name]},
            "transport_socket": tls.sds_socket(
                certificate, entry.listener_tls(settings), settings.protocol
            ),
        }
        add_chain(f"{port}_{to.name}", [virtual_host], by_name)
    more: Plain = (
        {"listener_filters": listener_filters(TLS_INSPECTOR)} if chains else {}
    )
    if shared_hosts or not chains:
        add_chain(str(port), shared_hosts, socket)
    return [
        tcp_listener(
            first.protocol, host, port, chains, traffic_direction="OUTBOUND", **more
        )
        for host in bound
    ] + tables


def _domains(behind: Behind, port: int) -> list[list[str]]:
    """Return the virtual host domains of each service behind an ingress listener.

    Each host is listed both with and without the listener's port. Envoy rejects all
    routes of a port if two domains are equal when case is ignored, so duplicates are
    dropped. For example, if one service has the host ``web:8080`` and another has the
    host ``web``, only the first service gets the domain ``web:8080``.
    """
    listed = [
        ("*",) if "*" in hosts else hosts or (f"{to.name}.ingress.*",)
        for to, hosts in behind
    ]
    derived = [
        [
            f"{name}:{port}"
            for name in hosts
            if name != "*" and not _PORT_SUFFIX.search(name)
        ]
        for hosts in listed
    ]
    domains: list[list[str]] = [[] for _ in behind]
    taken: set[str] = set()
    for candidates in (listed, derived):
        for own, hosts in zip(domains, candidates, strict=True):
            for host in hosts:
                if host.lower() not in taken:
                    taken.add(host.lower())
                    own.append(host)
    return domains


def _dns_names(inputs: Inputs, entry: IngressGateway) -> tuple[str, ...]:
    """Return the DNS names for an ingress gateway's certificate."""
    domain = inputs.settings.dns_domain
    names = [f"*.ingress.{domain}", f"*.ingress.{inputs.settings.datacenter}.{domain}"]
    for link in entry.links(GatewayService()):
        names += [_PORT_SUFFIX.sub("", host) for host in link.hosts or ()]
    return tuple(dict.fromkeys(name for name in names if name != "*"))


# -- terminating


def terminating(inputs: Inputs, proxy: Proxy) -> list[Fragment]:
    """Return the fragments that build a terminating gateway's xDS resources."""
    dialing = _Dialing.of(proxy.config)
    links = sorted(inputs.gateway_services(proxy.service.service), key=_BY_SERVICE)
    # Without the list of hosts, which only ingress uses, a link can be a cache key.
    served = tuple(replace(link, hosts=None) for link in links)
    fragments = [Fragment(_external_clusters, (link, dialing)) for link in served]
    fragments += [Fragment(_key_servers, (link.service,)) for link in served]
    names, step = tuple(link.service for link in served), _CERTIFICATES_AT_ONCE
    for at, link in enumerate(served):
        fragments.append(
            Fragment(_service_routes, (link, names[at % step : at : step]))
        )
    fragments.append(Fragment(_terminating, (served, bind_addresses(proxy))))
    return fragments


def _key_servers(inputs: Inputs, service: str) -> list[Plain]:
    try:
        return jwt_authn.key_server_clusters(inputs, service)
    except InputDeniedError:
        return []  # The gateway does not serve this service.


class _Group(NamedTuple):
    """The Envoy cluster that a gateway uses for a service or a service subset."""

    name: str
    subset: ServiceResolverSubset


def _groups(inputs: Inputs, service: str) -> Iterator[_Group]:
    resolver = inputs.entry(ServiceResolver, service)
    subsets = resolver.subsets or {}
    sni = inputs.server_name(ScopedName(service))
    for name in ("", *sorted(subsets)):
        subset = subsets.get(name or resolver.default_subset) or ServiceResolverSubset()
        yield _Group(f"{name}.{sni}" if name else sni, subset)


def _external_clusters(
    inputs: Inputs, link: GatewayService, dialing: _Dialing
) -> list[Plain]:
    """Return a terminating gateway's clusters and endpoints for one linked service."""
    socket, chain = tls.external_socket(link), inputs.chain(link.service)
    if link.service_kind != _DESTINATION and (function := function_of(inputs, chain)):
        timeout = {"connect_timeout": seconds(dialing.timeout)}
        groups = _groups(inputs, link.service)
        return [function.cluster(inputs, group.name, timeout) for group in groups]
    more: Plain = {"transport_socket": socket} if socket else {}
    more |= clusters.protocol_options(chain.protocol)
    if link.service_kind == _DESTINATION:
        return destinations.external_clusters(
            inputs, link, dialing.timeout, more, is_strict=dialing.is_strict_dns
        )
    return _subset_clusters(inputs, link.service, dialing, more, connect=False)


def _subset_clusters(
    inputs: Inputs, service: str, dialing: _Dialing, more: Plain, *, connect: bool
) -> list[Plain]:
    """Return a gateway's clusters and endpoints for a service and its subsets."""
    resources: list[Plain] = []
    resolver = inputs.entry(ServiceResolver, service)
    dialing = dialing._replace(timeout=resolver.connect_timeout or dialing.timeout)
    balancer = resolver.load_balancer
    # A mesh gateway passes TLS through, so it has no request to hash.
    if balancer and not (connect and balancer.policy in HASH_POLICIES):
        more = more | clusters.load_balancing(balancer)
    for name, subset in _groups(inputs, service):
        read = partial(
            inputs.instances, ScopedName(service), "", subset.filter, connect=connect
        )
        resources += _cluster(
            inputs, name, dialing, read, only_passing=subset.only_passing, more=more
        )
    return resources


def _cluster(
    inputs: Inputs,
    name: str,
    dialing: _Dialing,
    read_instances: Callable[[], list[CheckServiceNode]],
    *,
    wan: bool = False,
    only_passing: bool = False,
    more: Plain | None = None,
) -> list[Plain]:
    """Return the xDS resources for one of a gateway's Envoy clusters and its endpoints.

    ``read_instances`` returns the service instances, and ``more`` holds extra fields
    for the Envoy cluster.

    The cluster normally gets its endpoints by EDS, which cannot resolve host names. A
    DNS cluster is therefore built if the address of a healthy instance is a host name.
    If no instance is healthy, the addresses of all instances are considered.
    """
    timeout, more = dialing.timeout, more or {}
    if dialing.keepalive is not None:
        options = {"tcp_keepalive": dict(dialing.keepalive)}
        more = more | {"upstream_connection_options": options}
    instances = unless_unavailable(read_instances)
    if instances is None:
        more = {**more, COMPLETENESS: Completeness.PLACEHOLDER}
        cluster = clusters.eds_cluster(name, timeout, **more)
        return [cluster, endpoints.assignment(name, [None])]
    members = endpoints.lb_endpoints(
        inputs, instances, wan=wan, only_passing=only_passing, host_names=True
    )
    used = [member for member in members if endpoints.is_healthy(member)] or members
    if any(map(_has_host_name, used)):
        used = [member for member in used if endpoints.host_of(member)]
        return [
            clusters.dns_cluster(
                name, timeout, used, is_strict=dialing.is_strict_dns, **more
            )
        ]
    members = [member for member in members if not _has_host_name(member)]
    cluster = clusters.eds_cluster(name, timeout, **more)
    return [cluster, endpoints.assignment(name, [members])]


def _has_host_name(endpoint: Plain) -> bool:
    return is_host_name(endpoints.host_of(endpoint))


def _route_options(inputs: Inputs, link: GatewayService) -> Plain:
    """Return the fields of a terminating gateway's route action for a service."""
    if link.service_kind == _DESTINATION:
        return {}  # The Host header selected the destination.
    resolver = inputs.entry(ServiceResolver, link.service)
    options = routes.hash_policies(resolver.load_balancer)
    if resolver.request_timeout > 0:
        options["timeout"] = seconds(resolver.request_timeout)
    entry = inputs.entry(TerminatingGateway, link.gateway)
    linked = _service_settings(entry.services, link.service)
    if not (linked and linked.disable_auto_host_rewrite):
        options["auto_host_rewrite"] = True
    return options


def _service_chains(inputs: Inputs, link: GatewayService) -> dict[str, Plain]:
    """Return a terminating gateway's filter chains for a service, by cluster name."""
    chains: dict[str, Plain] = {}
    service = link.service
    speaks = inputs.chain(service).protocol
    host = f"upstream.{service}.default.{inputs.settings.datacenter}"
    try:
        socket = tls.downstream_socket(inputs, service)
    except InputDeniedError:
        return {}  # The gateway still serves its other services.
    extensions = central_extensions(inputs, service)
    if denial := guards.inbound_denial(extensions, runs_extensions=False):
        inputs.report(f"service {service} denies all callers: {denial}")
    if link.service_kind == _DESTINATION:
        names = [target.cluster for target in destinations.targets(inputs, service)]
    else:
        names = [group.name for group in _groups(inputs, service)]
    for name in names:
        if is_http(speaks):
            manager = http(inputs, host, speaks, name)
            manager = rbac.secure_requests(inputs, service, manager)
            filters = [client_identity.forwarded(inputs, manager)]
        else:
            filters = [rbac.network(inputs, service), tcp(host, name)]
        # The mesh gateway passes a peer's TCP connection through with its SNI.
        peers = inputs.peers(service) if name == names[0] else {}
        exported = [inputs.exported_name(service, peer) for peer in peers]
        chains[name] = {
            "filter_chain_match": {"server_names": [name, *exported]},
            "filters": [rbac.DENY_ALL, *filters] if denial else filters,
            "transport_socket": socket,
        }
    return chains


def _service_routes(
    inputs: Inputs, link: GatewayService, after: tuple[str, ...]
) -> list[Plain]:
    """Return a service's routes, and request the inputs of its filter chains.

    A build stops at a missing input, so the listener alone would fetch them one by one.
    The certificates of the services in ``after`` are requested first, in order.
    """
    for service in after:
        unless_unavailable(partial(inputs.leaf, service))
    names = _service_chains(inputs, link)
    if not (names and is_http(inputs.chain(link.service).protocol)):
        return []
    options = _route_options(inputs, link)
    inline = {n: routes.inline(n, n, {"cluster": n, **options}) for n in names}
    return [routes.table(name, one["virtual_hosts"]) for name, one in inline.items()]


def _terminating(
    inputs: Inputs, served: tuple[GatewayService, ...], bound: Bound
) -> list[Plain]:
    """Return a terminating gateway's Envoy listeners.

    ``served`` holds the services that are linked to the gateway. ``bound`` holds the
    name, host and port of each listener. A listener has one filter chain for each
    service or service subset, and selects the chain by the connection's SNI.
    """
    # Certificates arrive last and one by one, so build nothing until all are here.
    for link in served:
        with suppress(InputDeniedError):
            inputs.leaf(link.service)
    chains: dict[str, Plain] = {}
    for link in served:
        chains |= _service_chains(inputs, link)
    resources: list[Plain] = []
    ordered = [chains[name] for name in sorted(chains)]
    for name, host, port in bound:
        last = {"filters": by_server_name(f"terminating_gateway.{name}")}
        resources.append(
            tcp_listener(
                name,
                host,
                port,
                [*ordered, last],
                listener_filters=listener_filters(TLS_INSPECTOR),
                traffic_direction="INBOUND",
            )
        )
    return resources


# -- mesh


def mesh(inputs: Inputs, proxy: Proxy) -> list[Fragment]:
    """Return the fragments that build a mesh gateway's xDS resources."""
    dialing = _Dialing.of(proxy.config)
    here = inputs.settings.datacenter
    federates = (proxy.service.meta or {}).get(WAN_FEDERATION_META_KEY) == "1"
    federated = unless_unavailable(inputs.federated_gateways) if federates else None
    others = tuple(sorted({*inputs.datacenters(), *(federated or ())} - {here}))
    fragments = [
        Fragment(_local_clusters, (name, dialing.local))
        for name in sorted(inputs.services())
    ]
    remote = _federated_datacenter if federates else _datacenter
    fragments += [Fragment(remote, (name, dialing)) for name in others]
    if federates:
        fragments.append(Fragment(_federated_servers, (dialing.timeout,)))
    fragments += [
        Fragment(_imported_cluster, (service, dialing)) for service in inputs.imported()
    ]
    fragments += [Fragment(exports.resources, (name,)) for name in inputs.exported()]
    fragments += [
        Fragment(_server_clusters, (control_traffic.local_servers, dialing.local)),
        Fragment(_server_clusters, (control_traffic.dialed_servers, dialing)),
    ]
    fragments.append(Fragment(_mesh, (others, bind_addresses(proxy), federates)))
    return fragments


def _server_clusters(
    inputs: Inputs,
    read_servers: Callable[[Inputs], dict[str, list[CheckServiceNode]]],
    dialing: _Dialing,
) -> list[Plain]:
    """Return the clusters and endpoints for the streams of peerings."""
    resources: list[Plain] = []
    for name, servers in read_servers(inputs).items():
        resources += _cluster(inputs, name, dialing, servers.copy)
    return resources


def _imported_cluster(
    inputs: Inputs, name: ScopedName, dialing: _Dialing
) -> list[Plain]:
    """Return the cluster and endpoints for the gateways of a peer's service."""
    if (service := imported_service(inputs, name)) is None:
        return []
    read = partial(inputs.instances, name)
    return _cluster(inputs, service.sni, dialing, read, wan=True)


def _local_clusters(inputs: Inputs, service: str, dialing: _Dialing) -> list[Plain]:
    """Return a mesh gateway's clusters and endpoints for a service in its datacenter.

    The result is empty if the service has no mesh-capable instances.
    """
    if not inputs.instances(ScopedName(service)):
        return []
    return _subset_clusters(inputs, service, dialing, {}, connect=True)


def _datacenter(inputs: Inputs, name: str, dialing: _Dialing) -> list[Plain]:
    """Return the cluster and endpoints for another datacenter's mesh gateways."""
    cluster = inputs.sni_suffix(name)
    read = partial(inputs.gateways, name)
    return _cluster(inputs, cluster, dialing, read, wan=True)


def _federated_datacenter(inputs: Inputs, name: str, dialing: _Dialing) -> list[Plain]:
    """Return the clusters for another datacenter's services and for its servers.

    The gateways come from the federation state, because a query of that datacenter's
    catalog would need the very route that is being built.
    """

    def read() -> list[CheckServiceNode]:
        return inputs.federated_gateways().get(name) or []

    servers = server_name(name, inputs.settings.dns_domain)
    resources = _cluster(inputs, servers, dialing, read, wan=True)
    if not unless_unavailable(read):  # It might federate without gateways.
        return resources + _datacenter(inputs, name, dialing)
    return resources + _cluster(
        inputs, inputs.sni_suffix(name), dialing, read, wan=True
    )


def _federated_servers(inputs: Inputs, timeout: int) -> list[Plain]:
    """Return the clusters for this datacenter's servers.

    They have no health status, because only gossip can tell that a server is back.
    """
    resources: list[Plain] = []
    for name, servers in control_traffic.federated_servers(inputs).items():
        members = endpoints.lb_endpoints(inputs, servers)
        addresses = [{"endpoint": member["endpoint"]} for member in members]
        resources.append(clusters.eds_cluster(name, timeout))
        resources.append(endpoints.assignment(name, [addresses]))
    return resources


def _mesh(
    inputs: Inputs, others: tuple[str, ...], bound: Bound, federates: bool
) -> list[Plain]:
    remote = [(inputs.sni_suffix(other), other) for other in others]
    local: list[str] = []
    if federates:
        domain = inputs.settings.dns_domain
        remote += [(server_name(other, domain), other) for other in others]
        local = list(control_traffic.federated_servers(inputs))[1:]
    # Each route has an SNI, a cluster, and the kind and datacenter for statistics.
    by_sni = [(f"*.{cluster}", cluster, "remote", other) for cluster, other in remote]
    by_sni += [(sni, sni, "local_server", inputs.settings.datacenter) for sni in local]
    listeners: list[Plain] = []
    exported = exports.filter_chains(inputs)
    for name, host, port in bound:
        chains = [*exported]
        for sni, cluster, kind, datacenter in by_sni:
            statistics = f"mesh_gateway_{kind}.{name}.{datacenter}"
            chains.append(
                {
                    "filter_chain_match": {"server_names": [sni]},
                    "filters": [tcp(statistics, cluster)],
                }
            )
        chains.append({"filters": by_server_name(f"mesh_gateway_local.{name}")})
        filters = listener_filters(TLS_INSPECTOR)
        listeners.append(
            tcp_listener(name, host, port, chains, listener_filters=filters)
        )
    return listeners


# -- bind addresses


def bind_hosts(proxy: Proxy) -> tuple[str, ...]:
    """Return the hosts of a gateway whose config entry chooses the ports."""
    default = text(proxy.config, "bind_address")
    return tuple(sorted({host for _, host, _ in bind_addresses(proxy, default)}))


def bind_addresses(proxy: Proxy, default_host: str = "") -> Bound:
    """Return the addresses that a gateway's registration makes it listen on."""
    service, config = proxy.service, proxy.config
    bound: dict[str, tuple[str, int]] = {}
    if not flag(config, "envoy_gateway_no_default_bind"):
        bound["default"] = (default_host or service.address or _ANYWHERE, service.port)
    if flag(config, "envoy_gateway_bind_tagged_addresses"):
        for name, tagged in sorted((service.tagged_addresses or {}).items()):
            if not name.startswith(ASSIGNED_VIRTUAL):
                bound[name] = (tagged.address, tagged.port or service.port)
    given = as_block(config.get("envoy_gateway_bind_addresses")) or {}
    for name, block in sorted(given.items()):
        if as_block(block) is not None:
            named = fields(block)
            port = number(named, "port", PORT_MAX) or service.port
            bound[name] = (text(named, "address") or _ANYWHERE, port)
    # Envoy rejects a second listener on the same address.
    names = {place: name for name, place in reversed(bound.items())}
    return tuple(
        (name, *place) for name, place in bound.items() if names[place] == name
    )
