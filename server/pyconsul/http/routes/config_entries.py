"""Handlers for ``/v1/config`` and ``/v1/catalog/gateway-services``."""

from __future__ import annotations

import base64
import math
import re
import struct
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, cast

from msgspec.structs import replace

from pyconsul.calls.methods import rpc_acl
from pyconsul.entry_kinds import invalid_kind_error
from pyconsul.entry_kinds.entry_hash import entry_hash
from pyconsul.entry_kinds.ingress_gateway import IngressGateway
from pyconsul.entry_kinds.proxy_defaults import ProxyDefaults, without_protocol_copy
from pyconsul.entry_kinds.registry import KINDS
from pyconsul.http.bodies.decoding import DecodeError, parse_json
from pyconsul.http.bodies.encoding import (
    body_response,
    encode,
    join_rows,
    sorted_map,
)
from pyconsul.http.bodies.numbers import parse_uint
from pyconsul.http.reads import (
    call,
    check_edition,
    parse_bool,
    read,
    read_options,
    required_argument,
    value_builder,
    write_options,
)
from pyconsul.http.routing import TEXT, HandlerResult, Request, Response, Routes
from pyconsul.types.config_entries import (
    ConfigEntry,
    ConfigEntryQuery,
    ConfigEntryRequest,
    GatewayService,
)
from pyconsul.types.durations import DurationError, format_duration, parse_duration
from pyconsul.types.errors import BadRequestError, NotFoundError
from pyconsul.types.gomsgpack import raw_bytes
from pyconsul.types.gotime import stored_time, time_text
from pyconsul.types.messages import Reply, ServiceSpecificRequest
from pyconsul.types.wire_fields import HASH, Field

Plain = dict[str, Any]

_IGNORED = frozenset(("kind", "createindex", "modifyindex", "hash"))
_TENANCY = ("namespace", "partition")
_LOCAL_BLOCKS = ("redirect", "failover")
"""Consul rejects another namespace here, but not in a route or a split (observed)."""
_MAX_INDEX = (1 << 64) - 1
_MAX_DEPTH = 64
_UNSET_LIMITS = {
    "MaxConnections": 0,
    "MaxPendingRequests": 0,
    "MaxConcurrentRequests": 0,
}
"""An ingress gateway's ``Defaults`` always has these, and Go clients rely on that."""
_INTEGER = re.compile(r"[+-]?[0-9][0-9a-fA-FxXoObB_]*", re.ASCII)
"""Matches text that looks like an integer literal. Go and Python use the same base
prefixes (``0x``, ``0o``, ``0b``).
"""


def add_routes(routes: Routes) -> None:
    """Add the config entry routes and ``catalog/gateway-services``."""
    routes.add("config", PUT=apply, acl=rpc_acl("ConfigEntry.Apply"))
    """
    PUT /v1/config
    Creates or replaces the [config entry](reference/config-entry-fields.md) in the
    body, and returns whether it was written. The write always goes to the primary
    datacenter.
    ?cas: Writes only if the entry's `ModifyIndex` equals this value. 0 means that the
        entry must not exist.
    Example: /v1/config {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}
    """
    routes.add(
        "config/",
        GET=get,
        DELETE=delete,
        acl=rpc_acl("ConfigEntry.Get"),
        write_acl=rpc_acl("ConfigEntry.Delete"),
    )
    """
    GET /v1/config/{kind}
    Lists the config entries of a kind.
    Shared: blocking, consistency, dc
    Filter: CONFIG_ENTRY
    Example: /v1/config/service-defaults

    GET /v1/config/{kind}/{name}
    Returns a config entry, or status 404.
    Shared: blocking, consistency, dc
    Example: /v1/config/ingress-gateway/inbound

    DELETE /v1/config/{kind}/{name}
    Deletes a config entry. Deleting a missing entry succeeds. The write always goes to
    the primary datacenter.
    ?cas: Deletes only if the entry's `ModifyIndex` equals this value, and returns
        `true` or `false`.
    Example: /v1/config/service-defaults/web
    """
    routes.add(
        "catalog/gateway-services/",
        GET=gateway_services,
        acl=rpc_acl("Catalog.GatewayServices"),
    )
    """
    GET /v1/catalog/gateway-services/{gateway}
    Lists the services behind an ingress or terminating gateway.
    Shared: blocking, consistency, dc, cached
    Example: /v1/catalog/gateway-services/inbound
    """


def apply(request: Request) -> HandlerResult:
    """Write the config entry in the body, with check-and-set if ``?cas`` is given."""
    options = write_options(request)
    try:
        entry = decode_entry(request.body)
    except DecodeError as error:
        raise BadRequestError(f"Request decoding failed: {error}") from None
    op = "upsert"
    text = request.query.get("cas")
    if text:
        op = "upsert-cas"
        entry = replace(entry, modify_index=parse_uint(text))
    is_go = request.header(b"user-agent").startswith("Go-http-client/")
    args = ConfigEntryRequest(op=op, entry=entry, has_ambiguous_zeros=is_go, **options)
    return call(request, "ConfigEntry.Apply", args, bool)


def get(request: Request) -> HandlerResult:
    """Return one entry for ``config/KIND/NAME``, or a list for ``config/KIND``."""
    kind, slash, name = request.argument.partition("/")
    args = ConfigEntryQuery(
        kind=kind, name=name, **read_options(request, filtered=True)
    )
    if not slash or not kind:
        return read(request, "ConfigEntry.List", args, _list_response)

    def respond(request: Request, reply: Reply, headers: bytes) -> Response:
        if reply.value is None:
            missing = f'Config entry not found for "{kind}" / "{name}"'
            return Response(404, missing.encode(), TEXT, headers)
        return body_response(request, reply.value.json(entry_json), headers)

    return read(request, "ConfigEntry.Get", args, respond)


def _list_response(request: Request, reply: Reply, headers: bytes) -> Response:
    return body_response(request, join_rows(reply.value, entry_json), headers)


def delete(request: Request) -> HandlerResult:
    """Delete a config entry, with check-and-set if ``?cas`` is given.

    Deleting a missing entry succeeds.
    """
    kind, slash, name = request.argument.partition("/")
    if not slash:
        raise NotFoundError("Must provide both a kind and name to delete")
    if kind not in KINDS:
        raise BadRequestError(invalid_kind_error(kind))
    cas = request.query.get("cas")
    args = ConfigEntryRequest(
        op="delete-cas" if cas else "delete",
        entry=ConfigEntry(kind=kind, name=name, modify_index=parse_uint(cas or "0")),
        **write_options(request),
    )
    return call(request, "ConfigEntry.Delete", args, bool if cas else lambda _: {})


def gateway_services(request: Request) -> HandlerResult:
    """Return the services behind a gateway."""
    check_edition(request)
    args = ServiceSpecificRequest(
        service_name=required_argument(request, "Missing gateway name"),
        **read_options(request, discovery=True),
    )
    return read(
        request,
        "Catalog.GatewayServices",
        args,
        _gateway_services,
        discovery=True,
        cacheable=True,
    )


def _gateway_service_json(service: GatewayService) -> Plain:
    optional = {
        "Port": service.port,
        "Protocol": service.protocol,
        "Hosts": service.hosts,
        "CAFile": service.ca_file,
        "CertFile": service.cert_file,
        "KeyFile": service.key_file,
        "SNI": service.sni,
        "FromWildcard": service.from_wildcard,
        "ServiceKind": service.service_kind,
    }
    return {
        "Gateway": {"Name": service.gateway},
        "Service": {"Name": service.service},
        "GatewayKind": service.gateway_kind,
        **{name: value for name, value in optional.items() if value},
        "CreateIndex": service.create_index,
        "ModifyIndex": service.modify_index,
        **({"AutoHostRewrite": True} if service.auto_host_rewrite else {}),
    }


_gateway_services = value_builder(
    lambda services: [_gateway_service_json(s) for s in services]
)


# -- encoding


def entry_json(entry: ConfigEntry) -> bytes:
    """Encode a config entry as JSON, with the fields in Consul's order for its kind."""
    if entry.kind == ProxyDefaults.KIND:
        entry = replace(entry, fields=without_protocol_copy(entry.fields))
    shown: Plain = dict(entry.fields)
    if kind := KINDS.get(entry.kind):
        shown = shown_fields(kind.definitions(), entry.fields)
        if "Kind" not in shown:
            shown = {"Kind": ""} | shown
        shown["Kind"] = entry.kind  # Not every kind stores it in the entry.
        if kind is IngressGateway and "Defaults" in shown:
            shown["Defaults"] = _UNSET_LIMITS | shown["Defaults"]
        if kind is IngressGateway and HASH in entry.fields:
            _omit_unset_limits(shown)
        if not kind.IS_COMPUTED:
            shown[HASH] = entry_hash(entry)
    shown["CreateIndex"] = entry.create_index
    shown["ModifyIndex"] = entry.modify_index
    return encode(shown)


def _omit_unset_limits(gateway: Plain) -> None:
    """Omit the zeros that Consul stores for a service without limits (observed)."""
    listeners: list[Plain] = gateway["Listeners"] or []
    for listener in listeners:
        services: list[Plain] = listener["Services"] or []
        for service in services:
            for name in _UNSET_LIMITS:
                if service.get(name) == 0:
                    del service[name]


def shown_fields(fields: tuple[Field, ...], stored: Plain) -> Plain:
    """Convert a stored config entry or nested object to its API representation.

    ``fields`` describes the object's fields, in output order.
    """
    result: Plain = {}
    for field in fields:
        if field.optional and field.name not in stored:
            if not field.omit:
                result[field.name] = field.zero
            continue
        value = _value(field, stored.get(field.name))
        if value or not field.omit or (field.form == "pointer" and value is not None):
            result[field.name] = value
    return result


def _value(field: Field, value: Any) -> Any:
    if value is None:
        return value
    if isinstance(field.of, tuple):
        if field.form == "list":
            return [shown_fields(field.of, item) for item in value]
        if field.form == "map":
            return {key: shown_fields(field.of, value[key]) for key in sorted(value)}
        return shown_fields(field.of, value)
    if field.of == "duration":
        return format_duration(value) if value else None
    if field.of == "time":
        return time_text(stored_time(value))
    if field.of == "bytes":
        return base64.b64encode(raw_bytes(value)).decode()
    if field.of == "float":
        return _number(_shortest(value))
    if field.of == "any":
        return _number(value)
    return sorted_map(value) if field.form == "map" else value


def _number(value: Any) -> Any:
    """Prepare a value so that its JSON encoding is the same as Go's.

    Floats without a fractional part become integers, and maps are sorted by key.
    """
    if isinstance(value, float):
        return int(value) if value.is_integer() and abs(value) < 1e21 else value
    if isinstance(value, dict):
        items = cast(Plain, value)
        return {key: _number(items[key]) for key in sorted(items)}
    if isinstance(value, list):
        return [_number(item) for item in cast("list[Any]", value)]
    return value


def _shortest(value: float) -> float:
    """Return the shortest decimal number that equals ``value`` as a 32-bit float."""
    single = struct.pack("<f", value)
    for digits in range(1, 10):
        short = float(f"{value:.{digits}g}")
        if struct.pack("<f", short) == single:
            return short
    return value


# -- decoding


def decode_entry(body: bytes) -> ConfigEntry:
    """Decode a config entry from a request body, or raise ``DecodeError``.

    Key matching ignores case and underscores. All unknown keys are reported in one
    error.
    """
    parsed = parse_json(body)
    given = cast(Plain, parsed) if isinstance(parsed, dict) else {}
    kind = given.get("Kind", given.get("kind"))
    if kind is None:
        raise DecodeError("Payload does not contain a kind/Kind key at the top level")
    if not isinstance(kind, str):
        raise DecodeError("Kind value in payload is not a string")
    if kind not in KINDS:
        raise DecodeError(invalid_kind_error(kind))
    unknown: list[str] = []
    fields = read_fields(KINDS[kind].definitions(), given, "", unknown, 0)
    if unknown:
        noun = "error" if len(unknown) == 1 else "errors"
        lines = "".join(f"\t* {_invalid_key(key)}\n" for key in unknown)
        raise DecodeError(f"{len(unknown)} {noun} occurred:\n{lines}\n")
    for name in KINDS[kind].COMPUTED_FIELDS:
        fields.pop(name, None)
    return ConfigEntry(kind=kind, name=fields.get("Name", ""), fields=fields)


def _invalid_key(path: str) -> str:
    text, key = f'invalid config key "{path}"', path.rpartition(".")[2].lower()
    if key in _TENANCY:
        text += f': {key}s are not supported, so omit it or set it to "default"'
    return text


def read_fields(
    fields: tuple[Field, ...], given: Any, where: str, unknown: list[str], depth: int
) -> Plain:
    """Decode the JSON object ``given`` into a dict with the fields listed in
    ``fields``.

    ``where`` is the object's path in the config entry, for error messages, and
    ``depth`` is its nesting level. The paths of unrecognized keys are appended to the
    list ``unknown``. An invalid value raises ``DecodeError``.
    """
    if not isinstance(given, dict):
        raise _decode_error(f"'{where}' expected a map, got '{_go_type(given)}'")
    names = {field.name.lower(): field for field in fields}
    result: Plain = {}
    for key, value in cast(Plain, given).items():
        plain_key = key.lower().replace("_", "")
        path = f"{where}.{key}" if where else key
        field = names.get(plain_key)
        is_local = plain_key == "namespace" and where.lower().startswith(_LOCAL_BLOCKS)
        if is_local or (plain_key, where.lower()) == ("partition", "redirect"):
            field = field if not value or value == "default" else None
        if field is not None:
            if not _is_unset(field, value):
                result[field.name] = _read(field, value, path, unknown, depth + 1)
        elif plain_key in _TENANCY:
            if not _is_empty(value) and str(value).lower() not in ("", "default"):
                unknown.append(path)
        elif plain_key not in _IGNORED and not _is_empty(value):
            unknown.append(path)
    return result


def _is_unset(field: Field, value: Any) -> bool:
    """Return whether a JSON value in a config entry counts as an omitted field.

    ``null`` always counts as omitted. A zero value, such as ``""``, counts as omitted
    only for fields that were added after Consul 1.10.

    Nullable fields keep two zero values. They keep ``{}``, so that Terraform reads back
    what it wrote. They keep 0, because it is a meaningful limit.
    """
    if value is None or not field.optional or value:
        return value is None
    kept = dict if isinstance(field.of, tuple) else int
    return field.form != "pointer" or not isinstance(value, kept)


def _is_empty(value: Any) -> bool:
    """Return whether a JSON value is ``null`` or ``{}``.

    An unknown config entry key with such a value is ignored instead of rejected,
    because newer Go clients send unused structs as ``{}``.
    """
    return value is None or value == {}


def _decode_error(reason: str) -> DecodeError:
    return DecodeError(f"1 error(s) decoding:\n\n* {reason}")


def _read(field: Field, value: Any, where: str, unknown: list[str], depth: int) -> Any:
    if field.form != "list" and isinstance(field.of, tuple):
        value = _merge_blocks(value)
    if field.form == "list":
        # A single value is treated as a list of one item.
        items = cast("list[Any]", value) if isinstance(value, list) else [value]
        return [
            _read_one(field, item, f"{where}[{at}]", unknown, depth)
            for at, item in enumerate(items)
            if item is not None
        ]
    if field.form == "map":
        if not isinstance(value, dict):
            raise _decode_error(f"'{where}' expected a map, got '{_go_type(value)}'")
        return {
            key: _read_one(field, item, f"{where}[{key}]", unknown, depth)
            for key, item in cast(Plain, value).items()
        }
    return _read_one(field, value, where, unknown, depth)


def _read_one(
    field: Field, value: Any, where: str, unknown: list[str], depth: int
) -> Any:
    if isinstance(field.of, tuple):
        given: Any = cast(Plain, {}) if value is None else value
        return read_fields(field.of, given, where, unknown, depth)
    if field.of == "any":
        _limit_depth(value, depth)
        return value
    convert, go_type, parsed_as = _SCALARS[field.of]
    try:
        accepted = convert(value)
    except DurationError as error:
        raise _decode_error(f"error decoding '{where}': {error}") from None
    if accepted is None and isinstance(value, str) and parsed_as:
        raise _decode_error(
            f"cannot parse '{where}' as {parsed_as}: strconv.Parse{parsed_as.title()}:"
            f' parsing "{value}": invalid syntax'
        )
    if accepted is None:
        raise _decode_error(
            f"'{where}' expected type '{go_type}',"
            f" got unconvertible type '{_go_type(value)}'"
        )
    return accepted


def _merge_blocks(value: Any) -> Any:
    """Merge a list of maps into one map; return any other value unchanged.

    This is needed because HCL parses a single block as a list that contains one map.
    """
    items = cast("list[Any]", value if isinstance(value, list) else [])
    if not items or not all(isinstance(item, dict) for item in items):
        return cast(Any, value)
    return {key: member for item in items for key, member in cast(Plain, item).items()}


def _limit_depth(value: Any, depth: int) -> None:
    """Raise ``DecodeError`` for excessive nesting or an oversized integer.

    An integer must fit in 64 bits, so that it can be stored as msgpack.
    """
    if depth > _MAX_DEPTH:
        raise DecodeError("exceeded max depth")
    if isinstance(value, dict):
        for item in cast(Plain, value).values():
            _limit_depth(item, depth + 1)
    elif isinstance(value, list):
        for item in cast("list[Any]", value):
            _limit_depth(item, depth + 1)
    elif isinstance(value, int) and not -(1 << 63) <= value <= _MAX_INDEX:
        raise DecodeError(f"number {value} is out of range")


def _as_text(value: Any) -> str | None:
    if isinstance(value, bool):
        return "1" if value else "0"
    if isinstance(value, int | float):
        return str(_number(value))
    if value is None:
        return ""
    return value if isinstance(value, str) else None


def _as_bytes(value: Any) -> str | None:
    """Decode base64, which Go clients send. Other text is taken as it is."""
    if (text := _as_text(value)) is None:
        return None
    try:
        return base64.b64decode(text, validate=True).decode("utf-8", "surrogateescape")
    except ValueError:
        return text


def _as_float(value: Any) -> float | None:
    if isinstance(value, bool):
        return float(value)
    if isinstance(value, str):
        try:
            value = float(value)
        except ValueError:
            return None
    if isinstance(value, int | float) and abs(value) <= 3.4e38:
        return float(value)
    return None


def _as_int(value: Any) -> int | None:
    if isinstance(value, int) and not isinstance(value, bool):
        number = value
    elif isinstance(value, str):
        if _INTEGER.fullmatch(value) is None:
            return None
        octal = value.lstrip("+-")[:2].isdigit() and value.lstrip("+-")[0] == "0"
        try:
            number = int(value, 8 if octal else 0)
        except ValueError:
            return None
    else:
        real = _as_float(value)
        if real is None or not math.isfinite(real):
            return None
        number = int(real)
    return number if -(1 << 63) <= number < 1 << 63 else None


def _as_uint(value: Any, bits: int) -> int | None:
    """Convert a JSON value to an unsigned integer of ``bits`` bits.

    An out-of-range number wraps around, as in Go. Return ``None`` for an invalid value,
    including a string that starts with a sign.
    """
    number = _as_int(value)
    if number is None or (isinstance(value, str) and value[0] in "+-"):
        return None
    return number % (1 << bits)


def _as_bool(value: Any) -> bool | None:
    if isinstance(value, bool):
        return value
    if isinstance(value, int | float):
        return value != 0
    if isinstance(value, str):
        return False if not value else parse_bool(value)
    return None


def _as_duration(value: Any) -> int | None:
    return parse_duration(value) if isinstance(value, str) else _as_int(value)


class _Scalar(NamedTuple):
    """How a scalar field is converted, and the Go names that its errors show."""

    convert: Callable[[Any], Any]
    go_type: str
    parsed_as: str = ""
    """The kind of value that ``strconv`` parses a string into, if it does."""


_SCALARS = {
    "str": _Scalar(_as_text, "string"),
    "int": _Scalar(_as_int, "int", "int"),
    "uint32": _Scalar(partial(_as_uint, bits=32), "uint32", "uint"),
    "uint64": _Scalar(partial(_as_uint, bits=64), "uint64", "uint"),
    "float": _Scalar(_as_float, "float32", "float"),
    "bool": _Scalar(_as_bool, "bool", "bool"),
    "duration": _Scalar(_as_duration, "time.Duration"),
    "nanoseconds": _Scalar(_as_duration, "time.Duration"),
    "bytes": _Scalar(_as_bytes, "[]uint8"),
    "time": _Scalar(_as_text, "time.Time"),
}


def _go_type(value: Any) -> str:
    if isinstance(value, bool):
        return "bool"
    if isinstance(value, int | float):
        return "float64"
    if isinstance(value, str):
        return "string"
    return "[]interface {}" if isinstance(value, list) else "map[string]interface {}"
