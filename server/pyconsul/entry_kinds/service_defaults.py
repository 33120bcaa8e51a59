"""The ``service-defaults`` config entry."""

from __future__ import annotations

import re
from typing import Annotated, ClassVar

from pyconsul.entry_kinds.api_gateway import HEADERS_KB_MAX
from pyconsul.entry_kinds.base import Entry, Find, Role, check_choice, check_range
from pyconsul.entry_kinds.http import PathMatch
from pyconsul.entry_kinds.proxies import (
    EXACT_BALANCE,
    UINT32_MAX,
    EnvoyExtensions,
    StoredHealthCheck,
    check_mtls_change,
    check_passive_health_check,
)
from pyconsul.lib.ip_addresses import is_ip
from pyconsul.lib.regex_check import pattern_problem
from pyconsul.types.errors import ConsulError
from pyconsul.types.field_table import Details, FieldFeature, Trait
from pyconsul.types.proxy_config import (
    MTLS_MODES,
    ExposeConfig,
    MeshGatewayConfig,
    TransparentProxyConfig,
)
from pyconsul.types.records import Record
from pyconsul.types.wire_fields import Newer, Plain, Shown, is_zero, wire_name

_HOST_NAME = re.compile(r"(?=.{1,253}$)[\w-]{1,63}(\.[\w-]{1,63})*\.?", re.ASCII)
_HEADER_SIZE = Details(
    feature=FieldFeature("MaxRequestHeadersKB", level=5, consul_since=(1, 21, 5))
)
_RATE_LIMITS = Details(feature=FieldFeature("A rate limit for a service", level=4))


class UpstreamLimits(Record, frozen=True, kw_only=True):
    """The thresholds of Envoy's circuit breaker."""

    max_connections: int | None = None
    """The maximum number of connections that each proxy opens to the service."""
    max_pending_requests: int | None = None
    """The maximum number of HTTP requests that can wait for a connection."""
    max_concurrent_requests: int | None = None
    """The maximum number of concurrent HTTP requests."""


class UpstreamSettings(Record, frozen=True, kw_only=True):
    """The settings for one upstream of a service, or for all of them."""

    name: str = ""
    """The name of the upstream service."""
    envoy_listener_json: str = wire_name("EnvoyListenerJSON", "")
    """An Envoy listener in JSON that replaces the generated one."""
    envoy_cluster_json: str = wire_name("EnvoyClusterJSON", "")
    """An Envoy cluster in JSON that replaces the generated one."""
    protocol: str = ""
    """Overrides the protocol of the upstream service."""
    connect_timeout_ms: int = 0
    """The timeout for connecting to the upstream, in milliseconds."""
    limits: Annotated[Plain | None, Details(block=UpstreamLimits)] = None
    """Limits for calls to the upstream."""
    passive_health_check: StoredHealthCheck = None
    """Outlier detection, which ejects an instance that keeps failing."""
    mesh_gateway: Shown[MeshGatewayConfig] = MeshGatewayConfig()
    """How connections reach other datacenters."""
    balance_outbound_connections: Newer[str] = ""
    """`exact_balance` spreads connections evenly over Envoy's threads."""
    peer: Shown[Newer[str]] = ""
    """The cluster peer that exports the upstream service. Without it, an override
    applies only to the local service.
    """

    def validate(self, where: str) -> None:
        """Raise ``ConsulError`` for a value that Envoy would reject."""
        balance = self.balance_outbound_connections
        check_choice(f"{where}BalanceOutboundConnections", balance, EXACT_BALANCE)
        check_passive_health_check(where, self.passive_health_check)


class UpstreamConfig(Record, frozen=True, kw_only=True):
    """The settings for a service's connections to its upstreams."""

    overrides: list[UpstreamSettings] | None = None
    """Settings for individual upstreams. They override `Defaults`."""
    defaults: UpstreamSettings | None = None
    """Settings for all upstreams. Leave `Name` empty."""


class Destination(Record, frozen=True, kw_only=True):
    """The addresses of a service that is not in the catalog."""

    addresses: list[str] | None = None
    """IP addresses or host names, without wildcards."""
    port: int = 0
    """The port of all addresses."""

    def problems(self) -> list[str]:
        """Return the errors in the addresses and the port."""
        problems: list[str] = []
        if not self.addresses:
            problems.append("Destination must contain at least one valid address")
        seen: set[str] = set()
        for address in self.addresses or ():
            if address in seen:
                problems.append(f"Duplicate address '{address}' is not allowed")
            elif not (is_ip(address) or _HOST_NAME.fullmatch(address)):
                problems.append(
                    f"Destination address '{address}' is invalid Could not validate "
                    f"address {address} as an IP or Hostname"
                )
            seen.add(address)
        if not 0 < self.port < 1 << 16:
            problems.append(f"Invalid Port number {self.port}")
        return problems


class RouteRateLimit(PathMatch, frozen=True, kw_only=True):
    """The request rate limit for some paths."""

    requests_per_second: int = 0
    """Required. The average rate."""
    requests_max_burst: int = 0
    """The most requests at once. The default and the minimum is the rate."""

    def validate(self, where: str) -> None:
        """Validate the path and the rate."""
        self.check_single_path(where)
        self.check_leading_slash(f"{where}.")
        has_path = self.path_exact or self.path_prefix or self.path_regex
        if not (has_path and self.requests_per_second):
            raise ConsulError(f"{where} needs a path and RequestsPerSecond")
        if problem := pattern_problem(self.path_regex):
            raise ConsulError(f"{where}.PathRegex: {problem}")
        _check_rate(f"{where}.", self.requests_per_second, self.requests_max_burst)


class InstanceRateLimit(Record, frozen=True, kw_only=True):
    """The request rate limit of each instance."""

    requests_per_second: int = 0
    """The average rate of the requests that match no route. The default is no limit."""
    requests_max_burst: int = 0
    """The most requests at once. The default and the minimum is the rate."""
    routes: list[RouteRateLimit] | None = None
    """Limits for some paths. The first match replaces the other limits."""

    def validate(self) -> None:
        """Validate the rates and the paths."""
        where = "RateLimits.InstanceLevel."
        _check_rate(where, self.requests_per_second, self.requests_max_burst)
        for at, route in enumerate(self.routes or ()):
            route.validate(f"{where}Routes[{at}]")


def _check_rate(where: str, rate: int, burst: int) -> None:
    check_range(f"{where}RequestsPerSecond", rate, UINT32_MAX)
    check_range(f"{where}RequestsMaxBurst", burst, UINT32_MAX)
    if burst and not 0 < rate <= burst:
        raise ConsulError(
            f"{where}RequestsPerSecond must be from 1 to RequestsMaxBurst"
        )


class RateLimits(Record, frozen=True, kw_only=True):
    """The request rate limits of a service."""

    instance_level: InstanceRateLimit | None = None
    """The limits that each sidecar enforces separately."""

    def validate(self) -> None:
        """Raise ``ConsulError`` for a limit that Envoy would reject."""
        if self.instance_level:
            self.instance_level.validate()


class ServiceDefaults(Entry, frozen=True, kw_only=True):
    """Sets a service's protocol and the defaults of its proxies. See [central proxy
    configuration](how-to/mesh/traffic-management.md#central-proxy-configuration) for
    the precedence.
    """

    KIND = "service-defaults"
    PURPOSE = "protocol and proxy settings of a service"
    EXAMPLE: ClassVar[Plain] = {"Protocol": "http"}
    WRITE_PERMISSION = "service"
    ROLES = Role.CHAIN_INPUT | Role.VIRTUAL_IP
    WRITE_ORDER = 1
    STRICTEST: ClassVar[Plain] = {"MutualTLSMode": "strict"}

    protocol: Shown[str] = ""
    """`tcp`, `http`, `http2` or `grpc`. The default comes from `proxy-defaults`, or
    else it is `tcp`. Routing, splitting and L7 permissions need an HTTP-based protocol.
    """
    mode: str = ""
    """`direct`, or `transparent` for a [transparent
    proxy](how-to/mesh/envoy.md#transparent-proxy).
    """
    transparent_proxy: Shown[TransparentProxyConfig] = TransparentProxyConfig()
    """Settings for transparent proxies."""
    mesh_gateway: Shown[MeshGatewayConfig] = MeshGatewayConfig()
    """How connections reach other datacenters."""
    expose: Shown[ExposeConfig] = ExposeConfig()
    """HTTP paths that the sidecar serves without mTLS."""
    external_sni: str = wire_name("ExternalSNI", "")
    """The TLS server name (SNI) for a service that is outside the mesh."""
    upstream_config: UpstreamConfig | None = None
    """Settings for the service's connections to its upstreams."""
    mutual_tls_mode: Newer[str] = wire_name("MutualTLSMode", "")
    """`strict` (the default) or
    [`permissive`](reference/config-entries.md#permissive-mtls).
    """
    balance_inbound_connections: Newer[str] = ""
    """`exact_balance` spreads connections evenly over Envoy's threads."""
    max_inbound_connections: Newer[int] = 0
    """The maximum number of connections that each sidecar accepts. It closes additional
    connections.
    """
    local_connect_timeout_ms: Newer[int] = 0
    """The timeout for a sidecar to connect to its application, in milliseconds. The
    default is 5 s.
    """
    local_request_timeout_ms: Newer[int] = 0
    """How long a sidecar waits for its application's response, in milliseconds. The
    default is 15 s. To allow longer requests, also raise the resolver's
    `RequestTimeout`.
    """
    max_request_headers_kb: Annotated[int | None, Trait.UINT32, _HEADER_SIZE] = (
        wire_name("MaxRequestHeadersKB", None)
    )
    """The proxies' size limit for a request's headers, in KiB. The default is 60."""
    destination: Newer[Destination | None] = None
    """Addresses [outside the catalog](reference/envoy.md#destinations), which
    transparent proxies reach through a terminating gateway.
    """
    rate_limits: Annotated[RateLimits | None, _RATE_LIMITS] = None
    """[Rate limits](how-to/mesh/traffic-management.md#rate-limits) for requests."""
    envoy_extensions: EnvoyExtensions = None
    """Envoy extensions for the service's sidecars."""

    def problems(self) -> list[str]:
        """Return the errors in ``Meta`` and in the names of the upstreams."""
        upstreams = self.upstream_config or UpstreamConfig()
        problems = super().problems() + [
            "error in upstream override for :: Name is required"
            for override in upstreams.overrides or ()
            if not override.name
        ]
        if upstreams.defaults and upstreams.defaults.name:
            problems.append("error in upstream defaults: Name must be empty")
        # Version 0.2 accepted a struct of zero values, which means no destination.
        if self.destination and not is_zero(self.destination):
            problems += self.destination.problems()
        return problems

    def validate(self) -> None:
        """Validate the settings that are passed to Envoy."""
        super().validate()
        balance = self.balance_inbound_connections
        check_choice("MutualTLSMode", self.mutual_tls_mode, *MTLS_MODES)
        check_choice("BalanceInboundConnections", balance, EXACT_BALANCE)
        check_range("MaxInboundConnections", self.max_inbound_connections, UINT32_MAX)
        check_range("LocalConnectTimeoutMs", self.local_connect_timeout_ms, UINT32_MAX)
        check_range("LocalRequestTimeoutMs", self.local_request_timeout_ms, UINT32_MAX)
        check_range("MaxRequestHeadersKB", self.max_request_headers_kb, HEADERS_KB_MAX)
        if self.rate_limits and not is_zero(self.rate_limits):
            self.rate_limits.validate()
        upstreams = self.upstream_config or UpstreamConfig()
        for at, override in enumerate(upstreams.overrides or ()):
            override.validate(f"UpstreamConfig.Overrides[{at}].")
        if upstreams.defaults:
            upstreams.defaults.validate("UpstreamConfig.Defaults.")
            if upstreams.defaults.peer:
                raise ConsulError("UpstreamConfig.Defaults.Peer must be empty")

    def normalize(self) -> None:
        """Store the protocol in lower case."""
        self.stored["Protocol"] = self.protocol.lower()

    def validate_change(self, find: Find) -> None:
        """Check a change to permissive mTLS."""
        old = find(ServiceDefaults, self.name) or ServiceDefaults()
        check_mtls_change(old.mutual_tls_mode, self.mutual_tls_mode, find)
