"""The ``ingress-gateway`` config entry."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Annotated, ClassVar

from msgspec.structs import replace

from pyconsul.entry_kinds.base import Entry, Role
from pyconsul.entry_kinds.http import HTTP_FAMILY, HTTPHeaderModifiers, check_modifiers
from pyconsul.entry_kinds.malformed import UNUSABLE
from pyconsul.entry_kinds.proxies import StoredHealthCheck, check_passive_health_check
from pyconsul.entry_kinds.tls import ONLY_TLS_1_3, TLS_1_3, TLSVersions
from pyconsul.types.config_entries import GatewayService
from pyconsul.types.errors import CommandError, ConsulError
from pyconsul.types.field_table import Details
from pyconsul.types.intentions import WILDCARD
from pyconsul.types.records import Record
from pyconsul.types.wire_fields import (
    First,
    Newer,
    OptionalUint32,
    Plain,
    Shown,
    decode_block,
    is_zero,
    overlaid,
    wire_name,
)

_LABEL_LENGTH = 63
_HOST_LENGTH = 255
_NO_CLUSTER = "TLS.SDS.ClusterName is required if CertResource is set"


class SecretDiscovery(Record, frozen=True, kw_only=True):
    """A certificate that Envoy fetches from a secret discovery service (SDS)."""

    cluster_name: str = ""
    """The SDS server's cluster in `envoy_extra_static_clusters_json`."""
    cert_resource: str = ""
    """The name of the certificate on the SDS server."""


# It stays a dict, so that an unknown field in it also turns on TLS.
_StoredSDS = Newer[Annotated[Plain | None, Details(block=SecretDiscovery)]]


class ListenerTLS(TLSVersions, frozen=True, kw_only=True):
    """The TLS settings of one listener, or of all listeners."""

    enabled: First[Shown[bool]] = False
    """Serves TLS with a certificate from the mesh CA."""
    sds: _StoredSDS = wire_name("SDS", None)
    """Serves TLS with a [certificate from an SDS
    server](reference/envoy.md#custom-ingress-certificates) instead.
    """


class ServiceTLS(Record, frozen=True, kw_only=True):
    """The TLS settings for the hosts of one service."""

    sds: _StoredSDS = wire_name("SDS", None)
    """The certificate for clients whose SNI is one of the service's `Hosts`."""


class IngressLimits(Record, frozen=True, kw_only=True):
    """The limits for a gateway's calls to services."""

    max_connections: Newer[OptionalUint32] = None
    """The maximum number of connections that each proxy opens to the service."""
    max_pending_requests: Newer[OptionalUint32] = None
    """The maximum number of HTTP requests that can wait for a connection."""
    max_concurrent_requests: Newer[OptionalUint32] = None
    """The maximum number of concurrent HTTP requests."""
    passive_health_check: Newer[StoredHealthCheck] = None
    """Outlier detection, which ejects an instance that keeps failing."""


class IngressService(IngressLimits, frozen=True, kw_only=True):
    """A service that a listener exposes."""

    name: First[Shown[str]] = ""
    """The service name. On a listener with an HTTP-based protocol, `*` selects all
    services that use the same protocol.
    """
    hosts: First[Shown[list[str] | None]] = None
    """The `Host` headers that select this service. The default is `NAME.ingress.*`."""
    tls: First[Newer[ServiceTLS | None]] = wire_name("TLS", None)
    """TLS settings for the service's `Hosts`."""
    request_headers: First[Newer[HTTPHeaderModifiers | None]] = None
    """[Header modifications](reference/config-entries.md#header-modification) for HTTP
    requests.
    """
    response_headers: First[Newer[HTTPHeaderModifiers | None]] = None
    """Header modifications for HTTP responses."""
    meta: dict[str, str] | None = None
    """Your own key/value pairs."""

    @property
    def has_certificate(self) -> bool:
        """Whether the service names its own certificate on an SDS server."""
        return bool(self.tls and self.tls.sds and self.tls.sds.get("CertResource"))


class IngressListener(Record, frozen=True, kw_only=True):
    """One port of an ingress gateway."""

    port: Shown[int] = 0
    """The port number."""
    protocol: Shown[str] = ""
    """`tcp` (the default), `http`, `http2` or `grpc`. It must match the protocol of the
    services.
    """
    services: Shown[list[IngressService] | None] = None
    """The services on this port. A `tcp` listener has only one."""
    tls: Newer[ListenerTLS | None] = wire_name("TLS", None)
    """Overrides the gateway's `TLS` fields. The listener uses TLS if
    `Listeners.TLS.Enabled` or the gateway's `TLS.Enabled` is true.
    """


class IngressGateway(Entry, frozen=True, kw_only=True):
    """Exposes services to clients outside the mesh through an [ingress
    gateway](how-to/mesh/envoy.md#gateways).
    """

    KIND = "ingress-gateway"
    PURPOSE = "services exposed outside the mesh"
    EXAMPLE: ClassVar[Plain] = {
        "Listeners": [{"Port": 8080, "Protocol": "http", "Services": [{"Name": "web"}]}]
    }
    ROLES = Role.GATEWAY | Role.CHECKS_PROTOCOLS
    STRICTEST: ClassVar[Plain] = {
        "TLS": {"Enabled": True, **ONLY_TLS_1_3},
        "Listeners.TLS": {"Enabled": True, **ONLY_TLS_1_3},
        # A listener with SDS always uses TLS.
        "Listeners.Services.TLS": {"SDS": {"CertResource": UNUSABLE}},
    }

    name: Shown[str] = ""
    """Required. The service name of the gateway."""
    tls: Shown[ListenerTLS] = wire_name("TLS", ListenerTLS())
    """TLS for connections from clients."""
    listeners: Shown[list[IngressListener] | None] = None
    """The ports on which the gateway listens."""
    defaults: Newer[IngressLimits | None] = None
    """Default limits for the gateway's calls to services. Values in
    `Listeners.Services` override these defaults.
    """

    def listener_tls(self, listener: IngressListener) -> ListenerTLS:
        """Return the gateway's TLS settings with a listener's overrides."""
        shared, own = self.tls, listener.tls or ListenerTLS()
        if own.min_version == TLS_1_3:  # Cipher suites apply up to TLS 1.2.
            shared = replace(shared, cipher_suites=None)
        return overlaid(shared, own)

    def certificate(
        self, listener: IngressListener, service: IngressService | None = None
    ) -> SecretDiscovery:
        """Return the SDS settings of a listener or its service, with inherited ones."""
        merged = SecretDiscovery()
        for holder in (self, listener, service):
            if holder and holder.tls and holder.tls.sds:
                merged = overlaid(merged, decode_block(holder.tls.sds, SecretDiscovery))
        return merged

    def _check_certificates(self, listener: IngressListener) -> None:
        on_port = f"listener on port {listener.port}"
        shared = self.certificate(listener)
        if shared.cert_resource and not shared.cluster_name:
            raise ConsulError(f"{_NO_CLUSTER} ({on_port})")
        for service in listener.services or ():
            where = f'(service "{service.name}" on {on_port})'
            if not service.has_certificate:
                if shared.cluster_name and not shared.cert_resource:
                    raise ConsulError(
                        "TLS.SDS.CertResource is required if ClusterName is set "
                        f"({on_port})"
                    )
            elif not service.hosts:
                raise ConsulError(
                    "A service specifying TLS.SDS.CertResource must have at least one "
                    f"item in Hosts {where}"
                )
            elif not self.certificate(listener, service).cluster_name:
                raise ConsulError(f"{_NO_CLUSTER} {where}")

    def validate(self) -> None:
        """Validate the TLS settings, the limits and the listeners."""
        super().validate()
        self.tls.validate("TLS.")
        if self.defaults:
            check_passive_health_check("Defaults.", self.defaults.passive_health_check)
        ports: set[int] = set()
        for at, listener in enumerate(self.listeners or ()):
            if listener.port in ports:
                raise ConsulError(f"port {listener.port} declared on two listeners")
            ports.add(listener.port)
            _check_listener(f"Listeners[{at}].", listener, self.listener_tls(listener))
            self._check_certificates(listener)

    def normalize(self) -> None:
        """Store each listener's protocol in lower case, with its default."""
        for at, listener in enumerate(self.listeners or ()):
            self.stored["Listeners"][at]["Protocol"] = _protocol(listener)

    def check_protocols(self, protocol_of: Callable[[str], str]) -> None:
        """Check that each service uses the protocol of its listener."""
        for link in self.links(GatewayService()):
            name, wanted = link.service, link.protocol
            if name != WILDCARD and (actual := protocol_of(name)) != wanted:
                raise CommandError(
                    f'service "{name}" has protocol "{actual}", which does not match'
                    f' defined listener protocol "{wanted}"'
                )

    def links(self, gateway: GatewayService) -> Iterable[GatewayService]:
        """Yield a link for each service of each listener."""
        for listener in self.listeners or ():
            for service in listener.services or ():
                yield replace(
                    gateway,
                    service=service.name,
                    port=listener.port,
                    protocol=listener.protocol,
                    hosts=service.hosts,
                )


def _protocol(listener: IngressListener) -> str:
    return listener.protocol.lower() or "tcp"


def _check_listener(where: str, listener: IngressListener, tls: ListenerTLS) -> None:
    protocol, port, services = _protocol(listener), listener.port, listener.services
    on_port = f"(listener on port {port})"
    if protocol != "tcp" and protocol not in HTTP_FAMILY:
        raise ConsulError(
            "protocol must be 'tcp', 'http', 'http2', or 'grpc'."
            f" '{protocol}' is an unsupported protocol"
        )
    if not services:
        raise ConsulError(f"No service declared for listener with port {port}")
    if protocol == "tcp" and len(services) > 1:
        raise ConsulError(
            "Multiple services per listener are only supported for L7 protocols,"
            f" 'http', 'grpc' and 'http2' {on_port}"
        )
    tls.validate(f"{where}TLS.")
    for at, service in enumerate(services):
        path = f"{where}Services[{at}]."
        check_modifiers(path, service.request_headers, service.response_headers)
        check_passive_health_check(path, service.passive_health_check)
    problem = _tcp_problem(services[0]) if protocol == "tcp" else ""
    if problem := problem or _services_problem(services, tls.enabled):
        is_about_host = problem.startswith("Host ")
        raise ConsulError(problem if is_about_host else f"{problem} {on_port}")


def _tcp_problem(service: IngressService) -> str:
    if service.name == WILDCARD:
        return "Wildcard service name is only valid for protocol = 'http'"
    if service.hosts:
        return "Associating hosts to a service is not supported for the tcp protocol"
    if not is_zero(service.request_headers):
        return "RequestHeaders is not supported for the tcp protocol"
    if not is_zero(service.response_headers):
        return "ResponseHeaders is not supported for the tcp protocol"
    return ""


def _services_problem(services: list[IngressService], tls: bool) -> str:
    """Return the first error in the names and hosts of a listener's services."""
    names: set[str] = set()
    hosts: set[str] = set()
    for service in services:
        if not service.name:
            return "Service name cannot be blank"
        if service.name == WILDCARD and service.hosts:
            return "Associating hosts to a wildcard service is not supported"
        if service.name in names:
            return f"Service {service.name} cannot be added multiple times"
        names.add(service.name)
        for host in service.hosts or ():
            if host in hosts:
                return "Hosts must be unique within a specific listener"
            hosts.add(host)
            if problem := _host_problem(host, tls):
                return problem
    return ""


def _host_problem(host: str, tls: bool) -> str:
    if host == WILDCARD:
        if not tls:
            return ""
        return (
            "Host '*' is not allowed when TLS is enabled, all hosts must be valid DNS"
            " records to add as a DNSSAN"
        )
    labels = host.removesuffix(".").split(".")
    if len(host) > _HOST_LENGTH or not all(
        0 < len(label) <= _LABEL_LENGTH for label in labels
    ):
        return f'Host "{host}" must be a valid DNS hostname'
    if WILDCARD in host.removeprefix("*."):
        return (
            f'Host "{host}" is not valid, a wildcard specifier is only allowed as the'
            " leftmost label"
        )
    return ""
