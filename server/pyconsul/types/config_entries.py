"""Config entry records, and the definitions of the fields of each entry kind.

The ``KINDS`` table in this module lists the fields of each kind. Three formats are
derived from that table:

- RPC messages and Raft commands have all fields, sorted by name.
- HTTP request bodies can use any spelling of the field names.
- JSON responses list the fields in the table's order. An empty field is left out if its
  ``Field.omit`` flag is set, as with Go's ``omitempty``.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal, cast

import msgspec

from pyconsul.types.messages import QueryOptions, WriteOptions
from pyconsul.types.records import Record

Plain = dict[str, Any]
Numbers = Literal["int", "uint32", "uint64", "float", "duration", "nanoseconds"]
Basic = Literal["str", "bool", "time", "any"] | Numbers


@dataclass(frozen=True, slots=True)
class Field:
    """The definition of one field of a config entry.

    - ``name`` is the field's name in RPC messages and Raft commands.
    - ``of`` is the field's type: the name of a basic type, or the fields of a nested
      struct. Responses show the type ``duration`` as a string and the type
      ``nanoseconds`` as a number. The type ``time`` uses Go's marshalled format.
    - ``form`` says whether the field holds one value (``value``), a nullable value
      (``pointer``), a ``list``, or a ``map`` with string keys.
    - ``optional`` marks a field that is newer than Consul 1.10. Such a field is stored
      only if it is set, so that the encoding of entries without it stays the same.
    """

    name: str
    of: Basic | tuple[Field, ...]
    form: Literal["value", "pointer", "list", "map"] = "value"
    omit: bool = True
    optional: bool = False

    @property
    def zero(self) -> Any:
        """The Go zero value of this field."""
        if self.form != "value":
            return None
        if isinstance(self.of, tuple):
            return fill_zero_values(self.of, {})
        return _ZERO[self.of]


_TENANCY = ("Namespace", "Partition")
_ZERO: dict[str, Any] = {
    "str": "",
    "int": 0,
    "uint32": 0,
    "uint64": 0,
    "bool": False,
    "float": 0.0,
    "duration": 0,
    "nanoseconds": 0,
    "time": "",
    "any": None,
}


def entry_key(kind: str, name: str) -> tuple[str, str]:
    """Return a config entry's lookup key; names are case-insensitive."""
    return kind, name.lower()


def fill_zero_values(fields: tuple[Field, ...], given: Plain) -> Plain:
    """Return a copy of the dict ``given`` with missing fields set to Go's zero values.

    ``fields`` defines the expected fields and their types. The keys of the result are
    sorted, as in Consul's encoding. Unknown fields are kept, because a newer server
    might have written them. A value of the wrong type is treated as missing, so readers
    can rely on the types.
    """
    result = dict(given)
    for field in fields:
        if field.name in given or not field.optional:
            result[field.name] = _completed(field, given.get(field.name))
    return dict(sorted(result.items()))


def unknown_fields(fields: tuple[Field, ...], stored: Plain) -> Iterator[str]:
    """Yield the names of the fields that are set in ``stored`` but not defined in
    ``fields``.

    Such fields come from config entries that a newer Consul version wrote.
    """
    known = {field.name: field for field in fields}
    for name, value in stored.items():
        field = known.get(name)
        if field is None:
            if value and (name not in _TENANCY or value != "default"):
                yield name
        elif isinstance(field.of, tuple) and value:
            items: Any = value.values() if field.form == "map" else value
            for item in items if field.form in ("list", "map") else [value]:
                yield from unknown_fields(field.of, item)


def _completed(field: Field, value: Any) -> Any:
    if value is None:
        return field.zero
    if isinstance(field.of, str):
        return _completed_basic(field, field.of, value)
    if field.form == "list" and isinstance(value, list):
        items = cast("list[Any]", value)
        return [
            fill_zero_values(field.of, cast(Plain, item))
            for item in items
            if isinstance(item, dict)
        ]
    if not isinstance(value, dict):
        return field.zero
    mapping = cast(Plain, value)
    if field.form == "map":
        return {
            key: fill_zero_values(field.of, cast(Plain, item))
            for key, item in mapping.items()
            if isinstance(item, dict)
        }
    return fill_zero_values(field.of, mapping)


def _completed_basic(field: Field, of: Basic, value: Any) -> Any:
    if field.form == "list":
        if not isinstance(value, list):
            return None
        return [item for item in cast("list[Any]", value) if _has_type(of, item)]
    if field.form == "map":
        if not isinstance(value, dict):
            return None
        mapping = cast("dict[Any, Any]", value)
        return {
            k: v for k, v in mapping.items() if isinstance(k, str) and _has_type(of, v)
        }
    return value if _has_type(of, value) else field.zero


def _has_type(of: Basic, value: Any) -> bool:
    if of == "any":
        return True
    if of == "float":
        return type(value) in (int, float)
    if of in ("uint32", "uint64") and type(value) is int and value < 0:
        return False  # Earlier versions stored negative values here.
    return type(value) is type(_ZERO[of])


def _string_fields(*names: str) -> tuple[Field, ...]:
    return tuple(Field(name, "str") for name in names)


def _string_list_field(name: str, *, omit: bool = True) -> Field:
    return Field(name, "str", "list", omit)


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
    Field(
        "PassiveHealthCheck",
        (Field("Interval", "nanoseconds"), Field("MaxFailures", "uint32")),
        "pointer",
    ),
    _MESH_GATEWAY,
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
    _META,
)
_PROXY_DEFAULTS = (
    *_HEAD,
    Field("Config", "any", "map", omit=False),
    Field("Mode", "str"),
    _TRANSPARENT,
    _MESH_GATEWAY,
    _EXPOSE,
    _META,
)
_HEADER = (
    Field("Name", "str", omit=False),
    Field("Present", "bool"),
    *_string_fields("Exact", "Prefix", "Suffix", "Regex"),
    Field("Invert", "bool"),
)
_ROUTE_MATCH = (
    *_string_fields("PathExact", "PathPrefix", "PathRegex"),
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
_INTENTION_MATCH = (
    *_string_fields("PathExact", "PathPrefix", "PathRegex"),
    Field("Header", _HEADER, "list"),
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
        ),
        "pointer",
    ),
)
_SERVICE_ROUTER = (*_HEAD, Field("Routes", ROUTE, "list", omit=False), _META)
_SERVICE_SPLITTER = (
    *_HEAD,
    Field(
        "Splits",
        (
            Field("Weight", "float", omit=False),
            *_string_fields("Service", "ServiceSubset", "Namespace"),
        ),
        "list",
        omit=False,
    ),
    _META,
)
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
_SERVICE_RESOLVER = (
    Field("ConnectTimeout", "duration"),
    *_HEAD,
    Field("DefaultSubset", "str"),
    Field("Subsets", SUBSET, "map"),
    Field(
        "Redirect",
        _string_fields("Service", "ServiceSubset", "Namespace", "Datacenter"),
        "pointer",
    ),
    Field(
        "Failover",
        (
            *_string_fields("Service", "ServiceSubset", "Namespace"),
            _string_list_field("Datacenters"),
        ),
        "map",
    ),
    Field("LoadBalancer", BALANCER, "pointer"),
    _META,
)
_INGRESS_GATEWAY = (
    *_HEAD,
    Field("TLS", (Field("Enabled", "bool", omit=False),), omit=False),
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
                    _META,
                ),
                "list",
                omit=False,
            ),
        ),
        "list",
        omit=False,
    ),
    _META,
)
_TERMINATING_GATEWAY = (
    *_HEAD,
    Field(
        "Services",
        (
            Field("Name", "str", omit=False),
            *_string_fields("CAFile", "CertFile", "KeyFile", "SNI"),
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
        (Field("Incoming", _MESH_INCOMING, "pointer"),),
        "pointer",
        optional=True,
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
                ),
                "list",
            ),
            Field("Precedence", "int"),
            *_string_fields("LegacyID", "Type", "Description"),
            Field("LegacyMeta", "str", "map"),
            Field("LegacyCreateTime", "time", "pointer"),
            Field("LegacyUpdateTime", "time", "pointer"),
        ),
        "list",
        omit=False,
    ),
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

FIXED_NAMES = {"proxy-defaults": "global", "mesh": "mesh"}
"""The kinds that have a single entry, mapped to that entry's required name."""


class ConfigEntry(Record, frozen=True, kw_only=True):
    """A config entry; ``fields`` holds all fields of its kind except Raft indexes."""

    kind: str = ""
    name: str = ""
    fields: dict[str, Any] = msgspec.field(default_factory=dict[str, Any])
    create_index: int = 0
    modify_index: int = 0


class GatewayService(Record, frozen=True, kw_only=True):
    """A link from a gateway to a service, derived from the gateway's config entry."""

    gateway: str = ""
    service: str = ""
    gateway_kind: str = ""
    port: int = 0
    protocol: str = ""
    hosts: list[str] | None = None
    ca_file: str = msgspec.field(name="CAFile", default="")
    cert_file: str = ""
    key_file: str = ""
    sni: str = msgspec.field(name="SNI", default="")
    from_wildcard: bool = False
    create_index: int = 0
    modify_index: int = 0


class ConfigEntryRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ConfigEntry.Apply`` and ``ConfigEntry.Delete``.

    ``op`` is ``upsert``, ``upsert-cas`` or ``delete``. For ``upsert-cas``, the entry's
    ``modify_index`` is the expected index, and 0 means that it must not exist.
    """

    op: str = "upsert"
    entry: ConfigEntry = ConfigEntry()


class ConfigEntryQuery(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ConfigEntry.Get`` and ``ConfigEntry.List``.

    A list request has no name, and an empty kind lists all kinds.
    """

    kind: str = ""
    name: str = ""
