"""The mapping from the fields of catalog records to Consul's protobuf fields.

Consul's protobuf messages lack some record fields, and they do not distinguish an empty
map from a missing map. pyconsul sends those values as a msgpack map in an extra
protobuf field, ``EXTENSION``. Consul's agents ignore that field, and most records do
not need it. A field that is added to a record is sent in ``EXTENSION`` automatically.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from functools import cache
from operator import attrgetter
from typing import Any

import msgspec

from pyconsul.lib.protobuf import message
from pyconsul.types.gomsgpack import MsgpackError, from_plain, pack, to_plain, unpack
from pyconsul.types.records import (
    HealthCheck,
    HealthCheckDefinition,
    Node,
    NodeService,
    ServiceAddress,
    Weights,
)

EXTENSION = 1000
"""The number of the protobuf field that only pyconsul uses."""


class Wire(Enum):
    """The encoding of a protobuf field."""

    TEXT = auto()
    NUMBER = auto()
    FLAG = auto()
    TEXTS = auto()
    TEXT_MAP = auto()
    ADDRESS_MAP = auto()
    HEADER_MAP = auto()
    DURATION = auto()
    INDEXES = auto()
    WEIGHTS = auto()
    DEFINITION = auto()


_T, _N, _F = Wire.TEXT, Wire.NUMBER, Wire.FLAG
_INDEXES = ("create_index", Wire.INDEXES)

FIELDS: dict[type[msgspec.Struct], dict[int, tuple[str, Wire]]] = {
    Node: {
        1: ("id", _T),
        2: ("node", _T),
        3: ("address", _T),
        4: ("datacenter", _T),
        5: ("tagged_addresses", Wire.TEXT_MAP),
        6: ("meta", Wire.TEXT_MAP),
        7: _INDEXES,
        9: ("peer_name", _T),
    },
    NodeService: {
        1: ("kind", _T),
        2: ("id", _T),
        3: ("service", _T),
        4: ("tags", Wire.TEXTS),
        5: ("address", _T),
        6: ("meta", Wire.TEXT_MAP),
        7: ("port", _N),
        8: ("weights", Wire.WEIGHTS),
        9: ("enable_tag_override", _F),
        13: ("locally_registered_as_sidecar", _F),
        14: _INDEXES,
        15: ("tagged_addresses", Wire.ADDRESS_MAP),
        17: ("socket_path", _T),
        18: ("peer_name", _T),
    },
    HealthCheck: {
        1: ("node", _T),
        2: ("check_id", _T),
        3: ("name", _T),
        4: ("status", _T),
        5: ("notes", _T),
        6: ("output", _T),
        7: ("service_id", _T),
        8: ("service_name", _T),
        9: ("service_tags", Wire.TEXTS),
        10: ("definition", Wire.DEFINITION),
        11: _INDEXES,
        12: ("type", _T),
        14: ("exposed_port", _N),
        15: ("interval", _T),
        16: ("timeout", _T),
        17: ("peer_name", _T),
    },
    HealthCheckDefinition: {
        1: ("http", _T),
        2: ("tls_skip_verify", _F),
        3: ("header", Wire.HEADER_MAP),
        4: ("method", _T),
        5: ("tcp", _T),
        6: ("interval", Wire.DURATION),
        7: ("timeout", Wire.DURATION),
        8: ("deregister_critical_service_after", Wire.DURATION),
        9: ("output_max_size", _N),
        10: ("script_args", Wire.TEXTS),
        11: ("docker_container_id", _T),
        12: ("shell", _T),
        13: ("grpc", _T),
        14: ("grpc_use_tls", _F),
        15: ("alias_node", _T),
        16: ("alias_service", _T),
        17: ("ttl", Wire.DURATION),
        18: ("body", _T),
        19: ("tls_server_name", _T),
        20: ("h2ping", _T),
        22: ("disable_redirects", _F),
    },
    ServiceAddress: {1: ("address", _T), 2: ("port", _N)},
    Weights: {1: ("passing", _N), 2: ("warning", _N)},
}
"""The record attribute and the encoding of each protobuf field, by field number."""

_CONTAINERS = (Wire.TEXTS, Wire.TEXT_MAP, Wire.ADDRESS_MAP, Wire.HEADER_MAP)


def extension(record: msgspec.Struct) -> bytes:
    """Encode the values of ``record`` that Consul's protobuf fields cannot represent.

    The result is the protobuf field ``EXTENSION``, or ``b""`` if there are no such
    values, as is usual. A proxy or gateway always gets the field, so that a subscriber
    can tell that the proxy configuration is complete.
    """
    lost = [wire for wire, get, is_lost in _tests(type(record)) if is_lost(get(record))]
    if isinstance(record, NodeService) and record.kind:
        lost.append("Proxy")
    if not lost:
        return b""
    plain = to_plain(record)
    # The RPC encoding omits some empty fields, which the record still distinguishes.
    values = {
        wire: plain.get(wire, msgspec.to_builtins(getattr(record, name)))
        for name, wire in _names(type(record))
        if wire in lost
    }
    return message(EXTENSION, pack(values))


def read_extension[S: msgspec.Struct](data: bytes, kind: type[S]) -> dict[str, Any]:
    """Decode the record values that pyconsul sends in the protobuf field ``EXTENSION``.

    Return a dict from attribute names of the struct type ``kind`` to their values.
    Raises ``MsgpackError`` if ``data`` is invalid.
    """
    plain = unpack(data)
    record = from_plain(plain, kind)
    if not isinstance(plain, dict):
        raise MsgpackError("the extension is not a map")
    return {name: getattr(record, name) for name, wire in _names(kind) if wire in plain}


@cache
def _names(kind: type[msgspec.Struct]) -> list[tuple[str, str]]:
    return [(field.name, field.encode_name) for field in msgspec.structs.fields(kind)]


@cache
def _tests(
    kind: type[msgspec.Struct],
) -> list[tuple[str, Callable[[Any], Any], Callable[[Any], bool]]]:
    """Return a tuple for each field of ``kind`` whose value protobuf might lose.

    The tuple has the field's wire name, its getter, and a function that returns whether
    a given value would be lost.
    """
    carried = dict(FIELDS[kind].values()) | {"modify_index": Wire.INDEXES}
    empty = kind()
    tests: list[tuple[str, Callable[[Any], Any], Callable[[Any], bool]]] = []
    for name, wire in _names(kind):
        if name not in carried:
            tests.append((wire, attrgetter(name), _differs(getattr(empty, name))))
        elif carried[name] in _CONTAINERS:
            tests.append((wire, attrgetter(name), _is_empty))
    return tests


def _differs(default: object) -> Callable[[Any], bool]:
    return lambda value: value != default


def _is_empty(value: Any) -> bool:
    return value is not None and not value
