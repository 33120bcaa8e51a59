"""Decode Go's msgpack directly into records with msgspec, without an interim dict.

msgspec cannot decode into a record class itself, because Go sends nil for an empty list
and a string for bytes. A *wire struct* is therefore derived from each record class. It
declares the fields that msgspec can check, and holds every other field as raw msgpack
for the general decoder in ``gomsgpack.py``.

A wire struct rejects any input that it might decode differently from the general
decoder. The caller then falls back to the general decoder, which also reports the
errors.
"""

from __future__ import annotations

import types
from collections.abc import Callable, Container, Mapping
from typing import (
    Annotated,
    Any,
    NamedTuple,
    cast,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec
from msgspec.structs import FieldInfo

Convert = Callable[[Any], Any]

_NIL = b"\xc0"
_RAW_NIL = msgspec.Raw(_NIL)
_SIGNED = Annotated[int, msgspec.Meta(le=(1 << 63) - 1)]
_UNSIGNED = Annotated[int, msgspec.Meta(ge=0)]
_STRING_COLLECTIONS = (list[str] | None, dict[str, str] | None)
_PAYLOAD_AT = dict.fromkeys(range(0xA0, 0xC1), 1) | {0xDA: 3, 0xDB: 5}
"""The offset of the payload in an encoded string or nil, by its first byte."""
_MAX_ZERO_ENCODINGS = 8  # Each Consul version has its own encoding of a zero struct.
_MAX_ZERO_BYTES = 1024


class _WireStruct(NamedTuple):
    type: Any
    source: str
    """A Python expression that converts a decoded value of ``type`` to records."""


class TypedDecoders(dict[type, Callable[[Any], Any]]):
    """Maps each record class to a fast msgpack decoder, which is created on first use.

    A fast decoder returns ``None`` if it cannot handle its input. The caller must then
    use the slower, general decoder in ``gomsgpack.py``. The constructor's arguments
    are:

    - ``field_decoder``: a function that takes a record class and a field, and returns
      the general decoder for that field.
    - ``unsigned``: the wire names of the fields that are unsigned integers.
    - ``irregular``: the record classes that only the general decoder can handle.
    - ``invalid``: the exception type that the general decoder raises.
    - ``legacy``: by record class, the wire name of a field that the class lacks. Only
      the general decoder can handle a record in which that field is set.
    """

    def __init__(
        self,
        field_decoder: Callable[[type, FieldInfo], Callable[[bytes], Any]],
        unsigned: Container[str],
        irregular: Container[type],
        invalid: type[Exception],
        legacy: Mapping[type, str],
    ) -> None:
        self._legacy = legacy
        self._field_decoder = field_decoder
        self._unsigned = unsigned
        self._irregular = irregular
        self._errors = (
            msgspec.MsgspecError,
            ValueError,
            KeyError,
            RecursionError,
            invalid,
        )

    def __missing__(self, kind: type) -> Callable[[Any], Any]:
        if kind in self._irregular:
            return lambda data: None
        scope: dict[str, Any] = {"nil": _RAW_NIL, "at": _PAYLOAD_AT}
        wire_type, source = self._wire_struct(kind, "wire", scope)
        # One compiled expression needs no loop over fields and no call per record.
        code = compile(f"lambda wire: {source}", f"<reader of {kind.__name__}>", "eval")
        to_record = eval(code, scope)
        decode_wire, errors = msgspec.msgpack.Decoder(wire_type).decode, self._errors

        def decode(data: Any) -> Any:
            try:
                return to_record(decode_wire(data))
            except errors:
                return None

        self[kind] = decode
        return decode

    def _wire_struct(self, kind: type, wire: str, scope: dict[str, Any]) -> _WireStruct:
        """Derive the wire struct of a record class.

        ``wire`` is the expression that holds the decoded struct. The objects that the
        returned source refers to are added to its namespace ``scope``.
        """
        hints = get_type_hints(kind)
        declared: list[tuple[str, Any, Any]] = []
        arguments: list[str] = []
        for field in msgspec.structs.fields(kind):
            hint, name = hints[field.name], field.name
            given = f"{wire}.{name}"
            if (checked := self._checked_type(hint, field)) is not None:
                default, value = field.default, given
            elif hint is bytes and field.default == b"":
                checked, default = msgspec.Raw, _RAW_NIL
                value = f"(data := bytes({given}))[at[data[0]]:]"
            elif (nested := self._nested(hint, given, scope)) is not None:
                checked, default = nested.type | None, None
                absent = _default_of(field, scope)
                value = f"{absent} if {given} is None else {nested.source}"
            else:
                checked, default = msgspec.Raw, _RAW_NIL
                convert = _add(self._raw_converter(kind, field), scope)
                value = (
                    f"{_default_of(field, scope)} if {given} == nil "
                    f"or (value := {convert}({given})) is None else value"
                )
            arguments.append(f"{name}={value}")
            wire_field = msgspec.field(name=field.encode_name, default=default)
            declared.append((name, checked, wire_field))
        if legacy := self._legacy.get(kind):
            declared.append((legacy, None, None))
        wire_type = msgspec.defstruct(kind.__name__, declared, kw_only=True, gc=False)
        return _WireStruct(wire_type, f"{_add(kind, scope)}({', '.join(arguments)})")

    def _checked_type(self, hint: Any, field: FieldInfo) -> Any:
        """Return the type as which msgspec can decode a record's field directly.

        ``hint`` is the field's type hint. Return ``None`` if the field's value needs
        further conversion.
        """
        if hint is int:
            return _UNSIGNED if field.encode_name in self._unsigned else _SIGNED
        if hint in (str, bool):
            return hint
        return hint if hint in _STRING_COLLECTIONS and field.default is None else None

    def _nested(
        self, hint: Any, wire: str, scope: dict[str, Any]
    ) -> _WireStruct | None:
        """Return the msgspec type and source for a field that holds nested records.

        ``hint`` is the field's type hint. Return ``None`` unless it is a record, or a
        list of records, that the fast decoder supports.
        """
        if get_origin(hint) is types.UnionType:
            hint = get_args(hint)[0]
        if get_origin(hint) is list:
            item = self._nested(get_args(hint)[0], "item", scope)
            return item and _WireStruct(
                list[item.type], f"[{item.source} for item in {wire}]"
            )
        is_record = isinstance(hint, type) and issubclass(hint, msgspec.Struct)
        if is_record and hint not in self._irregular:
            return self._wire_struct(cast("type[Any]", hint), wire, scope)
        return None

    def _raw_converter(self, kind: type, field: FieldInfo) -> Convert:
        decode, default = self._field_decoder(kind, field), field.default
        # Most services and checks have large structs in which nothing is set.
        zero_encodings: set[bytes] = set()
        is_record = isinstance(default, msgspec.Struct)

        def convert(raw: msgspec.Raw) -> Any:
            data = bytes(raw)
            if data in zero_encodings:
                return None
            value = decode(data)
            has_room = len(zero_encodings) < _MAX_ZERO_ENCODINGS
            is_zero = value is None or (is_record and value == default)
            if is_zero and has_room and len(data) <= _MAX_ZERO_BYTES:
                zero_encodings.add(data)
            return None if is_zero else value

        return convert


def _add(value: object, scope: dict[str, Any]) -> str:
    """Add an object to a generated decoder's namespace, and return its new name."""
    name = f"constant_{len(scope)}"
    scope[name] = value
    return name


def _default_of(field: FieldInfo, scope: dict[str, Any]) -> str:
    """Return Python source code that evaluates to the default value of ``field``."""
    if field.default is not msgspec.NODEFAULT:
        return _add(field.default, scope)
    factory = _raise_missing if field.required else field.default_factory
    return f"{_add(factory, scope)}()"


def _raise_missing() -> None:
    raise ValueError("a required field is missing")
