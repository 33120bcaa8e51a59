"""The ``api-gateway`` config entry."""

from __future__ import annotations

import re
from typing import Annotated, ClassVar

from msgspec.structs import replace

from pyconsul.entry_kinds.attachments import (
    GATEWAY,
    EntryWithStatus,
    ResourceReference,
    check_hostname,
)
from pyconsul.entry_kinds.base import check_range
from pyconsul.entry_kinds.file_system_certificate import FileSystemCertificate
from pyconsul.entry_kinds.gateway_policies import (
    NO_TOKEN,
    TLS_SETTING,
    GatewayLimits,
    GatewayPolicy,
    GatewaySDS,
    ListenerPolicy,
    accepted_tokens,
    check_limits,
    secret_discovery,
)
from pyconsul.entry_kinds.http import HTTP_FAMILY
from pyconsul.entry_kinds.ingress_gateway import ListenerTLS, SecretDiscovery
from pyconsul.entry_kinds.inline_certificate import InlineCertificate
from pyconsul.entry_kinds.malformed import UNUSABLE
from pyconsul.entry_kinds.service_intentions import check_jwt
from pyconsul.entry_kinds.tls import TLS_1_3, TLSVersions
from pyconsul.types.errors import ConsulError
from pyconsul.types.field_table import Details, FieldFeature, Trait
from pyconsul.types.intentions import IntentionJWTProvider
from pyconsul.types.records import Record
from pyconsul.types.wire_fields import Plain, Shown, is_zero, overlaid, wire_name

_INLINE, _FILES = InlineCertificate.KIND, FileSystemCertificate.KIND
_LISTENER_NAME = re.compile(r"[A-Za-z0-9-]+")
_PORT_MAX = 65535
HEADERS_KB_MAX = 8192
"""The highest limit for request headers that Envoy accepts."""
_HEADER_SIZE = Details(
    feature=FieldFeature("MaxRequestHeadersKB", level=4, consul_since=(1, 22))
)


class APIGatewayTLSConfiguration(Record, frozen=True, kw_only=True):
    """The TLS settings of a listener."""

    certificates: Shown[list[ResourceReference] | None] = None
    """The certificates, among which the client's SNI selects. `Kind` is
    `inline-certificate` (the default) or `file-system-certificate`. Without
    certificates, `SDS` or the gateway's `TLS`, a listener serves plaintext.
    """
    max_version: Shown[str] = ""
    """The maximum TLS version. It accepts the same values as `MinVersion`."""
    min_version: Shown[str] = ""
    """`TLS_AUTO` (Envoy's default), `TLSv1_0`, `TLSv1_1`, `TLSv1_2` or `TLSv1_3`."""
    cipher_suites: Shown[list[str] | None] = None
    """The allowed cipher suites for TLS 1.2 and earlier, by IANA name."""
    sds: GatewaySDS = wire_name("SDS", None)
    """Fetches the certificate from an SDS server, instead of `Certificates`."""

    @property
    def versions(self) -> TLSVersions:
        """The versions and cipher suites."""
        return TLSVersions(
            min_version=self.min_version,
            max_version=self.max_version,
            cipher_suites=self.cipher_suites,
        )


class APIGatewayListener(Record, frozen=True, kw_only=True):
    """One port of an API gateway."""

    name: Shown[str] = ""
    """Required. A unique name of letters, digits and dashes."""
    hostname: Shown[str] = ""
    """Limits an HTTP listener to one host name, which can start with `*.`."""
    port: Shown[int] = 0
    """Required. Listeners can share a port if `Protocol` and `Hostname` are equal."""
    protocol: Shown[str] = ""
    """Required. `http`, `http2`, `grpc` or `tcp`."""
    tls: Shown[APIGatewayTLSConfiguration] = wire_name(
        "TLS", APIGatewayTLSConfiguration()
    )
    """TLS for connections from clients."""
    max_request_headers_kb: Annotated[int | None, Trait.UINT32, _HEADER_SIZE] = (
        wire_name("MaxRequestHeadersKB", None)
    )
    """The size limit for a request's headers, in KiB. The default is 60. A larger
    request gets status 431.
    """
    override: GatewayPolicy = None
    """Requirements that take precedence over those of routes."""
    default: GatewayPolicy = None
    """Requirements that routes can replace."""

    @property
    def is_http(self) -> bool:
        """Whether the listener serves ``http-route`` entries."""
        return self.protocol.lower() in HTTP_FAMILY

    def accepted_tokens(self, *route: Plain | None) -> list[IntentionJWTProvider]:
        """Return the JWTs that a request can present, given a route's ``JWT`` blocks.

        The list is empty if the request needs no token.
        """
        first, last = (
            (policy or ListenerPolicy()).jwt for policy in (self.default, self.override)
        )
        return accepted_tokens((first, *route, last))

    def hostnames(self, wanted: list[str] | None) -> list[str]:
        """Return the host names that are served for a route's ``Hostnames``."""
        own = self.hostname.lower() or "*"
        if not wanted:
            return [own]
        return [
            host
            for host in dict.fromkeys(map(str.lower, wanted))
            if host == own or (own.startswith("*") and host.endswith(own[1:]))
        ]


class APIGateway(EntryWithStatus, frozen=True, kw_only=True):
    """Defines the listeners of an [API gateway](how-to/mesh/api-gateway.md)."""

    KIND = GATEWAY
    PURPOSE = "listeners for clients outside the mesh"
    EXAMPLE: ClassVar[Plain] = {
        "Listeners": [{"Name": "http", "Port": 8080, "Protocol": "http"}]
    }
    STRICTEST: ClassVar[Plain] = {
        "Listeners.TLS": {"Certificates": [{"Kind": _INLINE, "Name": UNUSABLE}]},
        "Listeners.Default.JWT": NO_TOKEN,
        "Listeners.Override.JWT": NO_TOKEN,
        "TLS": {"Enabled": True, "TLSMinVersion": TLS_1_3},
    }

    name: Shown[str] = ""
    """Required. The service name of the gateway."""
    listeners: Shown[list[APIGatewayListener] | None] = None
    """Required. The ports on which the gateway listens."""
    tls: Annotated[ListenerTLS | None, TLS_SETTING] = wire_name("TLS", None)
    """The [TLS defaults](how-to/mesh/api-gateway.md#tls-certificates) of all listeners.
    """
    defaults: GatewayLimits = None
    """The limits for calls to each service."""

    def tls_versions(self, listener: APIGatewayListener) -> TLSVersions:
        """Return a listener's TLS versions and cipher suites, with inherited ones."""
        shared, own = self.tls or ListenerTLS(), listener.tls.versions
        if own.min_version == TLS_1_3:  # Cipher suites apply up to TLS 1.2.
            shared = replace(shared, cipher_suites=None)
        return overlaid(shared, own)

    def certificate(self, listener: APIGatewayListener) -> SecretDiscovery:
        """Return a listener's SDS settings, with inherited ones."""
        shared = secret_discovery(self.tls and self.tls.sds)
        return overlaid(shared, secret_discovery(listener.tls.sds))

    def uses_tls(self, listener: APIGatewayListener) -> bool:
        """Return whether a listener serves TLS."""
        shared, own = self.tls or ListenerTLS(), listener.tls
        return bool(
            own.certificates
            or not is_zero(own.sds)
            or shared.enabled
            or secret_discovery(shared.sds).cert_resource
        )

    def validate(self) -> None:
        """Validate each listener, and those that share a port."""
        super().validate()
        if not self.listeners:
            raise ConsulError("api gateway must have at least one listener")
        (self.tls or ListenerTLS()).validate("TLS.")
        check_limits("Defaults.", self.defaults)
        names: set[str] = set()
        by_port: dict[int, APIGatewayListener] = {}
        for at, listener in enumerate(self.listeners):
            name = listener.name
            if not _LISTENER_NAME.fullmatch(name):
                raise ConsulError(
                    f'listener name "{name}" is invalid, must be at least 1 character '
                    "and contain only letters, numbers, or dashes"
                )
            if name in names:
                raise ConsulError(f'found multiple listeners with the name "{name}"')
            names.add(name)
            first = by_port.setdefault(listener.port, listener)
            if _merge_key(first) != _merge_key(listener):
                raise ConsulError(
                    f'listeners "{first.name}" and "{name}" cannot be merged'
                )
            _check_listener(listener)
            _check_requirements(f"Listeners[{at}].", listener)
            self._check_tls(f"Listeners[{at}].TLS.", listener)

    def _check_tls(self, where: str, listener: APIGatewayListener) -> None:
        self.tls_versions(listener).validate(where, prefix="")
        has_sds, certificate = not is_zero(listener.tls.sds), self.certificate(listener)
        if listener.tls.certificates:
            if has_sds:
                raise ConsulError(f"{where}SDS cannot be combined with Certificates")
        elif certificate.cert_resource and not certificate.cluster_name:
            raise ConsulError(
                f"{where}SDS.ClusterName is required if CertResource is set"
            )
        elif has_sds and not certificate.cert_resource:
            raise ConsulError(
                f"{where}SDS.CertResource is required if ClusterName is set"
            )

    def normalize(self) -> None:
        """Store the protocols in lower case, and fill in the certificates' kind."""
        super().normalize()
        for listener in self.stored["Listeners"]:
            listener["Protocol"] = listener["Protocol"].lower()
            for certificate in listener["TLS"]["Certificates"] or ():
                certificate["Kind"] = certificate["Kind"] or _INLINE


def _merge_key(listener: APIGatewayListener) -> tuple[str, str]:
    return listener.protocol.lower(), listener.hostname.lower()


def _check_requirements(where: str, listener: APIGatewayListener) -> None:
    size = listener.max_request_headers_kb
    check_range(f"{where}MaxRequestHeadersKB", size, HEADERS_KB_MAX)
    for name, policy in (
        ("Default", listener.default),
        ("Override", listener.override),
    ):
        check_jwt(f"{where}{name}.JWT", policy and policy.jwt)
    if not listener.is_http and (size or listener.accepted_tokens()):
        raise ConsulError(
            f"{where}Protocol must be http for JWT and MaxRequestHeadersKB"
        )


def _check_listener(listener: APIGatewayListener) -> None:
    protocol = listener.protocol.lower()
    if protocol != "tcp" and not listener.is_http:
        raise ConsulError(
            f"unsupported listener protocol \"{protocol}\", must be one of 'tcp', "
            "'http', 'http2', or 'grpc'"
        )
    if protocol == "tcp" and listener.hostname:
        raise ConsulError("hostname specification is not supported when using TCP")
    if not 0 < listener.port <= _PORT_MAX:
        raise ConsulError(
            f"listener port {listener.port} not in the range 1-{_PORT_MAX}"
        )
    if listener.hostname not in ("", "*"):
        check_hostname(listener.hostname, allows_wildcard=True)
    for certificate in listener.tls.certificates or ():
        if certificate.kind not in ("", _INLINE, _FILES):
            raise ConsulError(
                f'unsupported certificate kind: "{certificate.kind}", must be '
                f"'{_FILES}' or '{_INLINE}'"
            )
        if not certificate.name:
            raise ConsulError("certificate reference must have a name")
