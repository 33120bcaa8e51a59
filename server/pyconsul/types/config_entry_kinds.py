"""The fields of each config entry kind.

Three formats are derived from the ``KINDS`` table:

- RPC messages and Raft commands have all fields, sorted by name.
- HTTP request bodies can use any spelling of the field names.
- JSON responses list the fields in the table's order. An empty field is left out if its
  ``Field.omit`` flag is set, as with Go's ``omitempty``.

The strings after the constants describe the fields for the manual (``make docs``).
"""

from __future__ import annotations

from dataclasses import replace

from pyconsul.types.config_entries import Field

PEERING = "cluster peering"
EXPORTS = "exported services (cluster peering)"
_API_GATEWAYS = "API gateways"
_JWT_PROVIDERS = "JWT providers"
_SAMENESS = "sameness groups"

UNSUPPORTED_KINDS = {
    "api-gateway": _API_GATEWAYS,
    "bound-api-gateway": _API_GATEWAYS,
    "control-plane-request-limit": "rate limits by IP address",
    "exported-services": EXPORTS,
    "file-system-certificate": _API_GATEWAYS,
    "http-route": _API_GATEWAYS,
    "inline-certificate": _API_GATEWAYS,
    "jwt-provider": _JWT_PROVIDERS,
    "sameness-group": _SAMENESS,
    "tcp-route": _API_GATEWAYS,
}
"""The kinds of newer Consul versions, mapped to the missing feature."""
INVALID_KIND = "invalid config entry kind"


def invalid_kind_error(kind: object) -> str:
    """Return the error message for a config entry kind that cannot be written."""
    feature = UNSUPPORTED_KINDS.get(str(kind))
    reason = f" (pyconsul does not support {feature})" if feature else ""
    return f"{INVALID_KIND}: {kind}{reason}"


def _newer(*fields: Field) -> tuple[Field, ...]:
    """Return copies of config entry fields, marked as added after Consul 1.10.

    Their nested fields are marked too.
    """
    return tuple(
        replace(
            field,
            of=_newer(*field.of) if isinstance(field.of, tuple) else field.of,
            optional=True,
        )
        for field in fields
    )


def _unsupported(feature: str, *fields: Field) -> tuple[Field, ...]:
    """Return copies of config entry fields, marked as unsupported by pyconsul.

    ``feature`` names the missing feature that the fields configure. The copies are also
    marked as added after Consul 1.10.
    """
    return tuple(replace(field, unsupported=feature) for field in _newer(*fields))


def _struct(name: str, *members: Field) -> Field:
    return Field(name, members, "pointer")


def _int_fields(*names: str) -> tuple[Field, ...]:
    return tuple(Field(name, "int") for name in names)


def _string_fields(*names: str) -> tuple[Field, ...]:
    return tuple(Field(name, "str") for name in names)


def _string_list_field(name: str, *, omit: bool = True) -> Field:
    return Field(name, "str", "list", omit)


_PEER = _unsupported(PEERING, Field("Peer", "str"))
_SAMENESS_GROUP = _unsupported(_SAMENESS, Field("SamenessGroup", "str"))
_PARTITION = _newer(Field("Partition", "str"))
"""
Partition: Leave it empty or `default`, because admin partitions are not supported.
Namespace: Leave it empty or `default`, because namespaces are not supported.
"""
_BY_LOCALITY = "routing by locality"
_PRIORITIZE = _unsupported(
    _BY_LOCALITY, _struct("PrioritizeByLocality", Field("Mode", "str"))
)
_FAILOVER_POLICY = (Field("Mode", "str"), _string_list_field("Regions"))
_EXTENSIONS = _unsupported(
    "Envoy extensions",
    Field(
        "EnvoyExtensions",
        (
            Field("Name", "str"),
            Field("Required", "bool"),
            Field("Arguments", "any", "map"),
            *_string_fields("ConsulVersion", "EnvoyVersion"),
        ),
        "list",
    ),
)
_RATE = _int_fields("RequestsPerSecond", "RequestsMaxBurst")
_PATHS = _string_fields("PathExact", "PathPrefix", "PathRegex")
_JWT_CLAIM = (_string_list_field("Path"), Field("Value", "str"))
_JWT_PROVIDER = (Field("Name", "str"), Field("VerifyClaims", _JWT_CLAIM, "list"))
_JWT = _unsupported(
    _JWT_PROVIDERS, _struct("JWT", Field("Providers", _JWT_PROVIDER, "list"))
)
_SDS = _unsupported(
    "certificates from an SDS server",
    _struct("SDS", *_string_fields("ClusterName", "CertResource")),
)
_TLS_VERSIONS = _newer(
    *_string_fields("TLSMinVersion", "TLSMaxVersion"),
    _string_list_field("CipherSuites"),
)
"""
TLSMinVersion: `TLS_AUTO` (Envoy's default), `TLSv1_0`, `TLSv1_1`, `TLSv1_2` or
    `TLSv1_3`.
TLSMaxVersion: The maximum TLS version. It accepts the same values as `TLSMinVersion`.
CipherSuites: The allowed cipher suites, by IANA name, such as
    `TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384`. The list applies only to TLS 1.2 and
    earlier. Leaf certificates have ECDSA keys, so include an ECDSA suite.
"""
_MODIFIERS = (
    Field("Add", "str", "map"),
    Field("Set", "str", "map"),
    _string_list_field("Remove"),
)
_HEADER_MODIFIERS = _newer(
    _struct("RequestHeaders", *_MODIFIERS), _struct("ResponseHeaders", *_MODIFIERS)
)
"""
RequestHeaders: [Header modifications](reference/config-entries.md#header-modification)
    for HTTP requests.
ResponseHeaders: Header modifications for HTTP responses.
Add: Headers to add. If a header already exists, the new value is added to its existing
    values.
Set: Headers to set. The value replaces a header's existing values.
Remove: The names of headers to remove.
"""
_PASSIVE_HEALTH_CHECK = _struct(
    "PassiveHealthCheck",
    Field("Interval", "nanoseconds"),
    Field("MaxFailures", "uint32"),
    *_newer(
        Field("EnforcingConsecutive5xx", "uint32", "pointer"),
        Field("MaxEjectionPercent", "uint32", "pointer"),
        Field("BaseEjectionTime", "nanoseconds", "pointer"),
    ),
)
"""
PassiveHealthCheck: Outlier detection, which ejects an instance that keeps failing.
Interval: How often Envoy checks whether ejected instances can receive traffic again.
    The default is 10 s.
MaxFailures: The number of consecutive failures after which an instance is ejected. The
    default is 5.
EnforcingConsecutive5xx: The probability, in percent, that an instance is ejected when
    it reaches `MaxFailures`. The default is 100. With 0, these failures never eject an
    instance.
MaxEjectionPercent: The maximum percentage of instances that can be ejected. The default
    is 10.
BaseEjectionTime: How long a failing instance is ejected from load balancing the first
    time. Repeated ejections last longer. The default is 30 s.
"""
_META = Field("Meta", "str", "map")
_HEAD = (Field("Kind", "str", omit=False), Field("Name", "str", omit=False))
"""
Kind: Required. The kind of the entry.
Name: Required. The name of the service.
Meta: Your own key/value pairs.
"""
_MESH_GATEWAY = Field("MeshGateway", _string_fields("Mode"), omit=False)
"""
MeshGateway: How connections reach other datacenters.
MeshGateway.Mode: `none` connects directly, `local` through this datacenter's mesh
    gateway, and `remote` through the destination's mesh gateway.
"""
_TRANSPARENT = Field(
    "TransparentProxy",
    (Field("OutboundListenerPort", "int"), Field("DialedDirectly", "bool")),
    omit=False,
)
"""
Mode: `direct`, or `transparent` for a
    [transparent proxy](how-to/mesh/envoy.md#transparent-proxy).
TransparentProxy: Settings for transparent proxies.
OutboundListenerPort: The port to which outbound traffic is redirected. The default is
    15001.
DialedDirectly: Lets transparent proxies connect to a single instance by its IP address.
MutualTLSMode: `strict` (the default) or
    [`permissive`](reference/config-entries.md#permissive-mtls).
"""
_EXPOSE = Field(
    "Expose",
    (
        Field("Checks", "bool"),
        Field(
            "Paths",
            (
                Field("ListenerPort", "int"),
                Field("Path", "str"),
                Field("LocalPathPort", "int"),
                Field("Protocol", "str"),
                Field("ParsedFromCheck", "bool"),
            ),
            "list",
        ),
    ),
    omit=False,
)
"""
Expose: HTTP paths that the sidecar serves without mTLS.
Expose.Checks: [Exposes the health checks](how-to/mesh/envoy.md#expose-health-checks) of
    the service.
Expose.Paths: Additional paths to expose.
Paths.ListenerPort: The port on which the sidecar serves the path.
Paths.Path: The exact path, such as `/metrics`.
Paths.LocalPathPort: The application's port for the path.
Paths.Protocol: `http` (the default) or `http2`.
Paths.ParsedFromCheck: The agent sets this field to true on each path that it exposes
    for a health check.
"""
_UPSTREAM = (
    *_string_fields("Name", "EnvoyListenerJSON", "EnvoyClusterJSON", "Protocol"),
    Field("ConnectTimeoutMs", "int"),
    Field(
        "Limits",
        (
            Field("MaxConnections", "int", "pointer"),
            Field("MaxPendingRequests", "int", "pointer"),
            Field("MaxConcurrentRequests", "int", "pointer"),
        ),
        "pointer",
    ),
    _PASSIVE_HEALTH_CHECK,
    _MESH_GATEWAY,
    *_newer(Field("BalanceOutboundConnections", "str")),
    *_PEER,
)
"""
UpstreamConfig: Settings for the service's connections to its upstreams.
Overrides: Settings for individual upstreams. They override `Defaults`.
UpstreamConfig.Defaults: Settings for all upstreams. Leave `Name` empty.
Overrides.Name: The name of the upstream service.
EnvoyListenerJSON: An Envoy listener in JSON that replaces the generated one.
EnvoyClusterJSON: An Envoy cluster in JSON that replaces the generated one.
Overrides.Protocol: Overrides the protocol of the upstream service.
ConnectTimeoutMs: The timeout for connecting to the upstream, in milliseconds.
Limits: Limits for calls to the upstream.
MaxConnections: The maximum number of connections that each proxy opens to the service.
MaxPendingRequests: The maximum number of HTTP requests that can wait for a connection.
MaxConcurrentRequests: The maximum number of concurrent HTTP requests.
BalanceOutboundConnections: `exact_balance` spreads connections evenly over Envoy's
    threads.
"""
_SERVICE_DEFAULTS = (
    *_HEAD,
    Field("Protocol", "str", omit=False),
    Field("Mode", "str"),
    _TRANSPARENT,
    _MESH_GATEWAY,
    _EXPOSE,
    Field("ExternalSNI", "str"),
    Field(
        "UpstreamConfig",
        (
            Field("Overrides", _UPSTREAM, "list"),
            Field("Defaults", _UPSTREAM, "pointer"),
        ),
        "pointer",
    ),
    *_newer(
        *_string_fields("MutualTLSMode", "BalanceInboundConnections"),
        *_int_fields(
            "MaxInboundConnections", "LocalConnectTimeoutMs", "LocalRequestTimeoutMs"
        ),
    ),
    *_unsupported(
        "destinations outside the catalog",
        _struct("Destination", _string_list_field("Addresses"), Field("Port", "int")),
    ),
    *_unsupported(
        "request rate limits in proxies",
        _struct(
            "RateLimits",
            _struct(
                "InstanceLevel", *_RATE, Field("Routes", (*_PATHS, *_RATE), "list")
            ),
        ),
    ),
    *_EXTENSIONS,
    _META,
)
"""
Sets a service's protocol and the defaults of its proxies. See [central proxy
configuration](how-to/mesh/traffic-management.md#central-proxy-configuration) for the
precedence.

Protocol: `tcp`, `http`, `http2` or `grpc`. The default comes from `proxy-defaults`, or
    else it is `tcp`. Routing, splitting and L7 permissions need an HTTP-based protocol.
ExternalSNI: The TLS server name (SNI) for a service that is outside the mesh.
BalanceInboundConnections: `exact_balance` spreads connections evenly over Envoy's
    threads.
MaxInboundConnections: The maximum number of connections that each sidecar accepts. It
    closes additional connections.
LocalConnectTimeoutMs: The timeout for a sidecar to connect to its application, in
    milliseconds. The default is 5 s.
LocalRequestTimeoutMs: How long a sidecar waits for its application's response, in
    milliseconds. The default is 15 s. To allow longer requests, also raise the
    resolver's `RequestTimeout`.
"""
_PROXY_DEFAULTS = (
    *_HEAD,
    Field("Config", "any", "map", omit=False),
    Field("Mode", "str"),
    _TRANSPARENT,
    _MESH_GATEWAY,
    _EXPOSE,
    *_newer(
        Field("MutualTLSMode", "str"),
        _struct(
            "AccessLogs",
            Field("Enabled", "bool"),
            Field("DisableListenerLogs", "bool"),
            *_string_fields("Type", "Path", "JSONFormat", "TextFormat"),
        ),
    ),
    *_EXTENSIONS,
    *_unsupported(_BY_LOCALITY, _struct("FailoverPolicy", *_FAILOVER_POLICY)),
    *_PRIORITIZE,
    _META,
)
"""
Sets the defaults of all proxies.

Name: Required. It must be `global`.
Config: [Proxy settings](how-to/mesh/envoy.md#proxy-settings), such as `protocol`.
AccessLogs: Envoy access logs for all sidecars and gateways. If a proxy's registration
    has an `access_logs` block, the proxy uses that block instead.
Enabled: Logs each HTTP request and each TCP connection.
DisableListenerLogs: Omits connections that match no filter chain, such as those with an
    unknown SNI.
Type: `stdout` (the default), `stderr` or `file`.
Path: The log file, for the type `file`.
JSONFormat: The format of a log line, as a JSON object with Envoy variables. The default
    format logs the addresses, status, sizes and duration.
TextFormat: The format of a log line, as text with Envoy variables. Use it instead of
    `JSONFormat`.
"""
_HEADER = (
    Field("Name", "str", omit=False),
    Field("Present", "bool"),
    *_string_fields("Exact", "Prefix", "Suffix", "Regex"),
    Field("Invert", "bool"),
)
_ROUTE_MATCH = (
    *_PATHS,
    *_newer(Field("CaseInsensitive", "bool")),
    Field("Header", _HEADER, "list"),
    Field(
        "QueryParam",
        (
            Field("Name", "str", omit=False),
            Field("Present", "bool"),
            *_string_fields("Exact", "Regex"),
        ),
        "list",
    ),
    _string_list_field("Methods"),
)
"""
PathExact: The path must equal this value. Set at most one of `PathExact`, `PathPrefix`
    and `PathRegex`.
PathPrefix: The path must start with this value.
PathRegex: The path must match this regular expression.
CaseInsensitive: Ignores case in the path.
Header: Conditions on headers, all of which must match. Each condition has a header
    `Name` and one test, such as `Exact` or `Prefix`.
Header.Name: The name of the header.
QueryParam: Conditions on query parameters, all of which must match.
QueryParam.Name: The name of the parameter.
Present: Matches any value.
Exact: The value must equal this string.
Prefix: The value must start with this string.
Suffix: The value must end with this string.
Regex: The value must match this regular expression.
Invert: Negates the test.
Methods: The request must use one of these HTTP methods.
"""
_LOOSE_HEADER_MATCH = _unsupported(
    "this header match (use Regex instead)",
    Field("Contains", "str"),
    Field("IgnoreCase", "bool"),
)
_INTENTION_MATCH = (
    *_PATHS,
    Field("Header", (*_HEADER, *_LOOSE_HEADER_MATCH), "list"),
    _string_list_field("Methods"),
)
ROUTE = (
    Field("Match", (Field("HTTP", _ROUTE_MATCH, "pointer"),), "pointer"),
    Field(
        "Destination",
        (
            Field("RequestTimeout", "duration"),
            *_string_fields("Service", "ServiceSubset", "Namespace", "PrefixRewrite"),
            Field("NumRetries", "uint32"),
            Field("RetryOnConnectFailure", "bool"),
            Field("RetryOnStatusCodes", "uint32", "list"),
            *_newer(Field("IdleTimeout", "duration"), _string_list_field("RetryOn")),
            *_HEADER_MODIFIERS,
            *_PARTITION,
        ),
        "pointer",
    ),
)
_SERVICE_ROUTER = (*_HEAD, Field("Routes", ROUTE, "list", omit=False), _META)
"""
[Routes HTTP requests](how-to/mesh/traffic-management.md#request-routing) by path,
header, query parameter or method.

Routes: The routes. The first match applies.
Match: The condition that a request must meet. A route without `Match` matches every
    request.
Match.HTTP: Conditions on the request, all of which must match.
Destination: Where and how to send the request.
RequestTimeout: Overrides the resolver's timeout for this route. A negative value means
    no limit.
Service: The destination service. The default is the entry's `Name`.
ServiceSubset: The name of a subset that the destination's `service-resolver` entry
    defines.
PrefixRewrite: The string that replaces the part of the path that `PathPrefix` or
    `PathExact` matched.
NumRetries: The maximum number of retries for one request.
RetryOnConnectFailure: Retries if the connection fails.
RetryOnStatusCodes: Retries on these HTTP status codes.
IdleTimeout: The time after which a request ends if no data flows. The default is 5 min,
    and a negative value means no limit.
RetryOn: Retries on these Envoy conditions: `5xx`, `gateway-error`, `reset`,
    `reset-before-request`, `connect-failure`, `envoy-ratelimited`, `retriable-4xx`,
    `refused-stream`, and for gRPC `cancelled`, `deadline-exceeded`, `internal`,
    `resource-exhausted`, `unavailable`.
"""
SPLIT = (
    Field("Weight", "float", omit=False),
    *_string_fields("Service", "ServiceSubset", "Namespace"),
    *_HEADER_MODIFIERS,
    *_PARTITION,
)
_SERVICE_SPLITTER = (*_HEAD, Field("Splits", SPLIT, "list", omit=False), _META)
"""
Splits HTTP requests by percentage, for example for a canary deployment.

Splits: The destinations, each with the percentage of requests that it receives.
Weight: A percentage with up to two decimal places. The weights must add up to 100.
Service: The destination service. The default is the entry's `Name`.
ServiceSubset: The name of a subset that the destination's `service-resolver` entry
    defines.
"""
BALANCER = (
    Field("Policy", "str"),
    Field(
        "RingHashConfig",
        (Field("MinimumRingSize", "uint64"), Field("MaximumRingSize", "uint64")),
        "pointer",
    ),
    Field("LeastRequestConfig", (Field("ChoiceCount", "uint32"),), "pointer"),
    Field(
        "HashPolicies",
        (
            *_string_fields("Field", "FieldValue"),
            Field(
                "CookieConfig",
                (
                    Field("Session", "bool"),
                    Field("TTL", "nanoseconds"),
                    Field("Path", "str"),
                ),
                "pointer",
            ),
            Field("SourceIP", "bool"),
            Field("Terminal", "bool"),
        ),
        "list",
    ),
)
"""
LoadBalancer: How proxies
    [choose an instance](how-to/mesh/traffic-management.md#load-balancing).
LoadBalancer.Policy: `round_robin` (the default), `random`, `least_request`, `ring_hash`
    or `maglev`.
RingHashConfig: Settings for `ring_hash`.
MinimumRingSize: The minimum number of entries in the hash ring.
MaximumRingSize: The maximum number of entries in the hash ring.
LeastRequestConfig: Settings for `least_request`.
ChoiceCount: The number of instances that the proxy picks at random. The request goes to
    the least busy of them.
HashPolicies: The parts of a request that are hashed to choose an instance, for the
    policies `ring_hash` and `maglev`.
HashPolicies.Field: `header`, `cookie` or `query_parameter`.
FieldValue: The name of the header, cookie or parameter.
CookieConfig: Makes the proxy generate the cookie if it is missing.
CookieConfig.Session: Generates a session cookie, which has no expiry time.
CookieConfig.TTL: The lifetime of the cookie.
CookieConfig.Path: The path of the cookie.
SourceIP: Hashes the client's IP address instead of a `Field`.
Terminal: Skips the remaining policies if this one produces a hash.
"""
SUBSET = (Field("Filter", "str"), Field("OnlyPassing", "bool"))
_FAILOVER_TARGET = (
    *_string_fields("Service", "ServiceSubset", "Datacenter"),
    *_unsupported("namespaces", Field("Namespace", "str")),
    *_unsupported("admin partitions", Field("Partition", "str")),
    *_PEER,
)
_SERVICE_RESOLVER = (
    Field("ConnectTimeout", "duration"),
    *_newer(Field("RequestTimeout", "duration")),
    *_HEAD,
    Field("DefaultSubset", "str"),
    Field("Subsets", SUBSET, "map"),
    Field(
        "Redirect",
        (
            *_string_fields("Service", "ServiceSubset", "Namespace", "Datacenter"),
            *_PARTITION,
            *_PEER,
            *_SAMENESS_GROUP,
        ),
        "pointer",
    ),
    Field(
        "Failover",
        (
            *_string_fields("Service", "ServiceSubset", "Namespace"),
            _string_list_field("Datacenters"),
            *_newer(Field("Targets", _FAILOVER_TARGET, "list")),
            *_unsupported(_BY_LOCALITY, _struct("Policy", *_FAILOVER_POLICY)),
            *_SAMENESS_GROUP,
        ),
        "map",
    ),
    Field("LoadBalancer", BALANCER, "pointer"),
    *_PRIORITIZE,
    _META,
)
"""
Selects the instances that receive a service's traffic, with subsets, redirects,
[failover](how-to/mesh/traffic-management.md#failover) and load balancing.

ConnectTimeout: The timeout for a caller's proxy to connect to the service. The default
    is 5 s.
RequestTimeout: How long a caller's proxy waits for the service's response. The default
    is 15 s. If a `service-splitter` divides the traffic among several services, the
    longest of their timeouts applies.
DefaultSubset: The subset to use when no subset is specified. By default, all instances
    are used.
Subsets: Groups of instances, keyed by subset name.
Filter: A [filter expression](reference/filters.md#instances-with-health) that selects
    the instances.
OnlyPassing: Excludes `warning` instances in addition to `critical` instances.
Redirect: Sends all traffic to another service, subset or datacenter.
Service: The target service. The default is the entry's `Name`.
ServiceSubset: The target subset.
Datacenter: The target datacenter.
Failover: Where traffic goes if no instance is healthy, keyed by subset name or `*`.
Datacenters: The datacenters to try, in order.
Targets: The targets to try, in order, instead of `Service`, `ServiceSubset` and
    `Datacenters`.
"""
_INGRESS_TLS = (Field("Enabled", "bool", omit=False), *_TLS_VERSIONS, *_SDS)
_INGRESS_LIMITS = _newer(
    Field("MaxConnections", "uint32", "pointer"),
    Field("MaxPendingRequests", "uint32", "pointer"),
    Field("MaxConcurrentRequests", "uint32", "pointer"),
    _PASSIVE_HEALTH_CHECK,
)
_INGRESS_GATEWAY = (
    *_HEAD,
    Field("TLS", _INGRESS_TLS, omit=False),
    Field(
        "Listeners",
        (
            Field("Port", "int", omit=False),
            Field("Protocol", "str", omit=False),
            Field(
                "Services",
                (
                    Field("Name", "str", omit=False),
                    _string_list_field("Hosts", omit=False),
                    *_newer(_struct("TLS", *_SDS)),
                    *_HEADER_MODIFIERS,
                    *_INGRESS_LIMITS,
                    _META,
                ),
                "list",
                omit=False,
            ),
            *_newer(_struct("TLS", *_INGRESS_TLS)),
        ),
        "list",
        omit=False,
    ),
    *_newer(_struct("Defaults", *_INGRESS_LIMITS)),
    _META,
)
"""
Exposes services to clients outside the mesh through an
[ingress gateway](how-to/mesh/envoy.md#gateways).

Name: Required. The service name of the gateway.
TLS: TLS for connections from clients.
TLS.Enabled: Serves TLS with a certificate from the mesh CA.
Listeners: The ports on which the gateway listens.
Listeners.Port: The port number.
Listeners.Protocol: `tcp` (the default), `http`, `http2` or `grpc`. It must match the
    protocol of the services.
Listeners.Services: The services on this port. A `tcp` listener has only one.
Services.Name: The service name. On a listener with an HTTP-based protocol, `*` selects
    all services that use the same protocol.
Hosts: The `Host` headers that select this service. The default is `NAME.ingress.*`.
Services.TLS: Has no supported fields.
Listeners.TLS: Overrides the gateway's `TLS` fields. The listener uses TLS if
    `Listeners.TLS.Enabled` or the gateway's `TLS.Enabled` is true.
Defaults: Default limits for the gateway's calls to services. Values in
    `Listeners.Services` override these defaults.
"""
_TERMINATING_GATEWAY = (
    *_HEAD,
    Field(
        "Services",
        (
            Field("Name", "str", omit=False),
            *_string_fields("CAFile", "CertFile", "KeyFile", "SNI"),
            *_newer(Field("DisableAutoHostRewrite", "bool")),
        ),
        "list",
        omit=False,
    ),
    _META,
)
"""
Links services that have no proxy to a
[terminating gateway](how-to/mesh/traffic-management.md#terminating-gateways).

Name: Required. The service name of the gateway.
Services: The services behind the gateway.
Services.Name: The service name, or `*` for all services.
CAFile: A CA file on the gateway's host. If it is set, the gateway connects to the
    service over TLS.
CertFile: The client certificate file, for mTLS.
KeyFile: The private key file of the client certificate.
SNI: The server name for the TLS connection.
DisableAutoHostRewrite: Keeps the `Host` header. By default, the gateway replaces it
    with the host name of the instance.
"""
_REQUEST_NORMALIZATION = (
    Field("InsecureDisablePathNormalization", "bool"),
    Field("MergeSlashes", "bool"),
    *_string_fields("PathWithEscapedSlashesAction", "HeadersWithUnderscoresAction"),
)
_MESH_INCOMING = (Field("RequestNormalization", _REQUEST_NORMALIZATION, "pointer"),)
_MESH = (
    Field(
        "TransparentProxy",
        (Field("MeshDestinationsOnly", "bool", omit=False),),
        omit=False,
    ),
    Field(
        "HTTP",
        (
            *_newer(Field("SanitizeXForwardedClientCert", "bool")),
            Field("Incoming", _MESH_INCOMING, "pointer"),
        ),
        "pointer",
        optional=True,
    ),
    *_newer(
        Field("AllowEnablingPermissiveMutualTLS", "bool"),
        Field("ValidateClusters", "bool"),
        _struct(
            "TLS",
            _struct("Incoming", *_TLS_VERSIONS),
            _struct("Outgoing", *_TLS_VERSIONS),
        ),
    ),
    *_unsupported(
        PEERING, _struct("Peering", Field("PeerThroughMeshGateways", "bool"))
    ),
    _META,
)
"""
Holds the settings for the whole mesh. There is one entry of this kind. It needs only
`Kind = "mesh"`, and its name is `mesh`.

MeshDestinationsOnly: Prevents transparent proxies from connecting to addresses outside
    the mesh.
HTTP: Settings for HTTP-based services.
SanitizeXForwardedClientCert: Has no effect. Proxies always remove the
    `X-Forwarded-Client-Cert` header.
HTTP.Incoming: Settings for requests to sidecars and terminating gateways.
RequestNormalization:
    [Normalizes requests](how-to/mesh/intentions.md#request-normalization) before
    intentions are matched.
InsecureDisablePathNormalization: Stops Envoy from normalizing `.`, `..` and
    percent-encoded characters in paths.
MergeSlashes: Replaces repeated slashes with one.
PathWithEscapedSlashesAction: Handles `%2F` and `%5C`: `KEEP_UNCHANGED` (the default),
    `REJECT_REQUEST`, `UNESCAPE_AND_REDIRECT` or `UNESCAPE_AND_FORWARD`.
HeadersWithUnderscoresAction: Handles header names with underscores: `ALLOW` (the
    default), `REJECT_REQUEST` or `DROP_HEADER`.
AllowEnablingPermissiveMutualTLS: Allows other entries to turn on
    [permissive mTLS](reference/config-entries.md#permissive-mtls).
ValidateClusters: Has no effect. Proxies always validate the clusters of a route.
TLS: TLS versions and cipher suites for mTLS.
TLS.Incoming: Applies to connections that sidecars and terminating gateways accept.
TLS.Outgoing: Applies to connections that sidecars and ingress gateways open. If
    `TLS.Incoming` requires TLS 1.3 and `TLS.Outgoing` sets no version limit, proxies
    offer TLS 1.3 automatically.
"""

_SERVICE_INTENTIONS = (
    *_HEAD,
    Field(
        "Sources",
        (
            Field("Name", "str", omit=False),
            Field("Action", "str"),
            Field(
                "Permissions",
                (
                    Field("Action", "str", omit=False),
                    Field("HTTP", _INTENTION_MATCH, "pointer"),
                    *_JWT,
                ),
                "list",
            ),
            Field("Precedence", "int"),
            *_string_fields("LegacyID", "Type", "Description"),
            Field("LegacyMeta", "str", "map"),
            Field("LegacyCreateTime", "time", "pointer"),
            Field("LegacyUpdateTime", "time", "pointer"),
            *_PEER,
            *_SAMENESS_GROUP,
        ),
        "list",
        omit=False,
    ),
    *_JWT,
    _META,
)
"""
Holds all [intentions](how-to/mesh/intentions.md) for one destination.

Name: Required. The destination service, or `*` for all services.
Sources: One intention for each source.
Sources.Name: The source service, or `*` for all services.
Sources.Action: Whether to `allow` or `deny` connections from the source. Set either
    this field or `Permissions`.
Permissions: [L7 permissions](how-to/mesh/intentions.md#l7-permissions) for single
    requests. The first match applies.
Permissions.Action: `allow` or `deny`.
Permissions.HTTP: Conditions on the request, all of which must match.
Precedence: Read-only. The servers compute the precedence from whether the source and
    destination names are wildcards (`*`).
LegacyID: Read-only. The ID of an intention that was created through the legacy API.
Type: The only type is `consul`, which is the default.
Description: A note for operators.
LegacyMeta: Read-only. The metadata of a legacy intention.
LegacyCreateTime: Read-only. When a legacy intention was created.
LegacyUpdateTime: Read-only. When a legacy intention was last changed.
"""

KINDS: dict[str, tuple[Field, ...]] = {
    "service-defaults": _SERVICE_DEFAULTS,
    "proxy-defaults": _PROXY_DEFAULTS,
    "service-router": _SERVICE_ROUTER,
    "service-splitter": _SERVICE_SPLITTER,
    "service-resolver": _SERVICE_RESOLVER,
    "ingress-gateway": _INGRESS_GATEWAY,
    "terminating-gateway": _TERMINATING_GATEWAY,
    "service-intentions": _SERVICE_INTENTIONS,
    "mesh": _MESH,
}
"""The field definitions of each supported config entry kind."""
