"""Compute a config entry's ``Hash``, which changes with the entry's contents.

The value equals that of Consul 1.20, which hashes its Go structs together with their
type names. The tables were determined by reproducing hashes that Consul reported.
"""

from __future__ import annotations

import struct
from typing import Any, NamedTuple, cast

from pyconsul.entry_kinds.proxy_defaults import ProxyDefaults
from pyconsul.entry_kinds.registry import KINDS, written_fields
from pyconsul.lib.go_hash import (
    NIL,
    hash_bytes,
    hash_list,
    hash_map,
    hash_member,
    hash_value,
)
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.gomsgpack import raw_bytes
from pyconsul.types.wire_fields import Field, Plain
from pyconsul_support.bounded import memoize

_GO_NAMES = {
    "APIGateway": "APIGatewayConfigEntry",
    "Destination": "DestinationConfig",
    "ExportedServices": "ExportedServicesConfigEntry",
    "Failover": "ServiceResolverFailover",
    "FailoverPolicy": "ServiceResolverFailoverPolicy",
    "FailoverTarget": "ServiceResolverFailoverTarget",
    "FileSystemCertificate": "FileSystemCertificateConfigEntry",
    "HTTPRoute": "HTTPRouteConfigEntry",
    "IngressGateway": "IngressGatewayConfigEntry",
    "IngressLimits": "IngressServiceConfig",
    "InlineCertificate": "InlineCertificateConfigEntry",
    "InstanceRateLimit": "InstanceLevelRateLimits",
    "JWTProvider": "JWTProviderConfigEntry",
    "ListenerTLS": "GatewayTLSConfig",
    "Mesh": "MeshConfigEntry",
    "MeshDirectionalTLS": "MeshDirectionalTLSConfig",
    "MeshHTTP": "MeshHTTPConfig",
    "MeshTLS": "MeshTLSConfig",
    "Peering": "PeeringMeshConfig",
    "Permission": "IntentionPermission",
    "PermissionHeader": "IntentionHTTPHeaderPermission",
    "PermissionMatch": "IntentionHTTPPermission",
    "Prioritization": "ServiceResolverPrioritizeByLocality",
    "ProxyDefaults": "ProxyConfigEntry",
    "Redirect": "ServiceResolverRedirect",
    "RouteRateLimit": "InstanceLevelRouteRateLimits",
    "SamenessGroup": "SamenessGroupConfigEntry",
    "SecretDiscovery": "GatewayTLSSDSConfig",
    "ServiceDefaults": "ServiceConfigEntry",
    "ServiceIntentions": "ServiceIntentionsConfigEntry",
    "ServiceResolver": "ServiceResolverConfigEntry",
    "ServiceRouter": "ServiceRouterConfigEntry",
    "ServiceSplitter": "ServiceSplitterConfigEntry",
    "ServiceTLS": "GatewayServiceTLSConfig",
    "Source": "SourceIntention",
    "TCPRoute": "TCPRouteConfigEntry",
    "TerminatingGateway": "TerminatingGatewayConfigEntry",
    "TransparentProxies": "TransparentProxyMeshConfig",
    "UpstreamConfig": "UpstreamConfiguration",
    "UpstreamSettings": "UpstreamConfig",
}
"""The Go type name of each struct whose class has a different name."""
_WITH_TENANCY = {
    *(kind.__name__ for kind in KINDS.values()),
    *("IngressService", "LinkedService", "Source", "UpstreamSettings"),
    *("HTTPService", "ResourceReference", "TCPService"),
}
"""The structs that embed Consul's ``EnterpriseMeta``, which is an empty struct."""
_NEVER_NIL = {
    "ProxyDefaults.AccessLogs",
    "RateLimits.InstanceLevel",
    *(
        f"{owner}.Max{limit}"
        for owner in ("IngressLimits", "IngressService")
        for limit in ("Connections", "PendingRequests", "ConcurrentRequests")
    ),
}
"""The nullable fields that are not pointers in Consul."""
_AFTER_1_20 = {
    *("APIGateway.Defaults", "APIGateway.TLS", "APIGatewayTLSConfiguration.SDS"),
    "APIGatewayListener.MaxRequestHeadersKB",
    *("HTTPService.Limits", "HTTPService.TLS", "TCPService.Limits", "TCPService.TLS"),
    "MeshHTTP.Incoming",
    *("HTTPHeaderMatch.Invert", "MeshDirectionalTLS.ECDHCurves", "RemoteJWKS.UseSNI"),
    "ServiceDefaults.MaxRequestHeadersKB",
    *(
        "PassiveHealthCheck.Consecutive5xx",
        "PassiveHealthCheck.ConsecutiveGatewayFailure",
    ),
    "PassiveHealthCheck.EnforcingConsecutiveGatewayFailure",
    "PermissionHeader.Contains",
    "PermissionHeader.IgnoreCase",
}
"""The fields that count only if they are set."""
_PACKING = {"uint32": "<I", "float": "<f"}


class _ZeroStruct(NamedTuple):
    """The hash of a struct's zero value, and each field's part of that hash."""

    total: int
    members: dict[str, int]


_zero_structs: dict[str, _ZeroStruct] = {}


def entry_hash(entry: ConfigEntry) -> int:
    """Return the hash of a config entry of a known kind."""
    kind = KINDS[entry.kind]
    fields = kind.definitions()
    if not kind.STORES_KIND:
        fields = tuple(field for field in fields if field.name != "Kind")
    total = _struct(kind.__name__, fields, written_fields(entry))
    if kind is ProxyDefaults:
        # Consul copies the protocol to a field that responses do not show.
        config: Plain = entry.fields.get("Config") or {}
        spellings = (config[key] for key in config if key.lower() == "protocol")
        protocol = config.get("protocol", next(spellings, ""))
        total ^= hash_member("Protocol", hash_value(protocol or ""))
    return total


def _struct(name: str, fields: tuple[Field, ...], stored: Plain) -> int:
    # Most fields are unset, so start from the zero value and replace the others.
    total, zero_members = _zero_structs.get(name) or _zero_struct(name, fields)
    for field in fields:
        value = stored.get(field.name)
        if value or (value is not None and field.form == "pointer"):
            total ^= zero_members[field.name]
            can_repeat = value.__class__ in (str, int) and field.name != "Name"
            total ^= (_cached_member if can_repeat else _member)(field, value)
    return total


def _member(field: Field, value: Any) -> int:
    return hash_member(field.name, _field(field, value))


_cached_member = memoize()(_member)
"""For values that repeat, such as the ``Action`` of thousands of intentions."""


def _zero_struct(name: str, fields: tuple[Field, ...]) -> _ZeroStruct:
    total = hash_value(_GO_NAMES.get(name, name))
    if name in _WITH_TENANCY:
        total ^= hash_member("EnterpriseMeta", hash_value("EnterpriseMeta"))
    members: dict[str, int] = {}
    for field in fields:
        path = f"{name}.{field.name}"
        if field.form == "pointer" and path not in _NEVER_NIL:
            zero = NIL
        else:
            zero = _field(field, field.zero)
        members[field.name] = (
            0 if path in _AFTER_1_20 else hash_member(field.name, zero)
        )
        total ^= members[field.name]
    _zero_structs[name] = _ZeroStruct(total, members)
    return _zero_structs[name]


def _field(field: Field, value: Any) -> int:
    if field.form == "list":
        return hash_list(_item(field, item) for item in cast("list[Any]", value or ()))
    if field.form == "map":
        items = cast(Plain, value or {}).items()
        return hash_map({key: _item(field, item) for key, item in items})
    return _item(field, value)


def _item(field: Field, value: Any) -> int:
    if isinstance(field.of, tuple):
        return _struct(field.struct_name, field.of, value or {})
    if field.of in _PACKING:
        return hash_bytes(struct.pack(_PACKING[field.of], value or 0))
    if field.of == "bytes":
        return hash_list(hash_bytes(bytes((byte,))) for byte in raw_bytes(value))
    if field.of == "time":
        return hash_bytes(raw_bytes(value))
    return hash_value(value, integers_as_floats=field.of == "any")
