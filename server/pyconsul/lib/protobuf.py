"""A minimal Protocol Buffers encoder and decoder.

A message is the concatenation of its encoded fields. Scalar fields with their default
value are omitted, as in proto3. Embedded messages are always written.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

_VARINT, _BYTES = 0, 2
_SIZE_OF_FIXED = {1: 8, 5: 4}
_BITS_64 = (1 << 64) - 1


class DecodeError(ValueError):
    """The bytes are not a valid protobuf message."""


def varint(value: int) -> bytes:
    """Encode an integer as a varint; negative values use 64-bit two's complement."""
    value &= _BITS_64
    found = bytearray()
    while value > 0x7F:
        found.append(value & 0x7F | 0x80)
        value >>= 7
    found.append(value)
    return bytes(found)


def number(field: int, value: int) -> bytes:
    """Encode an integer, boolean or enum field; 0 is omitted."""
    return varint(field << 3 | _VARINT) + varint(value) if value else b""


def message(field: int, body: bytes) -> bytes:
    """Encode an embedded message field."""
    return varint(field << 3 | _BYTES) + varint(len(body)) + body


def text(field: int, value: str) -> bytes:
    """Encode a string field; an empty string is omitted."""
    return message(field, value.encode("utf-8", "surrogateescape")) if value else b""


def texts(field: int, values: Iterable[str] | None) -> bytes:
    """Encode a repeated string field."""
    return b"".join(message(field, value.encode()) for value in values or ())


def mapping(field: int, pairs: Mapping[str, str | bytes] | None) -> bytes:
    """Encode a map field with string keys and string or message values."""
    found: list[bytes] = []
    for key, value in (pairs or {}).items():
        body = value.encode() if isinstance(value, str) else value
        found.append(message(field, message(1, key.encode()) + message(2, body)))
    return b"".join(found)


def decode(data: bytes) -> dict[int, int | bytes]:
    """Decode a protobuf message into a map from field number to value.

    If a field occurs more than once, its last value is kept. Raises ``DecodeError`` if
    the message is malformed.
    """
    found: dict[int, int | bytes] = {}
    at = 0
    while at < len(data):
        key, at = _read_varint(data, at)
        field, kind = key >> 3, key & 7
        if kind == _VARINT:
            found[field], at = _read_varint(data, at)
            continue
        if kind == _BYTES:
            size, at = _read_varint(data, at)
        elif kind in _SIZE_OF_FIXED:
            size = _SIZE_OF_FIXED[kind]
        else:
            raise DecodeError(f"field {field} has an unknown wire type")
        if at + size > len(data):
            raise DecodeError(f"field {field} is truncated")
        found[field] = data[at : at + size]
        at += size
    return found


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    value = shift = 0
    while at < len(data) and shift < 70:
        byte = data[at]
        at += 1
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            return value & _BITS_64, at
    raise DecodeError("unterminated varint")
