"""Validate the ports, proxies, gateways, upstreams and weights of a service.

Agent registration and catalog registration apply these rules with the same error texts.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from pyconsul.types.field_table import fields_of
from pyconsul.types.proxy_config import MTLS_MODES, ExposePath, ProxyConfig, Upstream
from pyconsul.types.records import ServiceAddress, ServiceFields, Weights
from pyconsul_support.formats.host_port import join_host_port

GATEWAY_KINDS = frozenset(
    ("mesh-gateway", "terminating-gateway", "ingress-gateway", "api-gateway")
)
BOTH_PORT_AND_PORTS = "Port and Ports cannot both be set"
_UPSTREAM_TYPES = ("", "service", "prepared_query")
_EXPOSED_PROTOCOLS = ("", "http", "http2")
_NOT_FOR_GATEWAYS = ("DestinationService", "LocalService", "Upstreams")
"""The name prefixes of the fields that only a sidecar's ``Proxy`` block can set."""
_MAX_PORT = 65535
"""The largest valid port or service weight; both have 16 bits in SRV records."""


def proxy_problems(
    kind: str,
    proxy: ProxyConfig,
    *,
    port: int = 0,
    socket_path: str = "",
    native: bool = False,
    has_sidecar: bool = False,
    repeats: bool = False,
) -> list[str]:
    """Return Consul's validation errors for a proxy or gateway service.

    ``native`` says whether the service's ``Connect`` block sets ``Native``, and
    ``has_sidecar`` says whether that block sets ``SidecarService``. If ``repeats`` is
    true, the same upstream can be listed on several ports, which Consul accepts for
    sidecars but not for other proxies.
    """
    if kind == "connect-proxy":
        listens = bool(port or socket_path)
        problems = _connect_proxy_problems(proxy, listens, native, repeats)
    elif kind in GATEWAY_KINDS:
        problems = _gateway_problems(kind, proxy, port, has_sidecar)
    else:
        return []
    if (mode := proxy.mutual_tls_mode) not in ("", *MTLS_MODES):
        problems.append(
            f'Proxy.MutualTLSMode must be "strict" or "permissive", not "{mode}"'
        )
    if problem := proxy.access_logs.problem():
        problems.append(f"Proxy.AccessLogs: {problem}")
    return problems


def native_problems(service: ServiceFields, *, native: bool) -> list[str]:
    """Return the validation errors of a Connect-native service.

    The RPC endpoint does not apply them, because agents must still sync the services
    that they have stored.
    """
    listens = service.port or service.ports or service.socket_path
    if native and not service.kind and not listens:
        return ["Port or SocketPath must be set for a Connect native service."]
    return []


def _connect_proxy_problems(
    proxy: ProxyConfig, listens: bool, native: bool, repeats: bool
) -> list[str]:
    problems: list[str] = []
    if not listens:
        problems.append("Port or SocketPath must be set for a connect-proxy")
    target = proxy.destination_service_name.strip()
    if not target:
        problems.append(
            "Proxy.DestinationServiceName must be non-empty for Connect proxy services"
        )
    elif target == "*":
        problems.append(
            "Proxy.DestinationServiceName must not be a wildcard for Connect proxy"
            " services"
        )
    if native:
        problems.append("A Proxy cannot also be Connect Native, only typical services")
    problems += _upstreams_problems(proxy.upstreams or (), repeats)
    return problems + _expose_problems(proxy.expose.paths or ())


def _upstreams_problems(upstreams: Iterable[Upstream], repeats: bool) -> list[str]:
    problems: list[str] = []
    named: set[str] = set()
    bound: set[str] = set()
    for upstream in upstreams:
        problem = _upstream_problem(upstream)
        if not problem:
            key = _key(upstream)
            address = _bind_address(upstream)
            if key in named and not repeats:
                problem = f"upstreams cannot contain duplicates of {key}"
            elif address in bound and not upstream.centrally_configured:
                problem = (
                    "upstreams cannot contain duplicates by local bind address and "
                    f'port or unix path; "{address}" is specified twice'
                )
            named.add(key)
            bound.add(address)
        if problem:
            problems.append(problem)
    return problems


def _upstream_problem(upstream: Upstream) -> str:
    """Return the first validation error of a proxy's upstream, or an empty string.

    An upstream from central configuration can have a wildcard name, and needs no local
    port or socket path.
    """
    kind = upstream.destination_type
    if kind not in _UPSTREAM_TYPES:
        return f'unknown upstream destination type: "{kind}"'
    name = upstream.destination_name
    if not name:
        return "upstream destination name cannot be empty"
    if upstream.centrally_configured:
        return ""
    if upstream.destination_peer and upstream.datacenter:
        return "upstream cannot specify both destination peer and datacenter"
    if upstream.destination_peer and not upstream.is_service:
        return "upstream cannot specify a destination peer for a prepared query"
    if name == "*":
        return "upstream destination name cannot be a wildcard"
    port, path = upstream.local_bind_port, upstream.local_bind_socket_path
    if not port and not path:
        return (
            "upstream local bind port or local socket path must be defined and nonzero"
        )
    if port and path:
        return (
            "only one of upstream local bind port or local socket path can be defined"
            " and nonzero"
        )
    return ""


def _key(upstream: Upstream) -> str:
    kind = upstream.destination_type or "service"
    peer = f', peer="{upstream.destination_peer}"' if upstream.destination_peer else ""
    return (
        f'[type="{kind}", name="{upstream.destination_name}", '
        f'namespace="{upstream.destination_namespace}", '
        f'datacenter="{upstream.datacenter}"{peer}]'
    )


def _bind_address(upstream: Upstream) -> str:
    if not upstream.local_bind_port:
        return upstream.local_bind_socket_path
    host = upstream.local_bind_address or "127.0.0.1"
    return join_host_port(host, upstream.local_bind_port)


def _expose_problems(paths: Iterable[ExposePath]) -> list[str]:
    problems: list[str] = []
    known: set[str] = set()
    listeners: set[int] = set()
    for exposed in paths:
        path, port = exposed.path, exposed.listener_port
        if not path:
            problems.append("expose.paths: empty path exposed")
        if path in known:
            problems.append("expose.paths: duplicate paths exposed")
        known.add(path)
        if port in listeners:
            problems.append("expose.paths: duplicate listener ports exposed")
        listeners.add(port)
        if not 0 < port <= _MAX_PORT:
            problems.append(f"expose.paths: invalid listener port: {port}")
        protocol = exposed.protocol.lower()
        if protocol not in _EXPOSED_PROTOCOLS:
            names = " ".join(_EXPOSED_PROTOCOLS[1:])
            problems.append(
                f"protocol '{protocol}' not supported for path: {path}, "
                f"must be in: [{names}]"
            )
    return problems


def _gateway_problems(
    kind: str, proxy: ProxyConfig, port: int, has_sidecar: bool
) -> list[str]:
    problems: list[str] = []
    # The ports of ingress and API gateways come from their config entries.
    if not port and kind not in ("ingress-gateway", "api-gateway"):
        problems.append(f"Port must be non-zero for a {kind}")
    if has_sidecar:
        problems.append(f"A {kind} cannot have a sidecar service defined")
    problems += [
        f"The Proxy.{field.name} configuration is invalid for a {kind}"
        for field in fields_of(ProxyConfig)
        if field.name.startswith(_NOT_FOR_GATEWAYS) and getattr(proxy, field.attribute)
    ]
    return problems


def port_problem(port: int, tagged: Mapping[str, ServiceAddress] | None = None) -> str:
    """Return the error for a service port that is out of range, or an empty string.

    Both ``port`` and the ports of the service's tagged addresses (``tagged``) are
    checked. DNS cannot represent a port that exceeds 16 bits.
    """
    tags = {f"TaggedAddresses.{tag}.Port": a.port for tag, a in (tagged or {}).items()}
    for field, value in {"Port": port, **tags}.items():
        if not 0 <= value <= _MAX_PORT:
            return f"{field} must be between 0 and {_MAX_PORT}, not {value}"
    return ""


def named_ports_problem(service: ServiceFields, *, in_mesh: bool) -> str:
    """Return the validation error for a service's ``Ports``, or an empty string.

    ``in_mesh`` says whether the service is Connect-native or has a sidecar.
    """
    if not service.ports:
        return ""
    if in_mesh or service.kind:
        return "Ports cannot be used in the service mesh; set Port instead"
    names: set[str] = set()
    for port in service.ports:
        if not port.name.strip():
            return "each item of Ports must have a Name"
        if port.name.lower() in names:  # DNS names are case-insensitive.
            return f'Ports has the name "{port.name}" twice'
        names.add(port.name.lower())
        if not 0 < port.port <= _MAX_PORT:
            limits = f"between 1 and {_MAX_PORT}"
            return f'Ports: "{port.name}" must be {limits}, not {port.port}'
    defaults = [port.port for port in service.ports if port.default]
    if len(defaults) != 1:
        return f"exactly one item of Ports must have Default set, not {len(defaults)}"
    # A catalog record repeats the default port, and clients write back what they read.
    return "" if service.port in (0, defaults[0]) else BOTH_PORT_AND_PORTS


def weights_problem(weights: Weights) -> str:
    """Return the validation error for service weights, or an empty string."""
    if weights.passing < 1:
        return "Passing must be greater than 0"
    if weights.warning < 0:
        return "Warning must be greater or equal than 0"
    if max(weights.passing, weights.warning) > _MAX_PORT:
        return "DNS Weight must be between 0 and 65535"
    return ""
