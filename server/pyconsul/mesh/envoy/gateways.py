"""Envoy configuration for ingress, terminating and mesh gateways."""

from __future__ import annotations

from itertools import groupby

from pyconsul.mesh.envoy import clusters, endpoints, rbac, routes, tls
from pyconsul.mesh.envoy.addresses import address
from pyconsul.mesh.envoy.chains import upstream_chain
from pyconsul.mesh.envoy.fragments import Fragment
from pyconsul.mesh.envoy.inputs import Inputs, Plain, Proxy
from pyconsul.mesh.envoy.listeners import (
    TLS_INSPECTOR,
    by_server_name,
    http,
    is_http,
    listener,
    listener_filters,
    tcp,
)
from pyconsul.mesh.envoy.settings import (
    Upstream,
    milliseconds,
    nested,
    number,
    table,
    text,
)
from pyconsul.mesh.envoy.sidecar import upstream_filter, upstream_fragments
from pyconsul.types.config_entries import GatewayService
from pyconsul.types.durations import SECOND
from pyconsul.types.records import CheckServiceNode, NodeService

_ANYWHERE = "0.0.0.0"
_TIMEOUT = 5 * SECOND
_USER_TAGS = frozenset(("lan", "wan", "virtual"))
"""The tagged addresses that users set; the agent adds ``lan_ipv4`` and others."""
Bound = tuple[tuple[str, str, int], ...]
"""The name, host and port of each address that a gateway listens on."""


# -- ingress


def ingress(inputs: Inputs, proxy: Proxy) -> list[Fragment]:
    """Return the configuration fragments of an ingress gateway."""
    service = proxy.service
    config: Plain = (service.proxy or {}).get("Config") or {}
    host = text(config, "bind_address") or service.address or _ANYWHERE
    found: list[Fragment] = []
    served = sorted(inputs.gateway_services(service.service), key=lambda one: one.port)
    for port, listed in groupby(served, key=lambda one: one.port):
        behind = tuple(
            (Upstream(one.service, protocol=one.protocol), tuple(one.hosts or ()))
            for one in listed
        )
        for to, _ in behind:
            found += upstream_fragments(service.service, to)
        found.append(Fragment(_ingress, (service.service, host, port, behind)))
    return found


Behind = tuple[tuple[Upstream, tuple[str, ...]], ...]


def _ingress(
    inputs: Inputs, gateway: str, host: str, port: int, behind: Behind
) -> list[Plain]:
    """Return the listener of a port, with its routes."""
    first = behind[0][0]
    entry = inputs.entry("ingress-gateway", gateway) or {}
    more: Plain = {}
    if nested(entry, "TLS").get("Enabled"):
        names = _dns_names(inputs, entry)
        more["transport_socket"] = tls.downstream_socket(
            inputs, gateway, names, asks_client=False
        )
    place = address(host, port)
    if not is_http(first.protocol):
        chain = {"filters": [upstream_filter(inputs, first)], **more}
        name = f"{first.name}:{host}:{port}"
        return [listener(name, place, [chain], traffic_direction="OUTBOUND")]
    hosts = [
        routes.of_chain(
            upstream_chain(inputs, to), to.name, _domains(to.name, given, port)
        )
        for to, given in behind
    ]
    manager = http(f"ingress_upstream_{port}", first.protocol, str(port))
    chain = {"filters": [manager], **more}
    name = f"{first.protocol}:{host}:{port}"
    return [
        listener(name, place, [chain], traffic_direction="OUTBOUND"),
        routes.table(str(port), hosts),
    ]


def _domains(service: str, hosts: tuple[str, ...], port: int) -> list[str]:
    """Return the Host header values that match a service, with and without the port."""
    if "*" in hosts:
        return ["*"]
    names = hosts or (f"{service}.ingress.*",)
    return [*names, *(f"{name}:{port}" for name in names)]


def _dns_names(inputs: Inputs, entry: Plain) -> tuple[str, ...]:
    """Return the DNS names for an ingress gateway's certificate."""
    domain = inputs.settings.dns_domain
    names = [f"*.ingress.{domain}", f"*.ingress.{inputs.settings.datacenter}.{domain}"]
    for one in entry.get("Listeners") or ():
        for service in one.get("Services") or ():
            names += service.get("Hosts") or ()
    return tuple(dict.fromkeys(name for name in names if name != "*"))


# -- terminating


def terminating(inputs: Inputs, proxy: Proxy) -> list[Fragment]:
    """Return the configuration fragments of a terminating gateway."""
    config: Plain = (proxy.service.proxy or {}).get("Config") or {}
    timeout = milliseconds(config, "connect_timeout_ms", 0)
    served = tuple(
        _HashableService(one)
        for one in sorted(inputs.gateway_services(proxy.service.service), key=_name)
    )
    found = [Fragment(_external_clusters, (one, timeout)) for one in served]
    found.append(
        Fragment(_terminating, (served, _bind_addresses(proxy.service, config)))
    )
    return found


def _name(one: GatewayService) -> str:
    return one.service


class _HashableService:
    """A hashable wrapper that lets a ``GatewayService`` be a fragment argument."""

    __slots__ = ("one",)

    def __init__(self, one: GatewayService) -> None:
        self.one = one

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _HashableService) and other.one == self.one

    def __hash__(self) -> int:
        return hash(self.one.service)


class _Group:
    """The cluster name and instance filter of a service or service subset."""

    def __init__(
        self, inputs: Inputs, service: str, subset: str, resolver: Plain
    ) -> None:
        self.subset = subset
        name = f"{subset}.{service}" if subset else service
        where = inputs.settings.datacenter
        self.name = f"{name}.default.{where}.internal.{inputs.trust().domain}"
        wanted = subset or text(resolver, "DefaultSubset")
        chosen = nested(nested(resolver, "Subsets"), wanted)
        self.expression = text(chosen, "Filter")
        self.only_passing = bool(chosen.get("OnlyPassing"))
        self.timeout: int = resolver.get("ConnectTimeout") or 0


def _groups(inputs: Inputs, service: str) -> list[_Group]:
    resolver = inputs.entry("service-resolver", service) or {}
    subsets = sorted(resolver.get("Subsets") or {})
    return [_Group(inputs, service, name, resolver) for name in ("", *subsets)]


def _external_clusters(
    inputs: Inputs, served: _HashableService, timeout: int
) -> list[Plain]:
    """Return the clusters of a service outside of the mesh, with their endpoints."""
    one = served.one
    socket = tls.external_socket(one)
    more: Plain = {"transport_socket": socket} if socket else {}
    protocol = inputs.chain(one.service).protocol
    more |= clusters.protocol_options(protocol)
    found: list[Plain] = []
    for group in _groups(inputs, one.service):
        within = timeout or group.timeout or _TIMEOUT
        instances = inputs.instances(one.service, "", group.expression, connect=False)
        hosts = [some for some in instances if _has_host_name(some)]
        if hosts:
            port = hosts[0].service.port
            host = hosts[0].service.address or hosts[0].node.address
            found.append(clusters.dns_cluster(group.name, within, host, port, **more))
            continue
        found.append(clusters.eds_cluster(group.name, within, **more))
        listed = endpoints.lb_endpoints(instances, only_passing=group.only_passing)
        found.append(endpoints.assignment(group.name, [listed]))
    return found


def _has_host_name(one: CheckServiceNode) -> bool:
    """Return whether an instance's address is a host name rather than an IP address."""
    host = one.service.address or one.node.address
    return ":" not in host and not host.replace(".", "").isdecimal()


def _terminating(
    inputs: Inputs, served: tuple[_HashableService, ...], bound: Bound
) -> list[Plain]:
    """Return a terminating gateway's routes and listeners, with a filter chain per
    SNI.
    """
    chains: dict[str, Plain] = {}
    found: list[Plain] = []
    for each in served:
        service = each.one.service
        speaks = inputs.chain(service).protocol
        host = f"upstream.{service}.default.{inputs.settings.datacenter}"
        socket = tls.downstream_socket(inputs, service)
        for group in _groups(inputs, service):
            name = group.name
            if is_http(speaks):
                filters = [http(host, speaks, name, rbac.requests(inputs, service))]
                to = {"cluster": name, "auto_host_rewrite": True}
                inline = routes.inline(name, name, to)
                found.append(routes.table(name, inline["virtual_hosts"]))
            else:
                filters = [rbac.network(inputs, service), tcp(host, name)]
            chains[name] = {
                "filter_chain_match": {"server_names": [name]},
                "filters": filters,
                "transport_socket": socket,
            }
    ordered = [chains[name] for name in sorted(chains)]
    for name, host, port in bound:
        last = {"filters": by_server_name(f"terminating_gateway.{name}")}
        found.append(
            listener(
                f"{name}:{host}:{port}",
                address(host, port),
                [*ordered, last],
                listener_filters=listener_filters(TLS_INSPECTOR),
                traffic_direction="INBOUND",
            )
        )
    return found


# -- mesh


def mesh(inputs: Inputs, proxy: Proxy) -> list[Fragment]:
    """Return the configuration fragments of a mesh gateway."""
    config: Plain = (proxy.service.proxy or {}).get("Config") or {}
    timeout = milliseconds(config, "connect_timeout_ms", 0)
    here = inputs.settings.datacenter
    others = tuple(sorted(name for name in inputs.datacenters() if name != here))
    found = [
        Fragment(_local_clusters, (name, timeout)) for name in sorted(inputs.services())
    ]
    found += [Fragment(_datacenter, (name, timeout)) for name in others]
    found.append(Fragment(_mesh, (others, _bind_addresses(proxy.service, config))))
    return found


def _local_clusters(inputs: Inputs, service: str, timeout: int) -> list[Plain]:
    """Return a local service's clusters and endpoints, if it has mesh instances."""
    if not inputs.instances(service):
        return []
    found: list[Plain] = []
    for group in _groups(inputs, service):
        instances = inputs.instances(service, "", group.expression)
        within = timeout or group.timeout or _TIMEOUT
        found.append(clusters.eds_cluster(group.name, within))
        listed = endpoints.lb_endpoints(instances, only_passing=group.only_passing)
        found.append(endpoints.assignment(group.name, [listed]))
    return found


def _datacenter(inputs: Inputs, name: str, timeout: int) -> list[Plain]:
    """Return the cluster of the gateways of another datacenter."""
    cluster = f"{name}.internal.{inputs.trust().domain}"
    listed = endpoints.lb_endpoints(inputs.gateways(name), wan=True)
    return [
        clusters.eds_cluster(cluster, timeout or _TIMEOUT),
        endpoints.assignment(cluster, [listed]),
    ]


def _mesh(inputs: Inputs, others: tuple[str, ...], bound: Bound) -> list[Plain]:
    found: list[Plain] = []
    for name, host, port in bound:
        chains: list[Plain] = []
        for other in others:
            cluster = f"{other}.internal.{inputs.trust().domain}"
            statistics = f"mesh_gateway_remote.{name}.{other}"
            chains.append(
                {
                    "filter_chain_match": {"server_names": [f"*.{cluster}"]},
                    "filters": [tcp(statistics, cluster)],
                }
            )
        chains.append({"filters": by_server_name(f"mesh_gateway_local.{name}")})
        place = address(host, port)
        filters = listener_filters(TLS_INSPECTOR)
        title = f"{name}:{host}:{port}"
        found.append(listener(title, place, chains, listener_filters=filters))
    return found


# -- bind addresses


def _bind_addresses(service: NodeService, config: Plain) -> Bound:
    found: dict[str, tuple[str, int]] = {}
    if config.get("envoy_gateway_bind_tagged_addresses"):
        for name, tagged in sorted((service.tagged_addresses or {}).items()):
            if name in _USER_TAGS:
                found[name] = (tagged.address, tagged.port or service.port)
    given = config.get("envoy_gateway_bind_addresses")
    if table(given):
        for name, one in sorted(given.items()):
            if table(one):
                named = {key.lower(): value for key, value in one.items()}
                port = number(named, "port") or service.port
                found[name] = (text(named, "address") or _ANYWHERE, port)
    if not config.get("envoy_gateway_no_default_bind") or not found:
        found["default"] = (service.address or _ANYWHERE, service.port)
    return tuple((name, host, port) for name, (host, port) in found.items())
