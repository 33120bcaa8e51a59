"""Convert structs to and from protobuf messages.

A field declares its number as ``Annotated[TYPE, NUMBER]``. The type is ``str``,
``bytes``, an unsigned ``int``, ``bool``, ``Time``, ``dict[str, str]``, a struct, or a
list of strings or structs. Unknown fields are skipped, and a field without a number is
not part of the message.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Iterator
from functools import cache
from itertools import islice
from typing import Annotated, Any, NamedTuple, Union, get_args, get_origin

import msgspec

from pyconsul.lib import protobuf
from pyconsul.lib.protobuf import DecodeError
from pyconsul.types.gotime import Time

_SECOND = 1_000_000_000


class _Field(NamedTuple):
    attribute: str
    container: Any
    """``list``, ``dict`` or ``None``."""
    kind: Any


@cache
def _fields(struct: type[msgspec.Struct]) -> dict[int, _Field]:
    by_number: dict[int, _Field] = {}
    for info in msgspec.structs.fields(struct):
        if get_origin(info.type) is not Annotated:
            continue
        hint, number = get_args(info.type)
        if get_origin(hint) in (Union, types.UnionType):
            hint = get_args(hint)[0]
        container = get_origin(hint)
        kind = get_args(hint)[0] if container else hint
        by_number[number] = _Field(info.name, container, kind)
    return dict(sorted(by_number.items()))


def encode_struct(record: msgspec.Struct) -> bytes:
    """Encode a struct as a protobuf message."""
    parts: list[bytes] = []
    for number, field in _fields(type(record)).items():
        value = getattr(record, field.attribute)
        if not value:
            continue
        if field.container is dict:
            bodies = [
                protobuf.message(1, _body(key)) + protobuf.message(2, _body(value[key]))
                for key in sorted(value)
            ]
        elif field.container is list:
            bodies = map(_body, value)
        elif field.kind is int or field.kind is bool:
            parts.append(protobuf.number(number, value))
            continue
        else:
            bodies = [_body(value)]
        parts += (protobuf.message(number, body) for body in bodies)
    return b"".join(parts)


def _body(value: str | bytes | Time | msgspec.Struct) -> bytes:
    if isinstance(value, str):
        return value.encode("utf-8", "surrogateescape")
    if isinstance(value, int):
        seconds, nanoseconds = divmod(value, _SECOND)
        return protobuf.number(1, seconds) + protobuf.number(2, nanoseconds)
    return encode_struct(value) if isinstance(value, msgspec.Struct) else value


def decode_struct[S: msgspec.Struct](data: bytes, struct: type[S]) -> S:
    """Decode a protobuf message; raises ``DecodeError`` if it is malformed."""
    return _Decoder(sys.maxsize, "surrogateescape").struct(data, struct)


def decode_untrusted[S: msgspec.Struct](
    data: bytes, struct: type[S], max_fields: int
) -> S:
    """Decode like ``decode_struct``, but in bounded time and only valid UTF-8.

    ``max_fields`` includes the fields of nested messages.
    """
    try:
        return _Decoder(max_fields, "strict").struct(data, struct)
    except UnicodeDecodeError:
        raise DecodeError("a string is not valid UTF-8") from None


def unknown_fields(data: bytes, struct: type[msgspec.Struct]) -> Iterator[str]:
    """Yield the numbers of the non-empty fields that decoding skips, as in ``17.4``."""
    for number, value in protobuf.fields(data):
        field = _fields(struct).get(number)
        if field is None:
            if value:
                yield str(number)
        elif isinstance(value, bytes) and hasattr(field.kind, "__struct_fields__"):
            yield from (f"{number}.{at}" for at in unknown_fields(value, field.kind))


class _Decoder:
    def __init__(self, max_fields: int, errors: str) -> None:
        self._fields_left = max_fields
        self._errors = errors

    def _split(self, data: bytes) -> list[tuple[int, Any]]:
        if len(data) <= self._fields_left:
            fields = protobuf.fields(data)
        else:
            fields = [*islice(protobuf.each_field(data), self._fields_left + 1)]
        self._fields_left -= len(fields)
        if self._fields_left < 0:
            raise DecodeError("the message has too many fields")
        return fields

    def struct[S: msgspec.Struct](self, data: bytes, struct: type[S]) -> S:
        known, errors = _fields(struct), self._errors
        values: dict[str, Any] = {}
        for number, value in self._split(data):
            if (field := known.get(number)) is None:
                continue
            attribute, container, kind = field
            if (type(value) is int) is not (kind is int or kind is bool):
                raise DecodeError(f"the field {attribute} has another wire type")
            if container is dict:
                key, text = self._pair(value, b"") if value else (b"", b"")
                if attribute not in values:
                    values[attribute] = {}
                values[attribute][key.decode("utf-8", errors)] = text.decode(
                    "utf-8", errors
                )
                continue
            if kind is str:
                value = value.decode("utf-8", errors)
            elif kind is Time:
                seconds, nanoseconds = self._pair(value, 0)
                # Go's zero time has a negative number of seconds.
                value = 0 if seconds >> 63 else seconds * _SECOND + nanoseconds
            elif kind is bool:
                value = bool(value)
            elif kind is not int and kind is not bytes:
                value = self.struct(value, field.kind)
            if container is None:
                values[attribute] = value
            elif attribute in values:
                values[attribute].append(value)
            else:
                values[attribute] = [value]
        return struct(**values)

    def _pair[T: (bytes, int)](self, data: bytes, default: T) -> tuple[T, T]:
        """Return the fields 1 and 2 of a map entry or a timestamp."""
        parts = dict(self._split(data))
        first, second = parts.get(1, default), parts.get(2, default)
        if not type(first) is type(second) is type(default):
            raise DecodeError("a map entry or a timestamp has another wire type")
        return first, second
