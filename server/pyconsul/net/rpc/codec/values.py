"""Encoders and decoders for values that several RPC methods share.

A ``*_to_plain`` function converts a value to dicts, lists and scalars that msgpack can
encode. A ``*_from_plain`` function does the reverse and raises ``MsgpackError`` for
invalid input.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import msgspec

from pyconsul.entry_kinds.registry import kind_named
from pyconsul.state.tables.config_entries import entry_from_wire
from pyconsul.types.config_entries import ConfigEntry, GatewayService
from pyconsul.types.gomsgpack import (
    MsgpackError,
    Plain,
    from_plain,
    pack,
    raw_bytes,
    split_values,
    to_plain,
    try_decode,
    unpack,
    unpack_any_keys,
)
from pyconsul.types.gotime import read_time
from pyconsul.types.messages import Row
from pyconsul.types.records import (
    SERVICE_NODE_NAMES,
    CheckServiceNode,
    HealthCheck,
    Node,
    NodeService,
    NodeServices,
    ServiceInstance,
    Weights,
)

Read = Callable[[Any], Any]

RAW_LIMIT = 64 << 20
"""Maximum size in bytes of a value nested inside a msgpack raw value."""


def wrong_type_error(what: str, value: Any, wanted: str) -> MsgpackError:
    """Return the decode error for a msgpack field whose value has the wrong type.

    ``what`` is the name of the field, and ``wanted`` is the name of the expected type.
    """
    return MsgpackError(f"msgpack decode error: {what}: {_name(value)} for {wanted}")


def _name(value: Any) -> str:
    return "nil" if value is None else type(value).__name__


def as_map(value: Any, what: str) -> Plain:
    """Return ``value`` if it is a map, or ``{}`` for nil.

    Raise ``MsgpackError`` for any other type. ``what`` names the field in the error
    message.
    """
    if value is None:
        return {}
    if value.__class__ is not dict:
        raise wrong_type_error(what, value, "map")
    return cast(Plain, value)


def as_list(value: Any, what: str) -> list[Any]:
    """Return ``value`` if it is a list, or ``[]`` for nil.

    Raise ``MsgpackError`` for any other type. ``what`` names the field in the error
    message.
    """
    if value is None:
        return []
    if value.__class__ is not list:
        raise wrong_type_error(what, value, "list")
    return cast("list[Any]", value)


def as_text(value: Any, what: str) -> str:
    """Return ``value`` if it is a string, or ``""`` for nil.

    Raise ``MsgpackError`` for any other type. ``what`` names the field in the error
    message.
    """
    if value is None:
        return ""
    if value.__class__ is not str:
        raise wrong_type_error(what, value, "str")
    return cast(str, value)


def as_bool(value: Any, what: str) -> bool:
    """Return ``value`` if it is a boolean, or ``False`` for nil.

    Raise ``MsgpackError`` for any other type. ``what`` names the field in the error
    message.
    """
    if value is None:
        return False
    if value.__class__ is not bool:
        raise wrong_type_error(what, value, "bool")
    return cast(bool, value)


def as_uint(value: Any, what: str) -> int:
    """Return ``value`` if it is a non-negative integer, or 0 for nil.

    Raise ``MsgpackError`` for any other value. ``what`` names the field in the error
    message.
    """
    if value is None:
        return 0
    if value.__class__ is not int or value < 0:
        raise wrong_type_error(what, value, "uint")
    return cast(int, value)


def texts(value: Any, what: str) -> list[str]:
    """Return ``value`` as a list of strings, or ``[]`` for nil.

    Raise ``MsgpackError`` for any other type. ``what`` names the field in the error
    message.
    """
    return [as_text(item, what) for item in as_list(value, what)]


def tags_by_name(value: Any) -> dict[str, list[str]]:
    """Decode a map from service names to their tags."""
    held = as_map(value, "Services")
    return {
        as_text(name, "Services"): texts(tags, "Services")
        for name, tags in held.items()
    }


def items[T](value: Any, what: str, read: Callable[[Any], T]) -> list[T]:
    """Decode each item of the msgpack list ``value`` with ``read``, skipping nil items.

    ``what`` names the field in error messages.
    """
    return [read(item) for item in as_list(value, what) if item is not None]


def records[S: msgspec.Struct](what: str, kind: type[S]) -> Callable[[Any], list[S]]:
    """Return a decoder for a list of records of type ``kind``.

    ``what`` names the list's field in error messages.
    """
    return lambda value: items(value, what, lambda item: from_plain(item, kind))


def rows(what: str, read: Read) -> Callable[[Any], list[Row]]:
    """Return a decoder that converts a msgpack list to a list of ``Row`` objects.

    Each item is decoded with ``read``. ``what`` names the field in error messages.
    """
    return lambda value: [
        Row(read(item)) for item in as_list(value, what) if item is not None
    ]


def row_decoder(read: Read, kind: type[Any] | None) -> Callable[[bytes], Any]:
    """Return a function that decodes one record from its msgpack bytes.

    If the struct type ``kind`` is given, the function first tries to decode directly
    into that type, which is faster. If that fails or ``kind`` is ``None``, it unpacks
    the bytes to dicts and lists and converts them with ``read``.
    """

    def decode(data: bytes) -> Any:
        decoded = None if kind is None else try_decode(data, kind)
        return read(unpack(data)) if decoded is None else decoded

    return decode


def plain_list(values: list[Any], write: Callable[[Any], Any]) -> list[Any] | None:
    """Encode each item with ``write``; an empty list becomes nil, as in Go."""
    return [write(value) for value in values] or None


def plain_rows(values: list[Row], write: Callable[[Any], Any]) -> list[Any] | None:
    """Encode each row's record with ``write``; an empty list becomes nil."""
    return [write(row.record) for row in values] or None


# -- services with their nodes


def instance_to_plain(instance: ServiceInstance) -> Plain:
    """Encode a service instance as Consul's flat ``ServiceNode`` struct.

    ``CreateIndex`` and ``ModifyIndex`` are taken from the service, not from the node.
    """
    node, service = instance.node, instance.service
    held = to_plain(service)
    plain = {
        flat: held[name] for name, flat in SERVICE_NODE_NAMES.items() if name in held
    }
    plain |= {
        "Address": node.address,
        "Datacenter": node.datacenter,
        "ID": node.id,
        "Node": node.node,
        "NodeMeta": node.meta,
        "ServiceMeta": service.meta or {},
        # The weights are optional here but required on the wire.
        "ServiceWeights": held["Weights"] or to_plain(Weights()),
        "TaggedAddresses": node.tagged_addresses,
    }
    return dict(sorted(plain.items()))


_NODE_NAMES = {
    **{n: n for n in ("ID", "Node", "Address", "Datacenter", "TaggedAddresses")},
    "Meta": "NodeMeta",
}


def instance_from_plain(plain: Any) -> ServiceInstance:
    """Decode Consul's flat ``ServiceNode`` struct to a service instance.

    The struct does not include the node's ``CreateIndex`` and ``ModifyIndex``.
    """
    get = as_map(plain, "ServiceNodes").get
    return ServiceInstance(
        node=from_plain({n: get(w) for n, w in _NODE_NAMES.items()}, Node),
        service=from_plain(
            {n: get(w) for n, w in SERVICE_NODE_NAMES.items()}, NodeService
        ),
    )


def check_service_node_to_plain(found: CheckServiceNode) -> Plain:
    """Encode a ``CheckServiceNode``: a service instance with its node and checks."""
    return {
        "Checks": plain_list(found.checks, to_plain),
        "Node": to_plain(found.node),
        "Service": to_plain(found.service),
    }


def check_service_node_from_plain(plain: Any) -> CheckServiceNode:
    """Decode a ``CheckServiceNode``: a service instance with its node and checks."""
    get = as_map(plain, "Nodes").get
    return CheckServiceNode(
        node=from_plain(as_map(get("Node"), "Node"), Node),
        service=from_plain(as_map(get("Service"), "Service"), NodeService),
        checks=checks_from_plain(get("Checks")),
    )


checks_from_plain = records("Checks", HealthCheck)


def services_by_id(value: NodeServices | None) -> Plain | None:
    """Encode ``NodeServices`` with services keyed by ID, or nil for an unknown node."""
    if value is None:
        return None
    return {
        "Node": to_plain(value.node),
        "Services": {service.id: to_plain(service) for service in value.services},
    }


def services_listed(value: NodeServices | None) -> Plain:
    """Encode a ``NodeServiceList``; both fields are nil for an unknown node."""
    if value is None:
        return {"Node": None, "Services": None}
    return {
        "Node": to_plain(value.node),
        "Services": [to_plain(service) for service in value.services],
    }


def node_services_from_plain(plain: Any) -> NodeServices | None:
    """Decode ``NodeServices`` or ``NodeServiceList``, sorting the services by ID."""
    get = as_map(plain, "NodeServices").get
    node, held = get("Node"), get("Services")
    if node is None:
        return None
    if held.__class__ is dict:
        held = list(cast(Plain, held).values())
    services = items(held, "Services", lambda item: from_plain(item, NodeService))
    services.sort(key=lambda service: service.id)
    return NodeServices(node=from_plain(node, Node), services=services)


# -- services behind gateways


def gateway_service_to_plain(found: GatewayService) -> Plain:
    """Encode a ``GatewayService``, whose service names are structs on the wire."""
    plain = to_plain(found)
    plain["Gateway"] = {"Name": found.gateway}
    plain["Service"] = {"Name": found.service}
    return plain


def gateway_service_from_plain(plain: Any) -> GatewayService:
    """Decode a ``GatewayService``, whose service names are structs on the wire."""
    held = dict(as_map(plain, "GatewayService"))
    for name in ("Gateway", "Service"):
        held[name] = as_map(held.get(name), name).get("Name")
    return from_plain(held, GatewayService)


# -- times


def time_from_plain(value: Any) -> int:
    """Decode a Go time to nanoseconds since the Unix epoch, ignoring its time zone."""
    if value is None:
        return 0
    if not isinstance(value, str | bytes):
        raise wrong_type_error("time", value, "time")
    try:
        return read_time(raw_bytes(value))
    except ValueError as error:
        raise MsgpackError(f"msgpack decode error: {error}") from None


# -- values nested in a msgpack raw value


def raw_parts(value: Any, what: str) -> list[Any]:
    """Decode a msgpack string whose bytes are themselves a series of msgpack values.

    ``what`` names the field in error messages.
    """
    if not isinstance(value, str | bytes):
        raise wrong_type_error(what, value, "raw")
    return list(map(unpack_any_keys, split_values([raw_bytes(value)], RAW_LIMIT)))


def pack_parts(*parts: Any, single_floats: bool = False) -> bytes:
    """Encode several values as msgpack and concatenate the results.

    The caller sends the bytes as one msgpack string. With ``single_floats``, floats are
    encoded in 32 bits.
    """
    return b"".join([pack(part, single_floats=single_floats) for part in parts])


def config_entry_from_plain(kind: str, value: Any) -> ConfigEntry:
    """Decode a config entry from a msgpack map, or from a string that holds such a map.

    If ``kind`` is empty, the entry's ``Kind`` field is used.
    """
    if isinstance(value, str | bytes):
        value = unpack(raw_bytes(value))
    plain = as_map(value, "Entry")
    if not kind:
        # Two kinds have no Kind field, and one of them also has no Name.
        implied = "exported-services" if "Name" in plain else "mesh"
        kind = as_text(plain.get("Kind"), "Kind") or implied
    return entry_from_wire(kind, plain)


def single_floats(entry: ConfigEntry) -> bool:
    """Return whether a config entry's floats are encoded in 32 bits on the wire."""
    return kind_named(entry.kind).SINGLE_FLOATS
