"""The fields of each config entry kind.

Three formats are derived from the ``KINDS`` table:

- RPC messages and Raft commands have all fields, sorted by name.
- HTTP request bodies can use any spelling of the field names.
- JSON responses list the fields in the table's order. An empty field is left out if its
  ``Field.omit`` flag is set, as with Go's ``omitempty``.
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
    """Mark fields, and all of their members, as added after Consul 1.10."""
    return tuple(
        replace(
            field,
            of=_newer(*field.of) if isinstance(field.of, tuple) else field.of,
            optional=True,
        )
        for field in fields
    )


def _unsupported(feature: str, *fields: Field) -> tuple[Field, ...]:
    """Mark newer fields as settings of a feature that pyconsul lacks."""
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
_MODIFIERS = (
    Field("Add", "str", "map"),
    Field("Set", "str", "map"),
    _string_list_field("Remove"),
)
_HEADER_MODIFIERS = _newer(
    _struct("RequestHeaders", *_MODIFIERS), _struct("ResponseHeaders", *_MODIFIERS)
)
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
_META = Field("Meta", "str", "map")
_HEAD = (Field("Kind", "str", omit=False), Field("Name", "str", omit=False))
_MESH_GATEWAY = Field("MeshGateway", _string_fields("Mode"), omit=False)
_TRANSPARENT = Field(
    "TransparentProxy",
    (Field("OutboundListenerPort", "int"), Field("DialedDirectly", "bool")),
    omit=False,
)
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
SPLIT = (
    Field("Weight", "float", omit=False),
    *_string_fields("Service", "ServiceSubset", "Namespace"),
    *_HEADER_MODIFIERS,
    *_PARTITION,
)
_SERVICE_SPLITTER = (*_HEAD, Field("Splits", SPLIT, "list", omit=False), _META)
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
