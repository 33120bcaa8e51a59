"""Envoy configuration for API gateways: listeners, certificates and upstreams."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec.structs import asdict, replace

from pyconsul.entry_kinds.api_gateway import (
    HEADERS_KB_MAX,
    APIGateway,
    APIGatewayListener,
)
from pyconsul.entry_kinds.attachments import Condition, ResourceReference, Route
from pyconsul.entry_kinds.bound_api_gateway import BoundAPIGateway
from pyconsul.entry_kinds.file_system_certificate import FileSystemCertificate
from pyconsul.entry_kinds.http_route import HTTPRoute
from pyconsul.entry_kinds.ingress_gateway import IngressLimits, SecretDiscovery
from pyconsul.entry_kinds.inline_certificate import InlineCertificate
from pyconsul.entry_kinds.tcp_route import TCPRoute
from pyconsul.mesh.api_gateways import invalid_chain_prefix
from pyconsul.mesh.chain_records import CompiledDiscoveryChain
from pyconsul.mesh.envoy import clusters, endpoints, jwt_authn, tls
from pyconsul.mesh.envoy.api_routes import Attached, route_table, virtual_hosts
from pyconsul.mesh.envoy.chains import cluster_name, resolvers, targets, upstream_chain
from pyconsul.mesh.envoy.extensions.aws_lambda import upstream_clusters
from pyconsul.mesh.envoy.fragments import Fragment
from pyconsul.mesh.envoy.gateways import bind_hosts
from pyconsul.mesh.envoy.inputs import (
    InputDeniedError,
    Inputs,
    InputUnavailableError,
    MissingError,
    Plain,
    Proxy,
)
from pyconsul.mesh.envoy.listeners import (
    TLS_INSPECTOR,
    http,
    is_http,
    listener_filters,
    tcp,
    tcp_listener,
)
from pyconsul.mesh.envoy.settings import Upstream, limits, outliers
from pyconsul.types.catalog_keys import ScopedName
from pyconsul.types.wire_fields import overlaid


class _Port:
    """The listeners that share a port, and the routes that they serve."""

    def __init__(self, gateway: APIGateway, listener: APIGatewayListener) -> None:
        self.gateway = gateway
        self.listener = listener
        self.is_http = listener.is_http
        self.secured: APIGatewayListener | None = None
        """The listener that has the port's TLS settings: the first of those with the
        highest minimum version.
        """
        self.certificates: dict[ResourceReference, None] = {}
        self.headers_kb = 0
        self.routes: dict[str, tuple[Route, APIGatewayListener]] = {}

    def add(self, listener: APIGatewayListener, served: Iterable[Route]) -> None:
        """Add a listener and its routes."""
        if self.gateway.uses_tls(listener):
            self.secured = max(self.secured or listener, listener, key=self._min_tls)
        self.certificates |= dict.fromkeys(listener.tls.certificates or ())
        self.headers_kb = max(self.headers_kb, listener.max_request_headers_kb or 0)
        for route in served:
            # Requests cannot be told apart by listener, so a JWT policy must win.
            _, first = self.routes.setdefault(route.name, (route, listener))
            if _jwt_rank(listener) > _jwt_rank(first):
                self.routes[route.name] = route, listener

    def _min_tls(self, listener: APIGatewayListener) -> str:
        version = self.gateway.tls_versions(listener).min_version
        return version if version.startswith("TLSv") else "TLSv1_2"  # Envoy's default

    def services(self) -> list[str]:
        """Return the services of all routes."""
        routed = self.routes.values()
        return sorted({name for route, _ in routed for name in route.service_names()})

    def http_routes(self) -> list[Attached]:
        """Return the HTTP routes, each with its listener."""
        return [
            (route, listener)
            for route, listener in self.routes.values()
            if isinstance(route, HTTPRoute)
        ]

    def jwt_providers(self) -> tuple[str, ...]:
        """Return the names of the JWT providers that any rule accepts."""
        names = {
            provider.name
            for route, listener in self.http_routes()
            for rule in route.rules or ()
            for provider in listener.accepted_tokens(*rule.jwt_levels())
        }
        return tuple(sorted(names))

    def route_certificates(self) -> Iterator[tuple[SecretDiscovery, list[str]]]:
        """Yield the SDS certificates of routes, and the host names that select them."""
        # Envoy rejects the name "*", and a name that two filter chains match.
        taken = {"*"}
        for _, (route, listener) in sorted(self.routes.items()):
            own = (backend.certificate for _, backend in route.backends())
            if not (chosen := next((sds for sds in own if sds.cert_resource), None)):
                continue
            merged = overlaid(self.gateway.certificate(listener), chosen)
            hosts: set[str] = set()
            if isinstance(route, HTTPRoute):
                hosts = {*listener.hostnames(route.hostnames)} - taken
                taken |= hosts
            if hosts or not self.is_http:
                yield merged, sorted(hosts)


def _jwt_rank(listener: APIGatewayListener) -> tuple[bool, bool]:
    overrides = replace(listener, default=None).accepted_tokens()
    return bool(overrides), bool(listener.accepted_tokens())


def parts(inputs: Inputs, proxy: Proxy) -> list[Fragment]:
    """Return the fragments that build an API gateway's xDS resources."""
    gateway, hosts = proxy.service.service, bind_hosts(proxy)
    ports = _ports(inputs, gateway)
    upstreams = _upstreams(inputs.entry(APIGateway, gateway), ports.values())
    fragments: list[Fragment] = []
    for number, port in ports.items():
        for service in port.services():
            if _might_be_valid(inputs, port, service):
                fragments.append(
                    Fragment(upstream_clusters, (gateway, upstreams[service]))
                )
                fragments.append(Fragment(endpoints.of_chain, (_plain(service),)))
        if providers := port.jwt_providers():
            fragments.append(Fragment(jwt_authn.provider_clusters, (providers,)))
        fragments += [Fragment(_secret, (name,)) for name in port.certificates]
        fragments.append(Fragment(_listeners, (gateway, number, hosts)))
    return [*dict.fromkeys(fragments)]


def _ports(inputs: Inputs, gateway: str) -> dict[int, _Port]:
    """Return the ports that have a route, and no conflict among TCP routes."""
    bound = inputs.entry(BoundAPIGateway, gateway).listeners or ()
    references = {listener.name: listener.routes or () for listener in bound}
    bound_http = {
        to.name.lower()
        for routes in references.values()
        for to in routes
        if to.kind == HTTPRoute.KIND
    }
    entry = inputs.entry(APIGateway, gateway)
    ports: dict[int, _Port] = {}
    for listener in entry.listeners or ():
        kind = HTTPRoute if listener.is_http else TCPRoute
        known = inputs.entries(kind)
        named = (to for to in references.get(listener.name, ()) if to.kind == kind.KIND)
        # The entries can be newer than the bindings, so a route might be unusable.
        served: list[Route] = [
            route
            for to in named
            if (route := known.get(to.name.lower())) and route.service_names()
        ]
        if kind is HTTPRoute:
            others = (known[name] for name in known if name not in bound_http)
            served += _unbound(others, gateway, listener)
        elif listener.accepted_tokens():
            served = []
        ports.setdefault(listener.port, _Port(entry, listener)).add(listener, served)
    return {
        number: port
        for number, port in ports.items()
        if len(port.routes) == 1 or (port.routes and port.is_http)
    }


def _unbound(
    routes: Iterable[Route], gateway: str, listener: APIGatewayListener
) -> Iterator[Route]:
    """Yield the routes without a binding whose requests a listener must still match.

    The leader leaves a route unbound if it has no valid service. Its requests must
    fail, instead of matching a less specific rule of another route. The status and
    the binding arrive in any order, so the status can also still or already be "Bound".
    """
    selectors = {(gateway.lower(), ""), (gateway.lower(), listener.name)}

    def selects(parent: ResourceReference | None) -> bool:
        return bool(parent and (parent.name.lower(), parent.section_name) in selectors)

    def needs_match(item: Condition) -> bool:
        if item.type == "Bound":
            return item.status == "True" and selects(item.resource)
        return (item.type, item.reason) == ("Accepted", "InvalidDiscoveryChain")

    for route in routes:
        if (
            any(map(needs_match, route.status.conditions or ()))
            and any(map(selects, route.parents or ()))
            and isinstance(route, HTTPRoute)
            and listener.hostnames(route.hostnames)
            and route.service_names()
        ):
            yield route


def _plain(service: str) -> Upstream:
    return Upstream(ScopedName(service))


def _chain(inputs: Inputs, port: _Port, service: str) -> CompiledDiscoveryChain | None:
    """Return a service's chain, or ``None`` if it is an invalid backend of the port."""
    try:
        chain = upstream_chain(inputs, _plain(service))
    except InputDeniedError:
        return None
    except InputUnavailableError:
        # Only the leader can tell an invalid chain from an outage.
        if any(_is_reported(route, service) for route, _ in port.routes.values()):
            return None
        raise
    return chain if is_http(chain.protocol) == port.is_http else None


def _is_reported(route: Route, service: str) -> bool:
    prefix = invalid_chain_prefix(service)
    return any(prefix in item.message for item in route.status.conditions or ())


def _might_be_valid(inputs: Inputs, port: _Port, service: str) -> bool:
    try:
        return _chain(inputs, port, service) is not None
    except MissingError, InputUnavailableError:
        return True


def _upstreams(gateway: APIGateway, ports: Iterable[_Port]) -> dict[str, Upstream]:
    """Return the upstream of each service, whose cluster all of its routes share."""
    given: dict[str, list[IngressLimits]] = {}
    routed = [route for port in ports for route, _ in port.routes.values()]
    for route in sorted(routed, key=lambda route: route.name):
        for service, backend in route.backends():
            given.setdefault(service, []).extend(filter(None, [backend.limits]))
    defaults = gateway.defaults or IngressLimits()
    upstreams: dict[str, Upstream] = {}
    for service, own in given.items():
        lowest = sorted((pair for item in own for pair in _limits(item)), reverse=True)
        checks = [item.passive_health_check for item in (defaults, *reversed(own))]
        upstreams[service] = _plain(service)._replace(
            limits=tuple(dict(_limits(defaults) + lowest).items()),
            outliers=tuple(
                dict(p for check in checks for p in outliers(check)).items()
            ),
        )
    return upstreams


def _limits(given: IngressLimits) -> list[tuple[str, int]]:
    # Clients send 0 for an unset limit.
    return [(name, most) for name, most in limits(asdict(given)) if most]


def _listeners(
    inputs: Inputs, gateway: str, number: int, hosts: tuple[str, ...]
) -> list[Plain]:
    """Return the Envoy listeners of one port, and its HTTP routes."""
    if (port := _ports(inputs, gateway).get(number)) is None:
        return []
    present = [name for name in port.certificates if _secret(inputs, name)]
    if port.certificates and not present:
        return []
    chains = {
        service: chain
        for service in port.services()
        if (chain := _chain(inputs, port, service))
    }
    label = next(iter(port.certificates)).name if port.certificates else number
    statistics = f"ingress_upstream_{label}"
    resources: list[Plain] = []
    protocols: list[str] = []
    if port.is_http:
        name, forward = "http", _connection_manager(inputs, port, statistics)
        by_host = virtual_hosts(gateway, port.listener, port.http_routes(), chains)
        checks_tokens = bool(port.jwt_providers())
        resources.append(
            route_table(str(number), [*by_host], checks_tokens=checks_tokens)
        )
        speakers = (port.listener, *chains.values())
        has_http2 = any(one.protocol in clusters.HTTP2 for one in speakers)
        protocols = ["h2", "http/1.1"] if has_http2 else ["http/1.1"]
    elif chains:
        name, chain = next(iter(chains.items()))
        if not port.certificates:
            statistics = f"upstream.{name}.default.{inputs.settings.datacenter}"
        target = targets(chain, next(resolvers(chain)))[0]
        forward = tcp(statistics, cluster_name(chain, target))
    else:
        return []
    more: Plain = {"traffic_direction": "OUTBOUND"}
    secured: list[Plain] = [{}]
    if port.secured:
        secured = _tls_chains(inputs, port, port.secured, present, protocols)
        more["listener_filters"] = listener_filters(TLS_INSPECTOR)
    filter_chains = [{"filters": [forward], **fields} for fields in secured]
    return resources + [
        tcp_listener(name, host, number, filter_chains, **more) for host in hosts
    ]


def _connection_manager(inputs: Inputs, port: _Port, statistics: str) -> Plain:
    manager = http(inputs, statistics, port.listener.protocol, str(port.listener.port))
    config: Plain = manager["typed_config"]
    if port.headers_kb:
        config["max_request_headers_kb"] = min(port.headers_kb, HEADERS_KB_MAX)
    checks = jwt_authn.verifying_filters(inputs, port.jwt_providers(), for_routes=True)
    config["http_filters"] = [*checks, *config["http_filters"]]
    return manager


def _tls_chains(
    inputs: Inputs,
    port: _Port,
    listener: APIGatewayListener,
    certificates: list[ResourceReference],
    protocols: list[str],
) -> list[Plain]:
    """Return the TLS fields of a port's filter chains; the last one matches any SNI."""
    versions = port.gateway.tls_versions(listener)

    def with_alpn(socket: Plain) -> Plain:
        socket["typed_config"]["common_tls_context"]["alpn_protocols"] = protocols
        return {"transport_socket": socket}

    chains: list[Plain] = []
    for certificate, hosts in port.route_certificates():
        if not certificate.cluster_name:
            inputs.report(
                f"gateway {port.gateway.name} does not use the certificate "
                f"{certificate.cert_resource}: set TLS.SDS.ClusterName"
            )
            continue
        fields = with_alpn(tls.sds_socket(certificate, versions))
        if not hosts:
            return [fields]
        chains.append(fields | {"filter_chain_match": {"server_names": hosts}})
    shared = port.gateway.certificate(listener)
    if certificates:
        socket = tls.api_gateway_socket(map(_secret_name, certificates), versions, [])
    elif shared.cluster_name and shared.cert_resource:
        socket = tls.sds_socket(shared, versions)
    else:
        names = tuple(filter(None, [listener.hostname.lower().removesuffix("*")]))
        socket = tls.ingress_socket(
            inputs, port.gateway.name, names, versions, label="".join(names)
        )
    return [*chains, with_alpn(socket)]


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
