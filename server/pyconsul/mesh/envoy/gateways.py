"""What gateways are told: the ways into the mesh, out of it, between datacenters."""

from __future__ import annotations

from itertools import groupby

from pyconsul.mesh.envoy import clusters, endpoints, rbac, routes, tls
from pyconsul.mesh.envoy.addresses import address
from pyconsul.mesh.envoy.chains import question
from pyconsul.mesh.envoy.fragments import Fragment
from pyconsul.mesh.envoy.inputs import Inputs, Plain, Proxy
from pyconsul.mesh.envoy.listeners import (
    TLS_INSPECTOR,
    before,
    by_server_name,
    http,
    is_http,
    listener,
    tcp,
)
from pyconsul.mesh.envoy.settings import (
    Upstream,
    inner,
    milliseconds,
    number,
    table,
    text,
)
from pyconsul.mesh.envoy.sidecar import to_chain, upstream_fragments
from pyconsul.types.config_entries import GatewayService
from pyconsul.types.durations import SECOND
from pyconsul.types.records import CheckServiceNode, NodeService

_ANYWHERE = "0.0.0.0"
_TIMEOUT = 5 * SECOND
_WRITTEN = frozenset(("lan", "wan", "virtual"))
"""Tagged addresses that people write; the agent adds ``lan_ipv4`` and others."""
Bound = tuple[tuple[str, str, int], ...]
"""Where a gateway listens: a name, an address, a port."""


# -- ingress


def ingress(facts: Inputs, proxy: Proxy) -> list[Fragment]:
    """Return what the configuration of an ingress gateway is made of."""
    service = proxy.service
    config: Plain = (service.proxy or {}).get("Config") or {}
    host = text(config, "bind_address") or service.address or _ANYWHERE
    found: list[Fragment] = []
    served = sorted(facts.served(service.service), key=lambda one: one.port)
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
    facts: Inputs, gateway: str, host: str, port: int, behind: Behind
) -> list[Plain]:
    """Return the listener of a port, with its routes."""
    first = behind[0][0]
    entry = facts.entry("ingress-gateway", gateway) or {}
    more: Plain = {}
    if inner(entry, "TLS").get("Enabled"):
        names = _dns_names(facts, entry)
        more["transport_socket"] = tls.serving(facts, gateway, names, asks_client=False)
    place = address(host, port)
    if not is_http(first.protocol):
        chain = {"filters": [to_chain(facts, first)], **more}
        name = f"{first.name}:{host}:{port}"
        return [listener(name, place, [chain], traffic_direction="OUTBOUND")]
    hosts = [
        routes.of_chain(question(facts, to), to.name, _domains(to.name, given, port))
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
    """Return the hosts that requests for a service may name, with and without port."""
    if "*" in hosts:
        return ["*"]
    names = hosts or (f"{service}.ingress.*",)
    return [*names, *(f"{name}:{port}" for name in names)]


def _dns_names(facts: Inputs, entry: Plain) -> tuple[str, ...]:
    """Return all names that clients may know the gateway by."""
    domain = facts.settings.dns_domain
    names = [f"*.ingress.{domain}", f"*.ingress.{facts.settings.datacenter}.{domain}"]
    for one in entry.get("Listeners") or ():
        for service in one.get("Services") or ():
            names += service.get("Hosts") or ()
    return tuple(dict.fromkeys(name for name in names if name != "*"))


# -- terminating


def terminating(facts: Inputs, proxy: Proxy) -> list[Fragment]:
    """Return what the configuration of a terminating gateway is made of."""
    config: Plain = (proxy.service.proxy or {}).get("Config") or {}
    timeout = milliseconds(config, "connect_timeout_ms", 0)
    served = tuple(
        _Served(one) for one in sorted(facts.served(proxy.service.service), key=_name)
    )
    found = [Fragment(_leaving, (one, timeout)) for one in served]
    found.append(Fragment(_terminating, (served, _bound(proxy.service, config))))
    return found


def _name(one: GatewayService) -> str:
    return one.service


class _Served:
    """A service behind a gateway as an argument: it has lists in it."""

    __slots__ = ("one",)

    def __init__(self, one: GatewayService) -> None:
        self.one = one

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Served) and other.one == self.one

    def __hash__(self) -> int:
        return hash(self.one.service)


class _Group:
    """The instances behind one name: of a service, or of a subset of it."""

    def __init__(
        self, facts: Inputs, service: str, subset: str, resolver: Plain
    ) -> None:
        self.subset = subset
        name = f"{subset}.{service}" if subset else service
        where = facts.settings.datacenter
        self.name = f"{name}.default.{where}.internal.{facts.trust().domain}"
        wanted = subset or text(resolver, "DefaultSubset")
        chosen = inner(inner(resolver, "Subsets"), wanted)
        self.expression = text(chosen, "Filter")
        self.only_passing = bool(chosen.get("OnlyPassing"))
        self.timeout: int = resolver.get("ConnectTimeout") or 0


def _groups(facts: Inputs, service: str) -> list[_Group]:
    resolver = facts.entry("service-resolver", service) or {}
    subsets = sorted(resolver.get("Subsets") or {})
    return [_Group(facts, service, name, resolver) for name in ("", *subsets)]


def _leaving(facts: Inputs, served: _Served, timeout: int) -> list[Plain]:
    """Return the clusters of a service outside of the mesh, with their endpoints."""
    one = served.one
    socket = tls.leaving(one)
    more: Plain = {"transport_socket": socket} if socket else {}
    protocol = facts.chain(one.service).protocol
    more |= clusters.speaking(protocol)
    found: list[Plain] = []
    for group in _groups(facts, one.service):
        within = timeout or group.timeout or _TIMEOUT
        instances = facts.instances(one.service, "", group.expression, connect=False)
        hosts = [some for some in instances if _has_name(some)]
        if hosts:
            port = hosts[0].service.port
            host = hosts[0].service.address or hosts[0].node.address
            found.append(clusters.named(group.name, within, host, port, **more))
            continue
        found.append(clusters.followed(group.name, within, **more))
        listed = endpoints.listed(instances, only_passing=group.only_passing)
        found.append(endpoints.assignment(group.name, [listed]))
    return found


def _has_name(one: CheckServiceNode) -> bool:
    """Tell whether an instance's address has to be looked up."""
    host = one.service.address or one.node.address
    return ":" not in host and not host.replace(".", "").isdecimal()


def _terminating(
    facts: Inputs, served: tuple[_Served, ...], bound: Bound
) -> list[Plain]:
    """Return the listeners, with a chain for each name, and the routes."""
    chains: dict[str, Plain] = {}
    found: list[Plain] = []
    for each in served:
        service = each.one.service
        speaks = facts.chain(service).protocol
        host = f"upstream.{service}.default.{facts.settings.datacenter}"
        socket = tls.serving(facts, service)
        for group in _groups(facts, service):
            name = group.name
            if is_http(speaks):
                filters = [http(host, speaks, name, rbac.requests(facts, service))]
                to = {"cluster": name, "auto_host_rewrite": True}
                inline = routes.inline(name, name, to)
                found.append(routes.table(name, inline["virtual_hosts"]))
            else:
                filters = [rbac.network(facts, service), tcp(host, name)]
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
                listener_filters=before(TLS_INSPECTOR),
                traffic_direction="INBOUND",
            )
        )
    return found


# -- mesh


def mesh(facts: Inputs, proxy: Proxy) -> list[Fragment]:
    """Return what the configuration of a mesh gateway is made of."""
    config: Plain = (proxy.service.proxy or {}).get("Config") or {}
    timeout = milliseconds(config, "connect_timeout_ms", 0)
    here = facts.settings.datacenter
    others = tuple(sorted(name for name in facts.datacenters() if name != here))
    found = [Fragment(_passing, (name, timeout)) for name in sorted(facts.services())]
    found += [Fragment(_datacenter, (name, timeout)) for name in others]
    found.append(Fragment(_mesh, (others, _bound(proxy.service, config))))
    return found


def _passing(facts: Inputs, service: str, timeout: int) -> list[Plain]:
    """Return the clusters of a service here; there are none for one without proxies."""
    if not facts.instances(service):
        return []
    found: list[Plain] = []
    for group in _groups(facts, service):
        instances = facts.instances(service, "", group.expression)
        within = timeout or group.timeout or _TIMEOUT
        found.append(clusters.followed(group.name, within))
        listed = endpoints.listed(instances, only_passing=group.only_passing)
        found.append(endpoints.assignment(group.name, [listed]))
    return found


def _datacenter(facts: Inputs, name: str, timeout: int) -> list[Plain]:
    """Return the cluster of the gateways of another datacenter."""
    cluster = f"{name}.internal.{facts.trust().domain}"
    listed = endpoints.listed(facts.gateways(name), wan=True)
    return [
        clusters.followed(cluster, timeout or _TIMEOUT),
        endpoints.assignment(cluster, [listed]),
    ]


def _mesh(facts: Inputs, others: tuple[str, ...], bound: Bound) -> list[Plain]:
    found: list[Plain] = []
    for name, host, port in bound:
        chains: list[Plain] = []
        for other in others:
            cluster = f"{other}.internal.{facts.trust().domain}"
            statistics = f"mesh_gateway_remote.{name}.{other}"
            chains.append(
                {
                    "filter_chain_match": {"server_names": [f"*.{cluster}"]},
                    "filters": [tcp(statistics, cluster)],
                }
            )
        chains.append({"filters": by_server_name(f"mesh_gateway_local.{name}")})
        place = address(host, port)
        filters = before(TLS_INSPECTOR)
        title = f"{name}:{host}:{port}"
        found.append(listener(title, place, chains, listener_filters=filters))
    return found


# -- where they listen


def _bound(service: NodeService, config: Plain) -> Bound:
    found: dict[str, tuple[str, int]] = {}
    if config.get("envoy_gateway_bind_tagged_addresses"):
        for name, tagged in sorted((service.tagged_addresses or {}).items()):
            if name in _WRITTEN:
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
