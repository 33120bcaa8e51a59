"""Encode and decode records in the msgpack dialect of Consul's Go servers.

Consul uses the old msgpack specification, in which strings and bytes both have the
"raw" type and there is no ``bin`` or ``str8``. Structs are maps with sorted keys, and
nil represents nil slices, maps and pointers. Strings need not be UTF-8. Invalid bytes
are preserved with ``surrogateescape``, so any raw value survives a round trip.

A struct's wire names and defaults come from its record class. Fields that Go writes but
the record class lacks are listed in ``_EXTRA``. A field with ``Trait.NEWER`` is written
only if it is set, so other records have the same encoding as in Consul 1.10.
"""

from __future__ import annotations

import contextlib
import re
import types
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from operator import itemgetter
from typing import Any, Union, cast, get_args, get_origin, get_type_hints

import msgpack as _untyped  # pyright: ignore[reportMissingTypeStubs]
import msgspec
from msgspec.structs import FieldInfo

from pyconsul.types.errors import BadRequestError
from pyconsul.types.field_table import newer_fields
from pyconsul.types.gotime import Time, read_time, write_time
from pyconsul.types.messages import RegisterRequest
from pyconsul.types.proxy_config import (
    CONNECT,
    PROXY,
    BlockError,
    reduce_block,
    validate_free_form,
)
from pyconsul.types.records import HealthCheckDefinition, NodeService, Session
from pyconsul.types.typed_decoder import TypedDecoders
from pyconsul.types.wire_fields import Field, fill_zero_values

msgpack: Any = _untyped  # it has no type stubs

Plain = dict[str, Any]
_Convert = Callable[[Any], Any]

ZERO_PROXY: Plain = fill_zero_values(PROXY, {})
ZERO_CONNECT: Plain = fill_zero_values(CONNECT, {})

# Fields that Go writes and the records omit.
_EXTRA: dict[type, Plain] = {
    RegisterRequest: {"CreateIndex": 0, "ModifyIndex": 0},
    Session: {"Checks": None},
}
# Structs that Go stores by value and the records store as a dict or ``None``.
_BLOCKS: dict[tuple[type, str], tuple[tuple[Field, ...], Plain]] = {
    (NodeService, "Proxy"): (PROXY, ZERO_PROXY),
    (NodeService, "Connect"): (CONNECT, ZERO_CONNECT),
}
_UNSIGNED = frozenset(
    (
        "ChoiceCount",
        "CreateIndex",
        "Flags",
        "Index",
        "LTime",
        "LastIndex",
        "LastTerm",
        "LockIndex",
        "MaxTrailingLogs",
        "MaximumRingSize",
        "MinQueryIndex",
        "MinQuorum",
        "MinimumRingSize",
        "ModifyIndex",
        "NumRetries",
        "OutputMaxSize",
        "PrimaryModifyIndex",
        "ReapIndex",
        "RelayFactor",
        "SerialNumber",
    )
)
"""The fields that are unsigned in Go; all other integers are signed."""


class MsgpackError(BadRequestError):
    """The data is not valid msgpack or does not have the expected structure."""


_PREFIX = "msgpack decode error: "


def pack(value: Any, *, single_floats: bool = False) -> bytes:
    """Encode dicts, lists and scalars as msgpack, keeping the order of dict keys.

    Both ``bytes`` and strings are encoded with the "raw" type of the old msgpack
    specification. If ``single_floats`` is true, floats use 32 bits instead of 64.
    """
    options = {"use_bin_type": False, "use_single_float": single_floats}
    try:
        return _Packer(buf_size=4096, **options).pack(value)
    except UnicodeEncodeError:
        # With an error handler, the packer copies every string, so it is half as fast.
        return _Packer(unicode_errors="surrogateescape", **options).pack(value)


def reusable_packer() -> Callable[[Any], bytes]:
    """Return a function that encodes like ``pack`` but is faster for small values.

    The function reuses one msgpack packer, so it is not thread-safe.
    """
    packer = _Packer(use_bin_type=False, buf_size=_PACKER_BYTES)

    def pack_again(value: Any) -> bytes:
        nonlocal packer
        try:
            encoded = packer.pack(value)
        except UnicodeEncodeError:
            encoded = pack(value)
        if len(encoded) > _MAX_PACKER_BYTES:  # Release the grown buffer.
            packer = _Packer(use_bin_type=False, buf_size=_PACKER_BYTES)
        return encoded

    return pack_again


_Packer: Any = msgpack.Packer
_PACKER_BYTES, _MAX_PACKER_BYTES = 64 << 10, 1 << 20


def unpack(data: bytes | memoryview) -> Any:
    """Decode one msgpack value, with raw values as ``str``; raises ``MsgpackError``."""
    try:
        return _unpackb(
            data, raw=False, unicode_errors="surrogateescape", strict_map_key=False
        )
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise MsgpackError(f"msgpack decode error: {error}") from error


_unpackb: Callable[..., Any] = msgpack.unpackb


class MapKey(dict[Any, Any]):
    """A map that is the key of another map, as Go encodes a struct key."""

    def __hash__(self) -> int:  # pyright: ignore[reportIncompatibleVariableOverride]
        return hash(repr(self))


def unpack_any_keys(data: bytes) -> Any:
    """Decode like ``unpack``, but also accept maps as keys, which ``pack`` restores."""
    with contextlib.suppress(MsgpackError):
        return unpack(data)  # This is much faster, and such keys are rare.
    try:
        return _unpackb(
            data,
            unicode_errors="surrogateescape",
            strict_map_key=False,
            object_pairs_hook=_with_hashable_keys,
        )
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise MsgpackError(f"msgpack decode error: {error}") from error


def _with_hashable_keys(pairs: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    return {
        MapKey(cast(Plain, key)) if isinstance(key, dict) else key: value
        for key, value in pairs
    }


def unpack_stream(chunks: Iterable[bytes], limit: int) -> Iterator[Any]:
    """Yield the values of a msgpack stream; ``limit`` is one value's maximum size.

    Raises ``MsgpackError`` for malformed or truncated input.
    """
    return map(unpack, split_values(chunks, limit))


def split_values(chunks: Iterable[bytes], limit: int) -> Iterator[bytes]:
    """Split a msgpack stream like ``unpack_stream``, but yield encoded values."""
    unpacker = msgpack.Unpacker(max_buffer_size=limit)
    skip, tell = unpacker.skip, unpacker.tell
    pending, offset = bytearray(), 0
    for chunk in chunks:
        # Small pieces make the limit apply to values and not to chunks.
        for at in range(0, len(chunk), 1 << 16):
            piece = chunk[at : at + (1 << 16)]
            pending += piece
            start = 0
            try:
                unpacker.feed(piece)
                while True:
                    skip()
                    end = tell() - offset
                    yield bytes(pending[start:end])
                    start = end
            except msgpack.exceptions.OutOfData:
                del pending[:start]
                offset += start
            except (ValueError, msgpack.exceptions.UnpackException) as error:
                raise MsgpackError(f"msgpack decode error: {error}") from error
            if len(pending) > limit:
                raise MsgpackError("msgpack decode error: a value is too large")
    if pending:
        raise MsgpackError("msgpack decode error: unexpected end of data")


def raw_bytes(text: str | bytes | None) -> bytes:
    """Return the original bytes of a msgpack string that ``unpack`` decoded as text."""
    if text is None:
        return b""
    if isinstance(text, bytes):
        return text
    return text.encode("utf-8", "surrogateescape")


_NOT_UTF8 = re.compile("[\ud800-\udfff]")


def replace_invalid_utf8(text: str) -> str:
    """Replace each invalid UTF-8 byte with U+FFFD, as Go's output does."""
    return text if text.isascii() else _NOT_UTF8.sub("\ufffd", text)


def encode(value: msgspec.Struct) -> bytes:
    """Encode a record or request in the msgpack format that Consul's servers use."""
    return pack(to_plain(value))


def decode[T: msgspec.Struct](data: bytes | memoryview, kind: type[T]) -> T:
    """Decode the msgpack ``data`` into an instance of the struct type ``kind``.

    Unknown keys are ignored, and missing fields get their default values.
    """
    decoded = _typed_decoders[kind](data)
    return from_plain(unpack(data), kind) if decoded is None else decoded


def try_decode[T: msgspec.Struct](data: bytes | memoryview, kind: type[T]) -> T | None:
    """Decode msgpack into the struct type ``kind``, using only the fast msgspec
    decoder.

    Return ``None`` if the data is invalid or the fast decoder cannot handle it. The
    caller must then fall back to ``unpack`` and ``from_plain``.
    """
    return _typed_decoders[kind](data)


def to_plain(value: msgspec.Struct) -> Plain:
    """Convert a struct to the dict that Go would encode, with sorted wire names."""
    return _writers[value.__class__](value)


def from_plain[T: msgspec.Struct](plain: Any, kind: type[T]) -> T:
    """Convert a decoded msgpack map to the struct type ``kind``.

    Raises ``MsgpackError`` if the map does not match the type.
    """
    read = _readers.get(kind)
    try:
        return (_reader(kind) if read is None else read)(plain)
    except RecursionError:
        raise MsgpackError(f"{_PREFIX}nested too deeply") from None


class _Writers(dict[type, Callable[[Any], Plain]]):
    def __missing__(self, kind: type) -> Callable[[Any], Plain]:
        write = self[kind] = _make_writer(kind)
        return write


_writers = _Writers()
_readers: dict[type, _Convert] = {}


def _make_writer(kind: type) -> Callable[[Any], Plain]:
    """Build the function that converts a struct of this type to its wire dict.

    The function is compiled from the struct's definition, as ``dataclasses`` does,
    because a dict literal is three times as fast as a loop over the fields.
    """
    hints = get_type_hints(kind)
    scope: dict[str, Any] = {"writers": _writers}
    values = {wire: repr(value) for wire, value in _EXTRA.get(kind, {}).items()}
    for field in msgspec.structs.fields(kind):
        wire, name = field.encode_name, field.name
        if wire == "PassingOnly":
            continue  # This field is internal and is not sent.
        value, call = f"value.{name}", f"write_{name}(value.{name})"
        if (kind, wire) in _BLOCKS:
            fields, scope[f"zero_{name}"] = _BLOCKS[kind, wire]
            scope[f"write_{name}"] = partial(fill_zero_values, fields)
            value = f"{call} if {value} else zero_{name}"
        elif hints[name] is bytes:
            value = f"{value} or None"  # Go encodes empty bytes as a nil slice.
        elif (convert := _writer_for(hints[name])) is not None:
            scope[f"write_{name}"] = convert
            if convert is to_plain:
                call = f"writers[{value}.__class__]({value})"
            never_none = field.default_factory is not msgspec.NODEFAULT
            is_set = value if never_none else f"{value} is not None"
            value = f"{call} if {is_set} else None"
        values[wire] = value

    def literal(wires: Iterable[str]) -> str:
        return "{" + ", ".join(f"{w!r}: {values[w]}" for w in sorted(wires)) + "}"

    newer = {field.name: f"value.{field.attribute}" for field in newer_fields(kind)}
    lines = [
        "def write(value):",
        f"if not ({' or '.join(newer.values()) or False}):",
        f"    return {literal(values.keys() - newer.keys())}",
        f"plain = {literal(values)}",
        *(f"if not {value}: del plain[{wire!r}]" for wire, value in newer.items()),
        "return plain",
    ]
    source = "\n    ".join(lines)
    exec(compile(source, f"<writer of {kind.__name__}>", "exec"), scope)
    return scope["write"]


def _getter(
    kind: Callable[..., Callable[[Any], Any]], names: tuple[str, ...]
) -> Callable[[Any], tuple[Any, ...]]:
    """Return a function that reads the keys ``names`` of a dict as a tuple.

    ``kind`` builds the underlying getter, and is ``itemgetter`` or a function like it.
    The result is a tuple even for a single name, where ``itemgetter`` would give a bare
    value.
    """
    if len(names) > 1:
        return kind(*names)
    each = [kind(name) for name in names]
    return lambda value: tuple([get(value) for get in each])


def _writer_for(hint: Any) -> _Convert | None:
    """Return the function that converts values of the type ``hint`` for the wire.

    Return ``None`` if such values can be encoded unchanged.
    """
    if get_origin(hint) in (Union, types.UnionType):
        hint = next(a for a in get_args(hint) if a is not type(None))
    if hint in _SCALARS:
        return None
    if hint is Time:
        return write_time
    if isinstance(hint, type) and issubclass(hint, msgspec.Struct):
        return to_plain
    if all(part in _SCALARS for part in get_args(hint) or (Any,)):
        return get_origin(hint)  # A shallow copy is enough.
    item = get_args(hint)[0] if get_origin(hint) is list else None
    if isinstance(item, type) and issubclass(item, msgspec.Struct):
        return lambda items: [
            _writers[item](element) if element.__class__ is item else _plain(element)
            for element in items
        ]
    return _plain


_INT_MAX = (1 << 63) - 1
_SCALARS = frozenset({str, int, bool, float})


def _plain(value: Any) -> Any:
    if isinstance(value, msgspec.Struct):
        return to_plain(value)
    if isinstance(value, list):
        return [_plain(item) for item in cast(list[Any], value)]
    if isinstance(value, dict):
        return {key: _plain(item) for key, item in cast(Plain, value).items()}
    if value == b"":
        return None  # Go encodes empty bytes as a nil slice.
    return value


def _reader(kind: type) -> _Convert:
    reader = _readers.get(kind)
    if reader is None:
        reader = _readers[kind] = _make_reader(kind)
    return reader


def _make_reader(kind: type) -> _Convert:
    """Build the function that decodes a struct, with a fast path for scalars."""
    hints = get_type_hints(kind)
    fields: list[tuple[str, str, Any, _Convert]] = []
    for field in msgspec.structs.fields(kind):
        wire, hint = field.encode_name, hints[field.name]
        convert = _field_converter(kind, wire, hint)
        fields.append((wire, field.name, _scalar_type(hint), convert))
    wires = tuple(wire for wire, *_ in fields)
    take = _getter(_optional_items if newer_fields(kind) else itemgetter, wires)

    def read(plain: Any) -> Any:
        if not isinstance(plain, dict):
            raise MsgpackError(f"msgpack decode error: {kind.__name__} is not a map")
        try:
            row = take(plain)
        except KeyError:
            row = tuple(map(cast(Plain, plain).get, wires))
        values: dict[str, Any] = {}
        for (wire, name, known, convert), value in zip(fields, row, strict=True):
            if value is None:
                continue
            if value.__class__ is known and (
                known is not int or 0 <= value <= _INT_MAX
            ):
                values[name] = value
                continue
            try:
                values[name] = convert(value)
            except MsgpackError as error:
                raise _with_field_name(kind, wire, error) from None
        return kind(**values)

    # A type with a special case here must be in ``_IRREGULAR`` or ``_LEGACY``.
    if kind is HealthCheckDefinition:
        # Nearly all definitions are empty, and have many fields.
        empty = HealthCheckDefinition()
        zero = to_plain(empty)
        return lambda plain: empty if plain == zero else read(plain)
    if kind is Session:
        return lambda plain: read(_with_node_checks(plain))
    return read


def _field_converter(kind: type, wire: str, hint: Any) -> _Convert:
    block = _BLOCKS.get((kind, wire))
    if block is not None:
        return _block(*block, wire)
    return _unsigned if hint is int and wire in _UNSIGNED else _converter(hint)


def _field_decoder(kind: type, field: FieldInfo) -> Callable[[bytes], Any]:
    hint = get_type_hints(kind)[field.name]
    convert = _field_converter(kind, field.encode_name, hint)
    return lambda data: convert(unpack(data))


_IRREGULAR = (HealthCheckDefinition,)
_LEGACY: dict[type, str] = {Session: "Checks"}
_typed_decoders = TypedDecoders(
    _field_decoder, _UNSIGNED, _IRREGULAR, MsgpackError, _LEGACY
)


def _optional_items(*keys: str) -> Callable[[Plain], Any]:
    """Return a getter like ``itemgetter`` that gives ``None`` for a missing key."""
    if len(keys) == 1:
        return lambda plain: plain.get(keys[0])
    return lambda plain: tuple(map(plain.get, keys))


def _with_node_checks(plain: Any) -> Any:
    """Merge a session's legacy ``Checks`` field into its ``NodeChecks``.

    Consul 1.7 agents were observed to send both fields. The session then depends on the
    checks in both lists.
    """
    if not isinstance(plain, dict):
        return plain
    session = cast(Plain, plain)
    old, checks = session.get("Checks"), session.get("NodeChecks")
    if old is None:
        return session
    if checks and isinstance(checks, list) and isinstance(old, list):
        node_checks = cast("list[Any]", checks)
        old = [
            *node_checks,
            *(check for check in cast("list[Any]", old) if check not in node_checks),
        ]
    return session | {"NodeChecks": old}


def _scalar_type(hint: Any) -> type | None:
    """Return ``str``, ``int``, ``bool`` or ``float`` if the type hint is that scalar.

    Optional scalars also count. Returns ``None`` for any other type hint.
    """
    if get_origin(hint) in (Union, types.UnionType):
        hint = next(a for a in get_args(hint) if a is not type(None))
    return hint if hint in _SCALARS else None


def _with_field_name(kind: type, wire: str, error: MsgpackError) -> MsgpackError:
    """Return a copy of a decoding error that says in which field it occurred.

    ``kind`` is the struct type, and ``wire`` is the field's name in the msgpack map.
    """
    what = str(error).removeprefix(_PREFIX)
    return MsgpackError(f"{_PREFIX}{kind.__name__}.{wire}: {what}")


def _block(fields: tuple[Field, ...], zero: Plain, wire: str) -> _Convert:
    def convert(value: Any) -> Plain | None:
        if value == zero:
            return None
        try:
            return reduce_block(fields, value, wire) or None
        except BlockError as error:
            raise MsgpackError(f"{_PREFIX}{error}") from None

    return convert


def _expect(kind: type, value: Any) -> Any:
    if not isinstance(value, kind):
        raise MsgpackError(
            f"msgpack decode error: {type(value).__name__} for {kind.__name__}"
        )
    return value


def _integer(value: Any) -> int:
    if value.__class__ is not int:
        raise MsgpackError(f"msgpack decode error: {type(value).__name__} for int")
    if value > _INT_MAX:
        raise MsgpackError(f"msgpack decode error: {value} overflows int")
    return value


def _unsigned(value: Any) -> int:
    if value.__class__ is not int:
        raise MsgpackError(f"msgpack decode error: {type(value).__name__} for uint")
    if value < 0:
        raise MsgpackError(f"msgpack decode error: {value} for uint")
    return value


def _text(value: Any) -> str:
    return _expect(str, value)


def _number(value: Any) -> float:
    if value.__class__ is int or value.__class__ is float:
        return float(value)
    raise MsgpackError(f"msgpack decode error: {type(value).__name__} for float")


def _boolean(value: Any) -> bool:
    return _expect(bool, value)


def _bytes(value: Any) -> bytes:
    return raw_bytes(value if isinstance(value, bytes) else _text(value))


def _time(value: Any) -> Time:
    try:
        return read_time(_bytes(value))
    except ValueError as error:
        raise MsgpackError(f"{_PREFIX}{error}") from None


def _free_form(value: Any) -> Plain:
    """Validate that a map holds only JSON-compatible values; return it unchanged."""
    try:
        validate_free_form(_expect(dict, value), "map")
    except BlockError as error:
        raise MsgpackError(f"{_PREFIX}{error}") from None
    return value


_BASIC: dict[Any, _Convert] = {
    str: _text,
    int: _integer,
    float: _number,
    bool: _boolean,
    bytes: _bytes,
    Time: _time,
    Any: lambda value: value,
}


def _converter(hint: Any) -> _Convert:
    basic = _BASIC.get(hint)
    if basic is not None:
        return basic
    origin = get_origin(hint)
    arguments = get_args(hint)
    if origin in (Union, types.UnionType):
        return _converter(next(a for a in arguments if a is not type(None)))
    if origin is list:
        item = _converter(arguments[0])
        known = str if arguments[0] is str else None  # Strings need no conversion call.
        return lambda value: [
            v if v.__class__ is known else item(v)
            for v in _expect(list, value)
            if v is not None
        ]
    if origin is dict:
        if arguments[1] is Any:
            return _free_form
        part = _converter(arguments[1])
        known = str if arguments[1] is str else None
        return lambda value: {
            k if k.__class__ is str else _text(k): v
            if v.__class__ is known
            else part(v)
            for k, v in _expect(dict, value).items()
        }
    return _reader(hint)
