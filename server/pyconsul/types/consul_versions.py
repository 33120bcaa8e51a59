"""The first Consul version that stores each field and record that 1.10 lacks."""

from __future__ import annotations

Version = tuple[int, ...]
"""A major and a minor version, and sometimes a patch version."""

OLDEST: Version = (0, 0)
LATEST: Version = (1, 22)
"""The first version that has everything that pyconsul writes."""
PEERING_SINCE: Version = (1, 13)
RESOURCES_SINCE: Version = (1, 16)

# Config entry fields are listed without their path. A nested field is also subject to
# the version of its parent.
_FIELDS: dict[Version, str] = {
    (1, 11): "RequestHeaders ResponseHeaders Add Set Remove delete-cas",
    (1, 13): "Failover.Targets PeerName MaxInboundConnections",
    (1, 14): """Peer Targets Service ServiceSubset Datacenter RetryOn Defaults
        Peering PeerThroughMeshGateways
        BalanceInboundConnections MaxConnections MaxPendingRequests
        MaxConcurrentRequests""",
    (1, 15): """AccessLogs Proxy.AccessLogs Enabled DisableListenerLogs Type Path
        JSONFormat TextFormat IdleTimeout""",
    (1, 16): "JWT Locality ManualVIPs MutualTLSMode Proxy.MutualTLSMode",
    (1, 17): """TemplatedPolicies TCPUseTLS ResponseFilters RetryFilter TimeoutFilter
        JWKSCluster""",
    (1, 18): "CaseInsensitive",
    # Consul 1.20 has these fields (observed). Some earlier versions have them too.
    (
        1,
        20,
    ): """Addresses Port AllowEnablingPermissiveMutualTLS BalanceOutboundConnections
        BaseEjectionTime BindType CertResource CipherSuites ClusterName Destination
        DisableAutoHostRewrite EnforcingConsecutive5xx EnvoyExtensions Filter
        H2PingUseTLS HTTP Incoming Interval LocalConnectTimeoutMs LocalRequestTimeoutMs
        MaxEjectionPercent MaxFailures OSService Outgoing PassiveHealthCheck
        Proxy.EnvoyExtensions RequestTimeout SDS SanitizeXForwardedClientCert TLS
        TLSMaxVersion TLSMinVersion UDP ValidateClusters""",
}
_ENTRY_KINDS: dict[Version, str] = {
    OLDEST: """service-defaults service-router service-splitter service-resolver
        service-intentions proxy-defaults mesh ingress-gateway terminating-gateway""",
    (1, 13): "exported-services",
    (1, 15): "api-gateway bound-api-gateway http-route tcp-route inline-certificate",
    (1, 16): "jwt-provider sameness-group control-plane-request-limit",
    (1, 19): "file-system-certificate",
    (2, 0): "rate-limit",
}


def _by_name(table: dict[Version, str]) -> dict[str, Version]:
    return {name: since for since, names in table.items() for name in names.split()}


_FIELD_SINCE, _KIND_SINCE = _by_name(_FIELDS), _by_name(_ENTRY_KINDS)


def field_since(name: str) -> Version:
    """Return the first version that is known to store a field that 1.10 lacks."""
    return _FIELD_SINCE.get(name, LATEST)


def entry_kind_since(kind: str) -> Version:
    """Return the first version that has a config entry kind; 1.10 counts as oldest."""
    return _KIND_SINCE.get(kind, LATEST)
