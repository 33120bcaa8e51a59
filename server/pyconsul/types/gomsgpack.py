"""Go's msgpack dialect: the one module that knows it.

Consul writes the old specification of msgpack: text and bytes are both "raw"
(no ``bin``, no ``str8``), structures are maps with sorted keys, nil stands for
nil slices, maps and pointers. Text need not be UTF-8; bytes that are not are
kept through ``surrogateescape``, so that any raw survives a round trip.

A structure's fields come from the records themselves (wire names, defaults);
``_EXTRA`` adds what Go writes and our records leave out.
"""

from __future__ import annotations

import re
import types
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter, itemgetter
from typing import Any, TypeVar, Union, cast, get_args, get_origin, get_type_hints

import msgpack as _untyped  # pyright: ignore[reportMissingTypeStubs]
import msgspec

from pyconsul.types.config_entries import Field
from pyconsul.types.errors import BadRequestError
from pyconsul.types.gotime import Time, read_time, write_time
from pyconsul.types.messages import RegisterRequest
from pyconsul.types.proxy_config import (
    CONNECT,
    PROXY,
    BlockError,
    checked,
    complete_block,
    reduce_block,
)
from pyconsul.types.records import HealthCheckDefinition, NodeService, Session

msgpack: Any = _untyped  # it has no type stubs

T = TypeVar("T", bound=msgspec.Struct)
Plain = dict[str, Any]
_Convert = Callable[[Any], Any]

ZERO_PROXY: Plain = complete_block(PROXY, {})
ZERO_CONNECT: Plain = complete_block(CONNECT, {})

# What Go writes and our records do not hold.
_EXTRA: dict[type, Plain] = {
    RegisterRequest: {"CreateIndex": 0, "ModifyIndex": 0},
    Session: {"Checks": None},
}
# Structures that Go holds by value, and we as a map or ``None``.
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
"""Fields that Go holds unsigned; all other integers are signed."""


class MsgpackError(BadRequestError):
    """The bytes are not msgpack, or not of the wanted structure."""


_PREFIX = "msgpack decode error: "


def pack(value: Any, *, single_floats: bool = False) -> bytes:
    """Encode plain values (dicts keep their order); ``bytes`` become raw."""
    return cast(
        bytes,
        msgpack.packb(
            value,
            use_bin_type=False,
            unicode_errors="surrogateescape",
            use_single_float=single_floats,
        ),
    )


def kept_packer() -> Callable[[Any], bytes]:
    """Return a ``pack`` of half the price, for one thread and small values."""
    packer = msgpack.Packer(use_bin_type=False, unicode_errors="surrogateescape")
    return cast(Callable[[Any], bytes], packer.pack)


def unpack(data: bytes | memoryview) -> Any:
    """Decode one value; raws become ``str``. Raises ``MsgpackError``."""
    try:
        return _unpackb(
            data, raw=False, unicode_errors="surrogateescape", strict_map_key=False
        )
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise MsgpackError(f"msgpack decode error: {error}") from error


_unpackb: Callable[..., Any] = msgpack.unpackb


def unpack_stream(chunks: Iterable[bytes], limit: int) -> Iterator[Any]:
    """Yield the values of concatenated msgpack; ``limit`` bounds one value.

    Raises ``MsgpackError`` for malformed input, and for input that ends inside
    a value.
    """
    unpacker = msgpack.Unpacker(
        raw=False,
        unicode_errors="surrogateescape",
        strict_map_key=False,
        max_buffer_size=limit,
    )
    fed = 0
    try:
        for chunk in chunks:
            # Small feeds: the limit is on a value, not on the caller's slices.
            for start in range(0, len(chunk), 1 << 16):
                piece = chunk[start : start + (1 << 16)]
                fed += len(piece)
                unpacker.feed(piece)
                yield from cast(Iterator[Any], unpacker)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise MsgpackError(f"msgpack decode error: {error}") from error
    if unpacker.tell() != fed:
        raise MsgpackError("msgpack decode error: unexpected end of data")


def raw_bytes(text: str | bytes | None) -> bytes:
    """Return a raw's bytes as they stood on the wire."""
    if text is None:
        return b""
    if isinstance(text, bytes):
        return text
    return text.encode("utf-8", "surrogateescape")


_NOT_UTF8 = re.compile("[\udc80-\udcff]")


def replace_invalid_utf8(text: str) -> str:
    """Return text as Go shows it: with U+FFFD for each byte that is no UTF-8."""
    return text if text.isascii() else _NOT_UTF8.sub("\ufffd", text)


def encode(value: msgspec.Struct) -> bytes:
    """Encode a record or request as Go would."""
    return pack(to_plain(value))


def decode(data: bytes | memoryview, kind: type[T]) -> T:
    """Decode a structure; unknown keys are ignored, missing ones are zero."""
    return from_plain(unpack(data), kind)


def to_plain(value: msgspec.Struct) -> Plain:
    """Return the map Go writes: wire names, sorted."""
    kind = value.__class__
    write = _writers.get(kind)
    if write is None:
        write = _writers[kind] = _make_writer(kind)
    return write(value)


def from_plain(plain: Any, kind: type[T]) -> T:
    """Build a structure from an unpacked map; raises ``MsgpackError``."""
    read = _readers.get(kind)
    return (_reader(kind) if read is None else read)(plain)


_writers: dict[type, Callable[[Any], Plain]] = {}
_readers: dict[type, _Convert] = {}


def _make_writer(kind: type) -> Callable[[Any], Plain]:
    """Return what makes a structure's map.

    All fields are copied at once; then only those are looked at that Go may write
    in another way than they are held here.
    """
    hints = get_type_hints(kind)
    names: dict[str, str] = {}
    blocks: list[tuple[str, tuple[Field, ...], Plain]] = []
    others: list[tuple[str, _Convert, bool]] = []
    for field in msgspec.structs.fields(kind):
        wire = field.encode_name
        if wire == "PassingOnly":
            continue  # ours, not on the wire
        names[wire] = field.name
        never_none = field.default_factory is not msgspec.NODEFAULT
        if (kind, wire) in _BLOCKS:
            blocks.append((wire, *_BLOCKS[kind, wire]))
        elif (convert := _writes(hints[field.name])) is not None:
            others.append((wire, convert, never_none))
    template = dict(sorted((_EXTRA.get(kind, {}) | dict.fromkeys(names)).items()))
    held = _getter(attrgetter, tuple(names.values()))

    def write(value: Any) -> Plain:
        plain = template.copy()
        plain.update(zip(names, held(value), strict=True))
        for wire, fields, zero in blocks:
            found = plain[wire]
            plain[wire] = complete_block(fields, found) if found else zero
        for wire, convert, never_none in others:
            found = plain[wire]
            if found is not None:
                plain[wire] = convert(found) if found or not never_none else None
        return plain

    return write


def _getter(
    kind: Callable[..., Callable[[Any], Any]], names: tuple[str, ...]
) -> Callable[[Any], tuple[Any, ...]]:
    """Return what gets several items or attributes at once, as a tuple."""
    if len(names) > 1:
        return kind(*names)
    each = [kind(name) for name in names]
    return lambda value: tuple([get(value) for get in each])


def _writes(hint: Any) -> _Convert | None:
    """Return what Go makes of a field's value; ``None``: what it is."""
    if get_origin(hint) in (Union, types.UnionType):
        hint = next(a for a in get_args(hint) if a is not type(None))
    if hint in _SCALARS:
        return None
    if hint is Time:
        return write_time
    if isinstance(hint, type) and issubclass(hint, msgspec.Struct):
        return to_plain
    if all(part in _SCALARS for part in get_args(hint) or (Any,)):
        return get_origin(hint)  # a copy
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
        return None  # Go holds no bytes as a nil slice
    return value


def _reader(kind: type) -> _Convert:
    found = _readers.get(kind)
    if found is None:
        found = _readers[kind] = _make_reader(kind)
    return found


def _make_reader(kind: type) -> _Convert:
    """Return what builds a structure; text and numbers are taken without a call."""
    hints = get_type_hints(kind)
    fields: list[tuple[str, str, Any, _Convert]] = []
    for field in msgspec.structs.fields(kind):
        wire, hint = field.encode_name, hints[field.name]
        block = _BLOCKS.get((kind, wire))
        if block is not None:
            convert = _block(*block, wire)
        elif hint is int and wire in _UNSIGNED:
            convert = _unsigned
        else:
            convert = _converter(hint)
        fields.append((wire, field.name, _class_of(hint), convert))
    wires = tuple(wire for wire, *_ in fields)
    take = _getter(itemgetter, wires)

    def read(plain: Any) -> Any:
        if not isinstance(plain, dict):
            raise MsgpackError(f"msgpack decode error: {kind.__name__} is no map")
        try:
            found = take(plain)
        except KeyError:
            found = tuple(map(cast(Plain, plain).get, wires))
        values: dict[str, Any] = {}
        for (wire, name, known, convert), value in zip(fields, found, strict=True):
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
                raise _within(kind, wire, error) from None
        return kind(**values)

    if kind is HealthCheckDefinition:
        # Nearly all definitions are empty, and have many fields.
        empty = HealthCheckDefinition()
        zero = to_plain(empty)
        return lambda plain: empty if plain == zero else read(plain)
    if kind is Session:
        return lambda plain: read(_with_node_checks(plain))
    return read


def _with_node_checks(plain: Any) -> Any:
    """Add the old form's ``Checks`` of a session to its ``NodeChecks``.

    Agents of Consul 1.7 send both, and mean all of them (observed).
    """
    if not isinstance(plain, dict):
        return plain
    session = cast(Plain, plain)
    old, checks = session.get("Checks"), session.get("NodeChecks")
    if old is None:
        return session
    if checks and isinstance(checks, list) and isinstance(old, list):
        held = cast("list[Any]", checks)
        old = [*held, *(one for one in cast("list[Any]", old) if one not in held)]
    return session | {"NodeChecks": old}


def _class_of(hint: Any) -> type | None:
    """Return the class of values that a field takes as they come."""
    if get_origin(hint) in (Union, types.UnionType):
        hint = next(a for a in get_args(hint) if a is not type(None))
    return hint if hint in _SCALARS else None


def _within(kind: type, wire: str, error: MsgpackError) -> MsgpackError:
    """Return the error with the field's name in front, innermost last."""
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
    """Return a map of anything that JSON can show, in its order."""
    try:
        checked(_expect(dict, value), "map")
    except BlockError as error:
        raise MsgpackError(f"{_PREFIX}{error}") from None
    return value


def _same(value: Any) -> Any:
    return value


_BASIC: dict[Any, _Convert] = {
    str: _text,
    int: _integer,
    float: _number,
    bool: _boolean,
    bytes: _bytes,
    Time: _time,
    Any: _same,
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
        known = str if arguments[0] is str else None  # taken without a call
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
