"""The Go types of the records' fields.

Jinja2 shares the records, so a field is converted only when a Go template reads, prints
or encodes it.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import cache
from operator import attrgetter
from typing import Any

import msgspec

from pyconsul_client.records import HealthCheck
from pyconsul_template.ctmpl.gotypes.core import (
    Duration,
    GoStruct,
    Long,
    Named,
    StringMap,
    Strings,
    Unsigned,
    converter,
    map_type,
    pointer_type,
    slice_type,
    struct_type,
)
from pyconsul_template.data.nomad_records import Variable, VariableMetadata, time_text
from pyconsul_template.data.records import (
    Fields,
    Instance,
    NodeRecord,
    NodeService,
    Pair,
)
from pyconsul_template.data.vault_records import SecretAuth, SecretRecord

Getter = Callable[[Any], Any]
_EPOCH = datetime.fromtimestamp(0, UTC)


class NodeNotFound(msgspec.Struct, frozen=True):
    """The result of the ``node`` template function for a node that does not exist.

    It is true in conditions, and its ``Node`` field is nil.
    """

    node: None = msgspec.field(name="Node", default=None)
    services: None = msgspec.field(name="Services", default=None)


class Version(Fields):
    """The result of ``sprig_semver``, which prints and encodes as the version."""

    __slots__ = ()
    GO_NAME = "*semver.Version"

    def __str__(self) -> str:
        marks = (("-", self["Prerelease"]), ("+", self["Metadata"]))
        suffix = "".join(mark + text for mark, text in marks if text)
        return f"{self['Major']}.{self['Minor']}.{self['Patch']}{suffix}"


class NanoTime(Named):
    """A time of a Nomad variable: a number of nanoseconds that prints as a date."""

    GO_NAME = "dependency.nanoTime"
    GO_METHODS = frozenset(("Time", "String"))

    @classmethod
    def from_json(cls, text: str) -> NanoTime:
        """Reverse ``time_text``."""
        whole, _, fraction = text.removesuffix(" +0000 UTC").partition(".")
        seconds = int(datetime.fromisoformat(f"{whole}Z").timestamp())
        return cls(seconds * 10**9 + int(fraction.ljust(9, "0")))

    def __str__(self) -> str:
        return time_text(self)

    @property
    def Time(self) -> datetime:
        """The time, to the microsecond."""
        return _EPOCH + timedelta(microseconds=self // 1000)


_TIMINGS = ("Interval", "Timeout", "DeregisterCriticalServiceAfter")
_PROBE: dict[str, type] = {
    "HTTP": str,
    "Header": map_type(Strings),
    **dict.fromkeys(("Method", "Body", "TLSServerName"), str),
    "TLSSkipVerify": bool,
    "TCP": str,
    "TCPUseTLS": bool,
    **dict.fromkeys(("UDP", "GRPC", "OSService"), str),
    "GRPCUseTLS": bool,
}
CheckDefinition = struct_type(
    "api.HealthCheckDefinition",
    **_PROBE,
    **{f"{name}Duration": Duration for name in _TIMINGS},
    SessionName=str,
    **dict.fromkeys(_TIMINGS, Long),
)
CheckDefinition.GO_JSON = {
    **{f"{name}Duration": name for name in _TIMINGS},
    **{name: name for name in _PROBE},
}
_CHECK_FIELDS = (
    *("Node", "CheckID", "Name", "Status", "Notes", "Output", "ServiceID"),
    *("ServiceName", "ServiceTags", "Type", "Namespace", "Partition", "ExposedPort"),
    *("PeerName", "Definition", "CreateIndex", "ModifyIndex"),
)
"""A check's fields in Go. Those that the record lacks are empty, and not in JSON."""


def _definition(check: HealthCheck) -> Any:
    given = check.definition or {}
    timings = {name: Duration.from_json(given.get(name) or 0) for name in _TIMINGS}
    return converter(CheckDefinition)(given | timings)


_INDEXES = dict.fromkeys(("create_index", "modify_index"), Unsigned)
_VARIABLE = {**_INDEXES, "create_time": NanoTime, "modify_time": NanoTime}
FIELD_TYPES: dict[type, dict[str, type]] = {
    Instance: {
        **dict.fromkeys(("meta", "node_meta", "node_tagged_addresses"), StringMap),
        "tagged_addresses": map_type(
            struct_type("api.ServiceAddress", Address=str, Port=int)
        ),
        "weights": struct_type("api.AgentWeights", Passing=int, Warning=int),
    },
    NodeRecord: {"meta": StringMap, "tagged_addresses": StringMap},
    NodeService: {"meta": StringMap},
    NodeNotFound: {
        "node": pointer_type("*dependency.Node"),
        "services": slice_type("*dependency.CatalogNodeService"),
    },
    Pair: {**_INDEXES, "lock_index": Unsigned, "flags": Unsigned},
    HealthCheck: {**_INDEXES, "service_tags": Strings},
    SecretRecord: {
        "warnings": Strings,
        "auth": pointer_type("*dependency.SecretAuth"),
        "wrap_info": pointer_type("*dependency.SecretWrapInfo"),
    },
    SecretAuth: {"policies": Strings, "metadata": StringMap},
    VariableMetadata: _VARIABLE,
    Variable: _VARIABLE,
}
"""The fields whose Python value is not already their Go value."""

_FIELD_ORDER: dict[type, tuple[str, ...]] = {
    Pair: (
        "path",
        "key",
        "value",
        "create_index",
        "modify_index",
        "lock_index",
        "flags",
        "session",
    ),
    Instance: (
        "node",
        "node_id",
        "node_address",
        "node_tagged_addresses",
        "node_meta",
        "meta",
        "address",
        "tagged_addresses",
        "id",
        "name",
        "tags",
        "checks",
        "status",
        "port",
        "weights",
    ),
}


@cache
def field_getter(kind: type, field: str) -> Getter:
    """Return a function that reads the attribute ``field`` with its Go type."""
    if kind is HealthCheck and field == "definition":
        return _definition
    get = attrgetter(field)
    if (own := FIELD_TYPES.get(kind, {}).get(field)) is None:
        return get
    convert = converter(own)
    return lambda value: convert(get(value))


@cache
def _layout(kind: type[msgspec.Struct], is_json: bool) -> list[tuple[str, Getter]]:
    if issubclass(kind, GoStruct):
        names = kind.GO_JSON if is_json else {field: field for field in kind.GO_FIELDS}
        return [(name, attrgetter(field)) for field, name in names.items()]
    names = dict(
        zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True)
    )
    getters = {names[f]: field_getter(kind, f) for f in _FIELD_ORDER.get(kind, names)}
    if kind is HealthCheck and not is_json:
        return [(name, getters.get(name, lambda _: "")) for name in _CHECK_FIELDS]
    return list(getters.items())


def struct_values(
    value: msgspec.Struct, *, is_json: bool = False
) -> list[tuple[str, Any]]:
    """Return each field's name and value, as consul-template prints or encodes it."""
    return [(name, get(value)) for name, get in _layout(type(value), is_json)]
