"""Encode and decode the arguments of RPC requests.

Read requests omit the options that are not set, and decoders treat missing options as
zero values. Write requests include all fields, as Go does.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from pyconsul.calls.method_spec import Method
from pyconsul.entry_kinds.http_route import HTTPRoute
from pyconsul.net.rpc.codec import auto_config
from pyconsul.net.rpc.codec.bodies import Body, decode_value
from pyconsul.net.rpc.codec.values import (
    as_list,
    as_map,
    as_text,
    pack_parts,
    single_floats,
)
from pyconsul.state.tables.config_entries import (
    decode_record,
    unpack_record,
    wire_entry,
)
from pyconsul.types.auto_config import AutoConfigRequest
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest
from pyconsul.types.errors import BadRequestError
from pyconsul.types.gomsgpack import Plain, from_plain, to_plain, try_decode
from pyconsul.types.intentions import IntentionQueryRequest
from pyconsul.types.mesh import FederationStateQuery, ServiceConfigRequest
from pyconsul.types.messages import (
    DCSpecificRequest,
    EmptyRequest,
    QueryOptions,
    RegisterRequest,
    ServiceSpecificRequest,
    SessionSpecificRequest,
    TxnReadRequest,
    TxnRequest,
)
from pyconsul.types.passthrough import PassthroughRequest

Write = Callable[[Any], Any]


class Arguments(msgspec.Struct, frozen=True):
    """The type, encoder and decoder of one RPC method's arguments."""

    kind: type[Any]
    write: Write
    read: Callable[[Any], Any]
    is_regular: Callable[[Any], bool] | None = None
    """Returns whether the fast msgspec decoder's result for a request can be used.

    It can if it equals what ``read`` would return. If this attribute is ``None``, every
    request is decoded by ``read``.
    """

    def decode(self, body: Body) -> Any:
        """Decode the msgpack of a request; raises ``BadRequestError``."""
        if self.is_regular is not None:
            args = try_decode(body, self.kind)
            if args is not None and self.is_regular(args):
                return args
        return self.read(decode_value(body))


def _always(args: Any) -> bool:
    return True


# Fields that exist only in pyconsul and are never sent.
_NOT_FIELDS = frozenset(("passing_only", "is_from_consul"))


def _set_fields(kind: type[msgspec.Struct]) -> Write:
    """Return an encoder for the request struct ``kind`` that omits default values."""
    return lambda args: _compile_encoder(kind)(args)


@cache
def _compile_encoder(kind: type[msgspec.Struct]) -> Write:
    """Compile an encoder, which is four times as fast as a loop over the fields.

    An agent sends few request types, so each encoder is compiled on first use.
    """
    scope: dict[str, Any] = {"convert": _plain}
    lines = ["def write(args):", "plain = {}"]
    for field in msgspec.structs.fields(kind):
        name, wire, default = field.name, field.encode_name, field.default
        if name in _NOT_FIELDS:
            continue
        is_set = value = f"args.{name}"
        if default not in ("", 0):
            scope[f"zero_{name}"] = default
            is_set = f"{value} is not zero_{name} and {value} != zero_{name}"
            value = f"convert({value})"
        lines.append(f"if {is_set}: plain[{wire!r}] = {value}")
    source = "\n    ".join([*lines, "return plain"])
    exec(compile(source, f"<writer of {kind.__name__}>", "exec"), scope)
    return scope["write"]


def _plain(value: Any) -> Any:
    if isinstance(value, msgspec.Struct):
        return to_plain(value)
    if isinstance(value, list):
        return [_plain(item) for item in cast("list[Any]", value)]
    return value


def _reader(kind: type[msgspec.Struct]) -> Callable[[Any], Any]:
    return lambda plain: from_plain(as_map(plain, kind.__name__), kind)


# -- services


def _service_from_plain(plain: Any) -> ServiceSpecificRequest:
    held = as_map(plain, "ServiceSpecificRequest")
    args = from_plain(held, ServiceSpecificRequest)
    tag = as_text(held.get("ServiceTag"), "ServiceTag")
    if tag and not args.service_tags:
        return replace(args, service_tags=[tag])  # Sent by Consul before 1.3.
    return args


_KIND = re.compile(r"[a-z-]*")


def _service_dump_from_plain(plain: Any) -> DCSpecificRequest:
    """Decode a ``ServiceDumpRequest`` to a ``DCSpecificRequest``.

    If the request selects a service kind, the condition ``Service.Kind == "KIND"`` is
    added to the result's filter expression.
    """
    held = as_map(plain, "ServiceDumpRequest")
    args = from_plain(held, DCSpecificRequest)
    if not held.get("UseServiceKind"):
        return args
    kind = as_text(held.get("ServiceKind"), "ServiceKind")
    if not _KIND.fullmatch(kind):
        raise BadRequestError(f"Invalid service kind: {kind!r}")
    wanted = f'Service.Kind == "{kind}"'
    return replace(
        args, filter=f"({args.filter}) and {wanted}" if args.filter else wanted
    )


def _clear_default_port(holder: Plain | None) -> None:
    """Consul rejects a service that has both ``Port`` and ``Ports`` (observed)."""
    service: Plain | None = holder and holder.get("Service")
    if service and service.get("Ports"):
        service["Port"] = 0


def _register_to_plain(args: RegisterRequest) -> Plain:
    plain = to_plain(args)
    _clear_default_port(plain)
    return plain


# -- sessions


_session_fields = _set_fields(SessionSpecificRequest)


def _session_to_plain(args: SessionSpecificRequest) -> Plain:
    plain = _session_fields(args)
    # Consul reads either ``Session`` or ``SessionID``, depending on its version.
    plain["Session"] = args.session_id
    return plain


def _session_from_plain(plain: Any) -> SessionSpecificRequest:
    held = as_map(plain, "SessionSpecificRequest")
    args = from_plain(held, SessionSpecificRequest)
    if args.session_id:
        return args
    return replace(args, session_id=as_text(held.get("Session"), "Session"))


# -- transactions


def _operations(plain: Any, what: str) -> Plain:
    held = as_map(plain, what)
    for operation in as_list(held.get("Ops"), "Ops"):
        if as_map(operation, "Ops").get("Intention") is not None:
            raise BadRequestError("Intentions are not supported in transactions")
    return held


def _has_no_intention(args: TxnRequest | TxnReadRequest) -> bool:
    return all(operation.intention is None for operation in args.ops)


def _txn_to_plain(args: TxnRequest) -> Plain:
    plain = to_plain(args)
    for operation in plain["Ops"] or ():
        _clear_default_port(operation.get("Service"))
    return plain


def _txn_from_plain(plain: Any) -> TxnRequest:
    return from_plain(_operations(plain, "TxnRequest"), TxnRequest)


def _txn_read_from_plain(plain: Any) -> TxnReadRequest:
    return from_plain(_operations(plain, "TxnReadRequest"), TxnReadRequest)


# -- config entries

_EXPLICIT_ZEROS = "ExplicitZeros"
"""Whether a route's weights of 0 are not omitted ones. Other programs ignore it."""


def _has_zero_weight(entry: ConfigEntry) -> bool:
    return entry.kind == HTTPRoute.KIND and HTTPRoute.of(entry).has_zero_weight()


def _config_entry_from_plain(plain: Any) -> ConfigEntryRequest:
    args = decode_record(plain)
    if _has_zero_weight(args.entry):
        _, body = unpack_record(plain)
        if not body.get(_EXPLICIT_ZEROS):
            return replace(args, has_ambiguous_zeros=True)
    return args


def _config_entry_to_plain(args: ConfigEntryRequest) -> bytes:
    entry = args.entry
    body: Plain = {
        "Datacenter": args.datacenter,
        "Entry": wire_entry(entry),
        "Op": args.op,
        "Token": args.token,
    }
    if _has_zero_weight(entry):
        body[_EXPLICIT_ZEROS] = not args.has_ambiguous_zeros
    return pack_parts(entry.kind, body, single_floats=single_floats(entry))


def _service_config_from_plain(plain: Any) -> ServiceConfigRequest:
    held = as_map(plain, "ServiceConfigRequest")
    if held.get("UpstreamServiceNames", ()) is None:
        # Even without upstreams, the field selects the format of the reply.
        held = held | {"UpstreamServiceNames": list[Any]()}
    return from_plain(held, ServiceConfigRequest)


# -- federation states

_state_query_fields = _set_fields(FederationStateQuery)
_ALWAYS_FROM_CONSUL = "UseCache"
"""A field that every read of Consul has (observed), and no read of pyconsul 0.11."""


def _swapped(args: FederationStateQuery) -> FederationStateQuery:
    """Consul routes this query by ``TargetDatacenter``, and 0.11 by ``Datacenter``."""
    return replace(
        args,
        datacenter=args.target_datacenter,
        target_datacenter=args.datacenter,
        is_from_consul=not args.is_from_consul,
    )


def _state_query_to_plain(args: FederationStateQuery) -> Plain:
    if not args.is_from_consul:
        return _state_query_fields(args)
    return _state_query_fields(_swapped(args)) | {_ALWAYS_FROM_CONSUL: False}


def _state_query_from_plain(plain: Any) -> FederationStateQuery:
    held = as_map(plain, "FederationStateQuery")
    args = replace(from_plain(held, FederationStateQuery), is_from_consul=False)
    is_swapped = _ALWAYS_FROM_CONSUL in held and args.datacenter
    return _swapped(args) if is_swapped else args


# -- intentions

_intention_query_fields = _set_fields(IntentionQueryRequest)


def _intention_query_to_plain(args: IntentionQueryRequest) -> Plain:
    """Keep a false ``WithSamenessGroups``, whose presence marks a current Consul."""
    plain = _intention_query_fields(args)
    if args.match is not None and args.match.with_sameness_groups is not None:
        plain["Match"]["WithSamenessGroups"] = args.match.with_sameness_groups
    return plain


# -- methods without arguments


def _nothing(args: Any) -> Plain:
    return {}


def _empty_from_plain(plain: Any) -> EmptyRequest:
    as_map(plain, "arguments")
    return EmptyRequest()


# -- passthrough methods of unimplemented features


def _passed_to_plain(args: PassthroughRequest) -> Plain:
    return args.plain


def _passed_from_plain(plain: Any) -> PassthroughRequest:
    held = as_map(plain, "arguments")
    return replace(from_plain({**held, "Plain": None}, PassthroughRequest), plain=held)


_BY_TYPE = {
    codec.kind: codec
    for codec in (
        Arguments(
            AutoConfigRequest,
            auto_config.request_to_plain,
            auto_config.request_from_plain,
        ),
        Arguments(ConfigEntryRequest, _config_entry_to_plain, _config_entry_from_plain),
        Arguments(FederationStateQuery, _state_query_to_plain, _state_query_from_plain),
        Arguments(
            IntentionQueryRequest,
            _intention_query_to_plain,
            _reader(IntentionQueryRequest),
            _always,
        ),
        Arguments(
            RegisterRequest, _register_to_plain, _reader(RegisterRequest), _always
        ),
        Arguments(PassthroughRequest, _passed_to_plain, _passed_from_plain),
        Arguments(
            ServiceConfigRequest,
            _set_fields(ServiceConfigRequest),
            _service_config_from_plain,
        ),
        Arguments(
            ServiceSpecificRequest,
            _set_fields(ServiceSpecificRequest),
            _service_from_plain,
        ),
        Arguments(SessionSpecificRequest, _session_to_plain, _session_from_plain),
        Arguments(TxnReadRequest, to_plain, _txn_read_from_plain, _has_no_intention),
        Arguments(TxnRequest, _txn_to_plain, _txn_from_plain, _has_no_intention),
    )
}
_NO_ARGUMENTS = Arguments(EmptyRequest, _nothing, _empty_from_plain)
_BY_METHOD = {
    "Coordinate.ListDatacenters": _NO_ARGUMENTS,
    "Internal.ServiceDump": Arguments(
        DCSpecificRequest, _set_fields(DCSpecificRequest), _service_dump_from_plain
    ),
    "Status.Ping": _NO_ARGUMENTS,
    "Status.RaftStats": _NO_ARGUMENTS,
}
"""Argument codecs by method name, which override the codec of the argument type."""


def argument_codec(method: Method) -> Arguments:
    """Return the codec for a method's arguments."""
    kind = method.args
    special = _BY_METHOD.get(method.name) or _BY_TYPE.get(kind)
    if special is not None:
        return special
    write = _set_fields(kind) if issubclass(kind, QueryOptions) else to_plain
    return Arguments(kind, write, _reader(kind), _always)
