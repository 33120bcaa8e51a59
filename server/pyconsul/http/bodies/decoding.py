"""The one normaliser of JSON request bodies: Go's habits.

Field names match without regard to case, ``null`` is the zero value, unknown
fields are refused by name, durations are text or nanoseconds, bytes are
base64, the last of repeated keys wins and data after the value is ignored.

A ``Shape`` says which fields an object may have and of which ``Kind`` they
are. ``decode(body, SHAPE)`` returns a dict with canonical names and checked
values, holding only what was given and not null; ``decode_as`` makes a record
of it. Both raise ``BadRequestError`` with the endpoint's prefix.

Errors name the types that Consul's have, such as ``structs.HealthCheck``, as
clients and their tests compare texts.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from copy import copy
from datetime import UTC, datetime
from typing import Any, NoReturn, TypeVar, cast

import msgspec

from pyconsul.types.durations import DurationError, parse_duration
from pyconsul.types.errors import BadRequestError
from pyconsul_client.formats.gobase64 import decode as decode_base64

T = TypeVar("T")

Kind = Callable[[Any, str], Any]
"""Checks a value: ``kind(value, "Struct.Field")``; raises ``DecodeError``."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_BELOW_MICROSECONDS = re.compile(r"\.\d{6}(\d{1,3})")
_MAX_INT = (1 << 63) - 1
_MAX_UINT = (1 << 64) - 1
_DIGITS_MAX = 400
"""Of an integer in a body: a number with more is infinite."""


class DecodeError(ValueError):
    """What is wrong with a body; the endpoint's prefix is put before it."""


_NUMBERS = ("int", "uint64", "time.Duration")


def _refuse(value: Any, where: str, go_type: str) -> NoReturn:
    if isinstance(value, bool):
        given = "bool"
    elif isinstance(value, str):
        given = "string"
    elif isinstance(value, int | float):
        # Go shows a number only where another one would do.
        given = f"number {value!r}" if go_type in _NUMBERS else "number"
    elif isinstance(value, list):
        given = "array"
    else:
        given = "object"
    raise DecodeError(
        f"json: cannot unmarshal {given} into Go struct field {where} of type {go_type}"
        if where
        else f"json: cannot unmarshal {given} into Go value of type {go_type}"
    )


def STRING(value: Any, where: str) -> str:
    """Accept text."""
    if not isinstance(value, str):
        _refuse(value, where, "string")
    return value


def BOOL(value: Any, where: str) -> bool:
    """Accept a boolean."""
    if not isinstance(value, bool):
        _refuse(value, where, "bool")
    return value


def INT(value: Any, where: str) -> int:
    """Accept a signed 64-bit number."""
    if isinstance(value, bool) or not isinstance(value, int) or abs(value) > _MAX_INT:
        _refuse(value, where, "int")
    return value


def UINT(value: Any, where: str) -> int:
    """Accept an unsigned 64-bit number."""
    if isinstance(value, bool) or not isinstance(value, int):
        _refuse(value, where, "uint64")
    if not 0 <= value <= _MAX_UINT:
        _refuse(value, where, "uint64")
    return value


def FLOAT(value: Any, where: str) -> float:
    """Accept a number."""
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        _refuse(value, where, "float64")
    try:
        return float(value)
    except OverflowError:
        raise DecodeError(f"json: number too large in field {where}") from None


def BYTES(value: Any, where: str) -> bytes:
    """Accept standard base64."""
    if not isinstance(value, str):
        _refuse(value, where, "[]uint8")
    try:
        return decode_base64(value)
    except ValueError as error:
        raise DecodeError(str(error)) from None


def DURATION(value: Any, where: str) -> int:
    """Accept a Go duration, or a number of nanoseconds (fractions cut)."""
    if isinstance(value, str):
        try:
            return parse_duration(value)
        except DurationError as error:
            raise DecodeError(str(error)) from None
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        _refuse(value, where, "time.Duration")
    return _whole(value, where)


def _whole(value: float, where: str) -> int:
    if not -float(_MAX_INT) <= value <= float(_MAX_INT):
        _refuse(value, where, "time.Duration")
    return int(value)


def TIME(value: Any, where: str) -> int:
    """Accept a time as RFC 3339 has it, as nanoseconds since 1970; year 1 is 0."""
    text = STRING(value, where)
    try:
        found = datetime.fromisoformat(text)
        if found.tzinfo is None or text[10:11] not in ("T", "t"):
            raise ValueError(text)
    except ValueError:
        raise DecodeError(f'parsing time "{text}": not as RFC 3339 has it') from None
    if found.year == 1:
        return 0
    since = found - _EPOCH
    # ``datetime`` knows no nanoseconds; a time that is given back has to be the same.
    below = _BELOW_MICROSECONDS.search(text)
    rest = since.microseconds * 1000 + (int(below[1].ljust(3, "0")) if below else 0)
    return (since.days * 86400 + since.seconds) * 10**9 + rest


def LOCK_DELAY(value: Any, where: str) -> int:
    """Accept a session's lock delay: a number below 1000 means seconds."""
    if isinstance(value, (int, float)) and not isinstance(value, bool):
        number = _whole(value, where)
        return number * 1_000_000_000 if number < 1000 else number
    return DURATION(value, where)


def ANY(value: Any, where: str) -> Any:
    """Accept everything as it is."""
    return value


_PLAIN: Mapping[Kind, str] = {
    STRING: "string",
    BOOL: "bool",
    INT: "int",
    UINT: "uint64",
    FLOAT: "float64",
    ANY: "interface {}",
}


class Named:
    """Another name for a kind's type; itself a ``Kind``."""

    def __init__(self, kind: Kind, go_type: str) -> None:
        self.go_type = go_type
        self._kind = kind
        self._refused = type_of(kind)

    def __call__(self, value: Any, where: str) -> Any:
        """Check a value; raises ``DecodeError``."""
        try:
            return self._kind(value, where)
        except DecodeError as error:
            end = f" of type {self._refused}"
            if not str(error).endswith(end):
                raise
            text = str(error).removesuffix(end)
            raise DecodeError(f"{text} of type {self.go_type}") from None


def type_of(kind: Kind) -> str:
    """Return the name of a kind's type in Go."""
    if isinstance(kind, Named | ListOf | MapOf | Shape):
        return kind.go_type
    return _PLAIN.get(kind, "struct")


class ListOf:
    """A list of a ``Kind``; itself one."""

    def __init__(self, kind: Kind) -> None:
        self.go_type = "[]" + type_of(kind)
        self._kind = kind
        self._zeros = [""] if kind is STRING else list[Any]()

    def __call__(self, value: Any, where: str) -> list[Any]:
        """Check a list; null is ``""`` among texts, and dropped elsewhere."""
        if not isinstance(value, list):
            _refuse(value, where, self.go_type)
        kind, items = self._kind, cast("list[Any]", value)
        return [
            one
            for item in items
            for one in (self._zeros if item is None else [kind(item, where)])
        ]


def list_of(kind: Kind) -> Kind:
    """Accept a list; null is ``""`` among texts, and dropped elsewhere."""
    return ListOf(kind)


class MapOf:
    """An object with any keys and values of a ``Kind``; itself one."""

    def __init__(self, kind: Kind, zero: Any) -> None:
        self.go_type = "map[string]" + type_of(kind)
        self._kind = kind
        self._zero = zero

    def __call__(self, value: Any, where: str) -> dict[str, Any]:
        """Check an object; raises ``DecodeError``."""
        if not isinstance(value, dict):
            _refuse(value, where, self.go_type)
        return {
            key: self._zero if item is None else self._kind(item, where)
            for key, item in cast("dict[str, Any]", value).items()
        }


def map_of(kind: Kind, zero: Any = "") -> Kind:
    """Accept an object with any keys; null values become ``zero``."""
    return MapOf(kind, zero)


class Shape:
    """An object's fields; itself a ``Kind``.

    ``fields`` maps canonical names to kinds, ``aliases`` further spellings to
    canonical names. ``ignore_unknown`` for the endpoints that do. ``nulls`` says
    what null means to fields whose default is not their zero value. ``go_type`` is
    the name that errors give it. ``opaque``: they name the field that it is in, and
    not its own.
    """

    def __init__(
        self,
        fields: Mapping[str, Kind],
        *,
        aliases: Mapping[str, str] | None = None,
        ignore_unknown: bool = False,
        nulls: Mapping[str, Any] | None = None,
        go_type: str = "struct",
        opaque: bool = False,
    ) -> None:
        self.fields = dict(fields)
        self.ignore_unknown = ignore_unknown
        self._nulls = dict(nulls or {})
        self.go_type = go_type
        self._struct = go_type.rpartition(".")[2] if "." in go_type else ""
        self._opaque = opaque
        self._names = {name.lower(): name for name in fields}
        for spelling, name in (aliases or {}).items():
            self._names[spelling.lower()] = name

    def called(self, go_type: str) -> Shape:
        """Return the same shape under another name."""
        other = copy(self)
        other.go_type = go_type
        other._struct = go_type.rpartition(".")[2]
        return other

    def __call__(self, value: Any, where: str) -> dict[str, Any]:
        """Check an object; raises ``DecodeError``."""
        if not isinstance(value, dict):
            _refuse(value, where, self.go_type)
        opaque = self._opaque and where
        inside = self._struct + where[where.find(".") :] if where else self._struct
        result: dict[str, Any] = {}
        for given, item in cast("dict[str, Any]", value).items():
            name = self._names.get(given.lower())
            if name is None:
                if given.lower() in ("namespace", "partition") and item in (
                    None,
                    "",
                    "default",
                ):
                    continue
                if self.ignore_unknown:
                    continue
                raise DecodeError(f'json: unknown field "{given}"')
            if item is None and name in self._nulls:
                result[name] = self._nulls[name]
            elif item is None:
                result.pop(name, None)
            else:
                result[name] = self.fields[name](
                    item, where if opaque else f"{inside}.{name}"
                )
        return result


def _constant(text: str) -> NoReturn:
    raise DecodeError(f"invalid character '{text[:1]}' looking for beginning of value")


def _integer(text: str) -> float:
    """Return an integer; one that no field can hold only as a float."""
    return int(text) if len(text) <= _DIGITS_MAX else float(text)


def _mended(value: Any) -> Any:
    """Return a value without lone surrogates, which are no text."""
    if isinstance(value, str):
        units = value.encode("utf-16-le", "surrogatepass")
        return units.decode("utf-16-le", "replace")
    if isinstance(value, list):
        return [_mended(item) for item in cast("list[Any]", value)]
    if isinstance(value, dict):
        given = cast("dict[str, Any]", value)
        return {_mended(key): _mended(item) for key, item in given.items()}
    return value


_TEXTS = re.compile(r'"(?:[^"\\]|\\.)*"')


def _where(problem: str, before: str) -> str:
    """Return where JSON ends being some, as Go words it, by Python's words for it."""
    if problem.startswith("Expecting property name"):
        return "looking for beginning of object key string"
    if problem.startswith("Expecting ':'"):
        return "after object key"
    if not problem.startswith("Expecting ','"):
        return "looking for beginning of value"
    inside: list[str] = []
    for sign in _TEXTS.sub("", before):
        if sign in "{[":
            inside.append(sign)
        elif sign in "}]":
            inside.pop()
    return "after array element" if inside[-1] == "[" else "after object key:value pair"


_lenient = json.JSONDecoder(parse_constant=_constant, parse_int=_integer)


def parse_json(body: bytes) -> Any:
    """Return the first JSON value of a body; raises ``DecodeError``."""
    try:
        return msgspec.json.decode(body)
    except ValueError:  # msgspec's own, text that is no UTF-8, and huge numbers
        pass
    except RecursionError:
        raise DecodeError("exceeded max depth") from None
    text = body.decode("utf-8", "replace").lstrip(" \t\r\n")
    if not text:
        raise DecodeError("EOF")
    try:
        return _mended(_lenient.raw_decode(text)[0])
    except json.JSONDecodeError as error:
        if error.pos >= len(text) or error.msg.startswith("Unterminated string"):
            raise DecodeError("unexpected EOF") from None
        where = _where(error.msg, text[: error.pos])
        raise DecodeError(f"invalid character '{text[error.pos]}' {where}") from None
    except RecursionError:
        raise DecodeError("exceeded max depth") from None


def decode(
    body: bytes, kind: Kind, prefix: str = "Request decode failed: "
) -> dict[str, Any]:
    """Return a body's fields by canonical name; a ``null`` body is empty."""
    return _decoded(body, kind, prefix, {})


def decode_list(
    body: bytes,
    kind: Kind,
    prefix: str = "Request decode failed: ",
    go_type: str = "",
) -> list[Any]:
    """Return a body that is a list of ``kind``; a ``null`` body is empty."""
    items = list_of(kind)
    return _decoded(body, Named(items, go_type) if go_type else items, prefix, [])


def _decoded(body: bytes, kind: Kind, prefix: str, empty: Any) -> Any:
    try:
        value = parse_json(body)
        return empty if value is None else kind(value, "")
    except DecodeError as error:
        raise BadRequestError(prefix + str(error)) from None


def decode_as(
    body: bytes, kind: Kind, record: type[T], prefix: str = "Request decode failed: "
) -> T:
    """Return a body as a record with wire names."""
    return build(decode(body, kind, prefix), record, prefix)


def build(fields: Any, record: type[T], prefix: str = "Request decode failed: ") -> T:
    """Make a record of normalised fields."""
    try:
        return msgspec.convert(fields, record)
    except msgspec.ValidationError as error:
        raise BadRequestError(prefix + str(error)) from None
