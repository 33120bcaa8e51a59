"""Envoy configuration for API gateways: listeners, certificates and upstreams."""

from __future__ import annotations

from pyconsul.entry_kinds.api_gateway import APIGateway, APIGatewayListener
from pyconsul.entry_kinds.attachments import ResourceReference, Route
from pyconsul.entry_kinds.bound_api_gateway import BoundAPIGateway
from pyconsul.entry_kinds.file_system_certificate import FileSystemCertificate
from pyconsul.entry_kinds.http_route import HTTPRoute
from pyconsul.entry_kinds.inline_certificate import InlineCertificate
from pyconsul.entry_kinds.tcp_route import TCPRoute
from pyconsul.mesh import guards
from pyconsul.mesh.envoy import clusters, endpoints, routes, tls
from pyconsul.mesh.envoy.api_routes import virtual_hosts
from pyconsul.mesh.envoy.chains import cluster_name, resolvers, targets, upstream_chain
from pyconsul.mesh.envoy.fragments import Fragment
from pyconsul.mesh.envoy.gateways import bind_hosts
from pyconsul.mesh.envoy.inputs import Inputs, Plain, Proxy
from pyconsul.mesh.envoy.listeners import (
    TLS_INSPECTOR,
    http,
    listener_filters,
    tcp,
    tcp_listener,
)
from pyconsul.mesh.envoy.settings import Upstream
from pyconsul.types.catalog_keys import ScopedName


class _Port:
    """The listeners that share a port, and the routes that are bound to them."""

    def __init__(self, listener: APIGatewayListener) -> None:
        self.listener = listener
        self.tls = listener.tls
        self.certificates: dict[ResourceReference, None] = {}
        self.routes: dict[str, Route] = {}

    def add(self, listener: APIGatewayListener, bound: list[Route]) -> None:
        """Add a listener. The first one with certificates has the TLS settings."""
        if not self.certificates:
            self.tls = listener.tls
        self.certificates |= dict.fromkeys(listener.tls.certificates or ())
        self.routes |= {route.name: route for route in bound}

    @property
    def is_served(self) -> bool:
        """Whether the port has a route, and no conflict among TCP routes."""
        is_http = self.listener.protocol == "http"
        return bool(self.routes) if is_http else len(self.routes) == 1

    def services(self) -> list[str]:
        """Return the services of all routes."""
        routed = self.routes.values()
        return sorted({name for route in routed for name in route.service_names()})


def parts(inputs: Inputs, proxy: Proxy) -> list[Fragment]:
    """Return the fragments that build an API gateway's xDS resources."""
    gateway, hosts = proxy.service.service, bind_hosts(proxy)
    extensions = proxy.settings.envoy_extensions
    if extension := guards.blocking_extension(extensions, kind=proxy.service.kind):
        inputs.report(f"gateway {gateway} has no listeners: {guards.denial(extension)}")
        return []
    fragments: list[Fragment] = []
    for number, port in _ports(inputs, gateway).items():
        for service in port.services():
            to = Upstream(ScopedName(service))
            fragments.append(Fragment(clusters.of_chain, (gateway, to)))
            fragments.append(Fragment(endpoints.of_chain, (to,)))
        fragments += [Fragment(_secret, (name,)) for name in port.certificates]
        fragments.append(Fragment(_listeners, (gateway, number, hosts)))
    return [*dict.fromkeys(fragments)]


def _ports(inputs: Inputs, gateway: str) -> dict[int, _Port]:
    """Return the ports that the gateway serves."""
    bound = inputs.entry(BoundAPIGateway, gateway).listeners or ()
    references = {listener.name: listener.routes or () for listener in bound}
    listeners = inputs.entry(APIGateway, gateway).listeners or ()
    ports: dict[int, _Port] = {}
    for listener in listeners:
        kind = HTTPRoute if listener.protocol == "http" else TCPRoute
        known = inputs.entries(kind)
        named = (to for to in references.get(listener.name, ()) if to.kind == kind.KIND)
        # The entries can be newer than the bindings, so a route might be unusable.
        usable: list[Route] = [
            route
            for to in named
            if (route := known.get(to.name.lower())) and route.service_names()
            if not (route.requires_jwt or listener.requires_jwt)
        ]
        ports.setdefault(listener.port, _Port(listener)).add(listener, usable)
    return {number: port for number, port in ports.items() if port.is_served}


def _listeners(
    inputs: Inputs, gateway: str, number: int, hosts: tuple[str, ...]
) -> list[Plain]:
    """Return the Envoy listeners of one port, and its HTTP routes."""
    if (port := _ports(inputs, gateway).get(number)) is None:
        return []
    chains = {
        service: upstream_chain(inputs, Upstream(ScopedName(service)))
        for service in port.services()
    }
    label = next(iter(port.certificates)).name if port.certificates else number
    statistics = f"ingress_upstream_{label}"
    resources: list[Plain] = []
    protocols: list[str] = []
    if port.listener.protocol == "http":
        name, forward = "http", http(inputs, statistics, "http", str(number))
        forward["typed_config"]["upgrade_configs"] = [{"upgrade_type": "websocket"}]
        bound = [
            route for route in port.routes.values() if isinstance(route, HTTPRoute)
        ]
        by_host = virtual_hosts(gateway, port.listener, bound, chains)
        resources.append(routes.table(str(number), by_host))
        has_http2 = any(chain.protocol in clusters.HTTP2 for chain in chains.values())
        protocols = ["h2", "http/1.1"] if has_http2 else ["http/1.1"]
    else:
        name, chain = next(iter(chains.items()))
        if not port.certificates:
            statistics = f"upstream.{name}.default.{inputs.settings.datacenter}"
        target = targets(chain, next(resolvers(chain)))[0]
        forward = tcp(statistics, cluster_name(chain, target))
    filter_chain: Plain = {"filters": [forward]}
    more: Plain = {"traffic_direction": "OUTBOUND"}
    if port.certificates:
        filter_chain["transport_socket"] = tls.api_gateway_socket(
            map(_secret_name, port.certificates), port.tls.versions, protocols
        )
        more["listener_filters"] = listener_filters(TLS_INSPECTOR)
    return resources + [
        tcp_listener(name, host, number, [filter_chain], **more) for host in hosts
    ]


def _secret_name(certificate: ResourceReference) -> str:
    is_file = certificate.kind == FileSystemCertificate.KIND
    return certificate.name if is_file else f"{certificate.kind}/{certificate.name}"


def _secret(inputs: Inputs, certificate: ResourceReference) -> list[Plain]:
    """Return a certificate as an SDS secret, unless its entry does not exist.

    Consul puts an inline certificate into the listener, so that Envoy drains the
    listener's connections when it changes. A secret is replaced without that.
    """
    name = _secret_name(certificate)
    if certificate.kind == FileSystemCertificate.KIND:
        files = inputs.entry(FileSystemCertificate, certificate.name)
        # Envoy watches the directory of each file, so the path must have one.
        chain, key = (
            path if "/" in path else f"./{path}"
            for path in (files.certificate, files.private_key)
        )
        return [tls.secret(name, "filename", chain, key)] if files.name else []
    pair = inputs.entry(InlineCertificate, certificate.name)
    secret = tls.secret(name, "inline_string", pair.certificate, pair.private_key)
    return [secret] if pair.name else []
