"""Decoding of JSON request bodies with the same rules as Go.

- Field names are case-insensitive, and unknown fields are rejected.
- ``null`` means the zero value of the field's type.
- Durations are strings or nanoseconds, and bytes are base64.
- If a key occurs more than once, its last value is used.
- Data after the first JSON value is ignored.

A ``Shape`` object lists the fields of a JSON object and a validator for each field.
Given a body and a ``Shape``, ``decode`` returns a dict of the validated non-null
fields, and ``decode_as`` returns a msgspec struct. Both functions raise
``BadRequestError`` for an invalid body, with a message prefix that the endpoint
chooses.

Error messages use Consul's type names, such as ``structs.HealthCheck``, because clients
and their tests compare the messages.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from copy import copy
from datetime import UTC, datetime
from typing import Any, NoReturn, cast

import msgspec

from pyconsul.types.durations import DurationError, parse_duration
from pyconsul.types.errors import BadRequestError
from pyconsul_support.formats.gobase64 import decode as decode_base64
from pyconsul_support.limits import Limit

Kind = Callable[[Any, str], Any]
"""A validator: a function that checks and converts one JSON value.

It is called as ``kind(value, "Struct.Field")``, where the second argument names the
field in errors. It raises ``DecodeError`` if the value is invalid.
"""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_BELOW_MICROSECONDS = re.compile(r"\.\d{6}(\d{1,3})")
_MAX_INT = (1 << 63) - 1
_MAX_UINT = (1 << 64) - 1
_DIGITS_MAX = 400
"""Maximum digits of an integer in a body. A longer integer is read as infinity."""
DEPTH_MAX = Limit(100, "json_depth")
"""Nesting depth of a JSON request body; a deeper body gets status 400."""
ITEMS_MAX = Limit(100_000, "json_items")
"""Object fields and array items in a JSON request body; with more, the request gets
status 400.
"""
_TOO_MANY_ITEMS = f"the body has more than {ITEMS_MAX} fields and items"
_UNCOUNTED_BYTES = 512 << 10
_CONTAINERS = frozenset[type]({dict, list})
_NOT_STRUCTURE = bytes(set(range(256)) - set(b",[{"))


class DecodeError(ValueError):
    """A request body is invalid. The caller adds the endpoint's message prefix."""


_NUMBERS = ("int", "uint64", "time.Duration")


def _raise_type_error(value: Any, where: str, go_type: str) -> NoReturn:
    if isinstance(value, bool):
        given = "bool"
    elif isinstance(value, str):
        given = "string"
    elif isinstance(value, int | float):
        # Go includes the value only if the target type is numeric.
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
    """Return ``value`` if it is a JSON string; ``where`` names the field in errors."""
    if not isinstance(value, str):
        _raise_type_error(value, where, "string")
    return value


def BOOL(value: Any, where: str) -> bool:
    """Return ``value`` if it is a JSON boolean; ``where`` names the field in errors."""
    if not isinstance(value, bool):
        _raise_type_error(value, where, "bool")
    return value


def INT(value: Any, where: str) -> int:
    """Validate a signed 64-bit integer; ``where`` names the field in errors."""
    if isinstance(value, bool) or not isinstance(value, int) or abs(value) > _MAX_INT:
        _raise_type_error(value, where, "int")
    return value


def UINT(value: Any, where: str) -> int:
    """Validate an unsigned 64-bit integer; ``where`` names the field in errors."""
    if isinstance(value, bool) or not isinstance(value, int):
        _raise_type_error(value, where, "uint64")
    if not 0 <= value <= _MAX_UINT:
        _raise_type_error(value, where, "uint64")
    return value


def FLOAT(value: Any, where: str) -> float:
    """Validate a JSON number and return it as a float."""
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        _raise_type_error(value, where, "float64")
    try:
        return float(value)
    except OverflowError:
        raise DecodeError(f"json: number too large in field {where}") from None


def BYTES(value: Any, where: str) -> bytes:
    """Decode a standard base64 string to bytes."""
    if not isinstance(value, str):
        _raise_type_error(value, where, "[]uint8")
    try:
        return decode_base64(value)
    except ValueError as error:
        raise DecodeError(str(error)) from None


def DURATION(value: Any, where: str) -> int:
    """Convert a Go duration string or a number to whole nanoseconds."""
    if isinstance(value, str):
        try:
            return parse_duration(value)
        except DurationError as error:
            raise DecodeError(str(error)) from None
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        _raise_type_error(value, where, "time.Duration")
    return _to_nanoseconds(value, where)


def LONG_DURATION(value: Any, where: str) -> int:
    """Convert a duration of one of pyconsul's own fields, which accepts days."""
    if not isinstance(value, str):
        return DURATION(value, where)
    try:
        return parse_duration(value, days=True)
    except DurationError as error:
        raise DecodeError(str(error)) from None


def _to_nanoseconds(value: float, where: str) -> int:
    if not -float(_MAX_INT) <= value <= float(_MAX_INT):
        _raise_type_error(value, where, "time.Duration")
    return int(value)


def TIME(value: Any, where: str) -> int:
    """Convert an RFC 3339 time to Unix nanoseconds; Go's zero time (year 1) is 0."""
    text = STRING(value, where)
    try:
        parsed = datetime.fromisoformat(text)
        if parsed.tzinfo is None or text[10:11] not in ("T", "t"):
            raise ValueError(text)
    except ValueError:
        raise DecodeError(f'parsing time "{text}": not in RFC 3339 format') from None
    if parsed.year == 1:
        return 0
    since = parsed - _EPOCH
    # ``datetime`` has no nanoseconds, but the time must round-trip exactly.
    below = _BELOW_MICROSECONDS.search(text)
    rest = since.microseconds * 1000 + (int(below[1].ljust(3, "0")) if below else 0)
    return (since.days * 86400 + since.seconds) * 10**9 + rest


def LOCK_DELAY(value: Any, where: str) -> int:
    """Convert a session's lock delay to nanoseconds.

    The value is a duration string or a number. A number below 1000 is interpreted as
    seconds, and any other number as nanoseconds.
    """
    if isinstance(value, (int, float)) and not isinstance(value, bool):
        number = _to_nanoseconds(value, where)
        return number * 1_000_000_000 if number < 1000 else number
    return DURATION(value, where)


def ANY(value: Any, where: str) -> Any:
    """Return any JSON value without validation."""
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
    """A wrapper for a JSON value validator that changes the type name in its errors.

    ``Named(kind, go_type)`` validates values with the validator ``kind``, but its error
    messages show ``go_type`` as the expected Go type.
    """

    def __init__(self, kind: Kind, go_type: str) -> None:
        self.go_type = go_type
        self._kind = kind
        self._inner_type = type_of(kind)

    def __call__(self, value: Any, where: str) -> Any:
        """Validate a JSON value with the wrapped validator, or raise ``DecodeError``.

        ``where`` is the field name to show in the error message.
        """
        try:
            return self._kind(value, where)
        except DecodeError as error:
            end = f" of type {self._inner_type}"
            if not str(error).endswith(end):
                raise
            text = str(error).removesuffix(end)
            raise DecodeError(f"{text} of type {self.go_type}") from None


def type_of(kind: Kind) -> str:
    """Return the Go type name that errors show for the JSON validator ``kind``."""
    if isinstance(kind, Named | ListOf | MapOf | Shape):
        return kind.go_type
    return _PLAIN.get(kind, "struct")


class ListOf:
    """A validator for a JSON array whose items are of one ``Kind``."""

    def __init__(self, kind: Kind) -> None:
        self.go_type = "[]" + type_of(kind)
        self._kind = kind
        self._zeros = [""] if kind is STRING else list[Any]()

    def __call__(self, value: Any, where: str) -> list[Any]:
        """Validate a JSON array and return its items.

        A null item becomes ``""`` in an array of strings and is dropped from other
        arrays. ``where`` is the field name to show in error messages.
        """
        if not isinstance(value, list):
            _raise_type_error(value, where, self.go_type)
        kind, items = self._kind, cast("list[Any]", value)
        return [
            zero
            for item in items
            for zero in (self._zeros if item is None else [kind(item, where)])
        ]


def list_of(kind: Kind) -> Kind:
    """Return a validator for an array of ``kind``."""
    return ListOf(kind)


class MapOf:
    """A validator for a JSON object with arbitrary keys and values of one ``Kind``."""

    def __init__(self, kind: Kind, zero: Any) -> None:
        self.go_type = "map[string]" + type_of(kind)
        self._kind = kind
        self._zero = zero

    def __call__(self, value: Any, where: str) -> dict[str, Any]:
        """Validate each value of a JSON object and return the object as a dict.

        An invalid value raises ``DecodeError``, whose message shows ``where`` as the
        field name.
        """
        if not isinstance(value, dict):
            _raise_type_error(value, where, self.go_type)
        return {
            key: self._zero if item is None else self._kind(item, where)
            for key, item in cast("dict[str, Any]", value).items()
        }


def map_of(kind: Kind, zero: Any = "") -> Kind:
    """Return a validator for a JSON object whose values are validated by ``kind``.

    Null values are replaced by ``zero``.
    """
    return MapOf(kind, zero)


def unsupported(name: str, feature: str) -> Kind:
    """Return a validator that rejects any non-empty value of the JSON field ``name``.

    ``feature`` names the unsupported feature in the error message.
    """

    def validate(value: Any, where: str) -> Any:
        if value:
            raise DecodeError(f"{name} must be empty: {feature} are not supported")
        return value

    return validate


_SCOPE_FIELDS: Mapping[str, tuple[tuple[str | None, ...], str]] = {
    "namespace": ((None, "", "default"), ""),
    "partition": ((None, "", "default"), " - Admin partitions are not supported"),
    "peername": ((None, ""), " - Only a peering can write the data of a cluster peer"),
    "samenessgroup": ((None, ""), " - This object cannot have a sameness group"),
}
"""The namespace, partition and peering fields that clients can put into any object.

Each lowercase field name maps to the accepted values, which select local data, and to
the error text for any other value.
"""


class Shape:
    """A validator for a JSON object with known fields.

    The constructor takes these arguments:

    - ``fields`` maps each field's canonical name to the validator for its value.
    - ``aliases`` maps alternative field names to canonical names.
    - ``ignore_unknown`` skips unknown fields instead of rejecting them.
    - ``nulls`` maps field names to the values that replace a JSON ``null``. It is for
      fields whose default is not the zero value.
    - ``go_type`` is the Go type name that error messages show for the object.
    - ``opaque`` shortens error messages. They then name only the object, such as
      ``Check``, and not the invalid field inside it.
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

    def with_go_type(self, go_type: str) -> Shape:
        """Return a copy of this shape with a different Go type name."""
        other = copy(self)
        other.go_type = go_type
        other._struct = go_type.rpartition(".")[2]
        return other

    def with_field(self, name: str, kind: Kind) -> Shape:
        """Return a copy of this shape that accepts another field."""
        other = copy(self)
        other.fields = self.fields | {name: kind}
        other._names = self._names | {name.lower(): name}
        return other

    def __call__(self, value: Any, where: str) -> dict[str, Any]:
        """Validate a JSON object and return a dict of its fields.

        The keys are the canonical field names, even if the input used an alias or a
        different case. ``where`` is the name to show for the object in error messages.
        """
        if not isinstance(value, dict):
            _raise_type_error(value, where, self.go_type)
        opaque = self._opaque and where
        inside = self._struct + where[where.find(".") :] if where else self._struct
        result: dict[str, Any] = {}
        for given, item in cast("dict[str, Any]", value).items():
            name = self._names.get(given.lower())
            if name is None:
                accepted, reason = _SCOPE_FIELDS.get(given.lower(), ((), ""))
                if self.ignore_unknown or item in accepted:
                    continue
                raise DecodeError(f'json: unknown field "{given}"{reason}')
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
    """Parse a JSON integer, as a float if it has more than ``_DIGITS_MAX`` digits."""
    return int(text) if len(text) <= _DIGITS_MAX else float(text)


def _replace_surrogates(text: str) -> str:
    """Replace unpaired UTF-16 surrogates with U+FFFD, as Go does."""
    return text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")


def map_strings(convert: Callable[[str], str], value: Any) -> Any:
    """Return a JSON value with ``convert`` applied to its keys and strings."""
    if isinstance(value, str):
        return convert(value)
    if isinstance(value, list):
        return [map_strings(convert, item) for item in cast("list[Any]", value)]
    if isinstance(value, dict):
        items = cast("dict[str, Any]", value).items()
        return {convert(key): map_strings(convert, item) for key, item in items}
    return value


_STRING_LITERALS = re.compile(r'"(?:[^"\\]|\\.)*"')


def _go_error_context(problem: str, before: str) -> str:
    """Return Go's wording for a JSON syntax error, such as "after object key".

    ``problem`` is Python's error message, and ``before`` is the text before the error.
    """
    if problem.startswith("Expecting property name") or problem.endswith("of object"):
        return "looking for beginning of object key string"
    if problem.startswith("Expecting ':'"):
        return "after object key"
    if not problem.startswith("Expecting ','"):
        return "looking for beginning of value"
    inside: list[str] = []
    for sign in _STRING_LITERALS.sub("", before):
        if sign in "{[":
            inside.append(sign)
        elif sign in "}]":
            inside.pop()
    return "after array element" if inside[-1] == "[" else "after object key:value pair"


_lenient = json.JSONDecoder(parse_constant=_constant, parse_int=_integer)


def parse_json(body: bytes) -> Any:
    """Parse the first JSON value of a body, or raise ``DecodeError``."""
    if len(body) > _UNCOUNTED_BYTES and _has_too_many_items(body):
        ITEMS_MAX.reached()
        raise DecodeError(_TOO_MANY_ITEMS)
    value = _parse(body)
    if len(body) > 2 * ITEMS_MAX or body.count(b"{") + body.count(b"[") > DEPTH_MAX:
        _check_size(value)
    return value


def _has_too_many_items(body: bytes) -> bool:
    """Count a body's punctuation, because decoding takes 25 times the body's size."""
    if len(_punctuation(body)) <= ITEMS_MAX:
        return False
    if b"\\" in body:
        body = body.replace(b"\\\\", b"").replace(b'\\"', b"")
    if body.count(b'"') > 4 * ITEMS_MAX:  # A field has at most two strings.
        return True
    structure = _punctuation(b"".join(body.split(b'"')[::2]))
    commas = structure.count(b",")
    return max(commas, len(structure) - commas - 1) > ITEMS_MAX


def _punctuation(text: bytes) -> bytes:
    """Return the commas and opening brackets, until there are certainly too many."""
    marks = b""
    for at in range(0, len(text), _UNCOUNTED_BYTES):
        marks += text[at : at + _UNCOUNTED_BYTES].translate(None, _NOT_STRUCTURE)
        if len(marks) > 2 * ITEMS_MAX + 1:
            break
    return marks


def _check_size(value: Any) -> None:
    """Raise ``DecodeError`` if a JSON value is nested too deeply or has too many items.

    Such a value would overflow the stack or take too long to validate.
    """
    level: list[Any] = [value]
    depth = items = 0
    while containers := [item for item in level if item.__class__ in _CONTAINERS]:
        depth += 1
        items += sum(map(len, containers))
        if DEPTH_MAX.is_below(depth):
            raise DecodeError(f"exceeded max depth of {DEPTH_MAX} levels")
        if ITEMS_MAX.is_below(items):
            raise DecodeError(_TOO_MANY_ITEMS)
        level = []
        for item in filter(None, containers):
            level += item.values() if item.__class__ is dict else item


def _parse(body: bytes) -> Any:
    try:
        return msgspec.json.decode(body)
    except ValueError:  # syntax errors, invalid UTF-8 and huge numbers
        pass
    except RecursionError:
        raise DecodeError("exceeded max depth") from None
    text = body.decode("utf-8", "replace").lstrip(" \t\r\n")
    if not text:
        raise DecodeError("EOF")
    try:
        return map_strings(_replace_surrogates, _lenient.raw_decode(text)[0])
    except json.JSONDecodeError as error:
        if error.pos >= len(text) or error.msg.startswith("Unterminated string"):
            raise DecodeError("unexpected EOF") from None
        where = _go_error_context(error.msg, text[: error.pos])
        found = text[error.pos]
        if error.msg.startswith("Illegal trailing comma"):  # Go shows the bracket.
            found = "}" if error.msg.endswith("of object") else "]"
        raise DecodeError(f"invalid character '{found}' {where}") from None
    except RecursionError:
        raise DecodeError("exceeded max depth") from None


def decode(
    body: bytes, kind: Kind, prefix: str = "Request decode failed: "
) -> dict[str, Any]:
    """Decode and validate a JSON request body, and return its fields as a dict.

    The keys are the canonical field names. The body ``null`` gives an empty dict. An
    invalid body raises ``BadRequestError`` with a message that starts with ``prefix``.
    """
    return _decoded(body, kind, prefix, {})


def decode_list(
    body: bytes,
    kind: Kind,
    prefix: str = "Request decode failed: ",
    go_type: str = "",
) -> list[Any]:
    """Decode a JSON array body, validating each item with the validator ``kind``.

    The body ``null`` gives an empty list. Error messages start with ``prefix``, and
    show ``go_type``, if it is given, as the Go type of the array.
    """
    items = list_of(kind)
    return _decoded(body, Named(items, go_type) if go_type else items, prefix, [])


def _decoded(body: bytes, kind: Kind, prefix: str, empty: Any) -> Any:
    try:
        value = parse_json(body)
        return empty if value is None else kind(value, "")
    except DecodeError as error:
        raise BadRequestError(prefix + str(error)) from None


def decode_as[T](
    body: bytes, kind: Kind, record: type[T], prefix: str = "Request decode failed: "
) -> T:
    """Decode a JSON request body into an instance of the msgspec type ``record``.

    ``kind`` is the validator for the body, and error messages start with ``prefix``.
    """
    return build(decode(body, kind, prefix), record, prefix)


def build[T](
    fields: Any, record: type[T], prefix: str = "Request decode failed: "
) -> T:
    """Convert a dict of validated fields to an instance of the type ``record``.

    Raise ``BadRequestError`` if the conversion fails.
    """
    try:
        return msgspec.convert(fields, record)
    except msgspec.ValidationError as error:
        raise BadRequestError(prefix + str(error)) from None
