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
from collections.abc import Callable, Container
from functools import partial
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
    to_record: Convert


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
    """

    def __init__(
        self,
        field_decoder: Callable[[type, FieldInfo], Callable[[bytes], Any]],
        unsigned: Container[str],
        irregular: Container[type],
        invalid: type[Exception],
    ) -> None:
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
        wire_type, to_record = self._wire_struct(kind)
        decode_wire, errors = msgspec.msgpack.Decoder(wire_type).decode, self._errors

        def decode(data: Any) -> Any:
            try:
                return to_record(decode_wire(data))
            except errors:
                return None

        self[kind] = decode
        return decode

    def _wire_struct(self, kind: type) -> _WireStruct:
        hints = get_type_hints(kind)
        declared: list[tuple[str, Any, Any]] = []
        scope: dict[str, Any] = {"kind": kind, "nil": _RAW_NIL, "at": _PAYLOAD_AT}
        arguments: list[str] = []
        for field in msgspec.structs.fields(kind):
            hint, name = hints[field.name], field.name
            given, converted = f"wire.{name}", f"convert_{name}(wire.{name})"
            if (checked := self._checked_type(hint, field)) is not None:
                default, value = field.default, given
            elif hint is bytes and field.default == b"":
                checked, default = msgspec.Raw, _RAW_NIL
                value = f"(data := bytes({given}))[at[data[0]]:]"
            elif (nested := self._nested(hint)) is not None:
                checked, default = nested.type | None, None
                scope[f"convert_{name}"] = nested.to_record
                value = (
                    f"{_default_of(field, scope)} if {given} is None else {converted}"
                )
            else:
                checked, default = msgspec.Raw, _RAW_NIL
                scope[f"convert_{name}"] = self._raw_converter(kind, field)
                value = (
                    f"{_default_of(field, scope)} if {given} == nil "
                    f"or (value := {converted}) is None else value"
                )
            arguments.append(f"{name}={value}")
            wire_field = msgspec.field(name=field.encode_name, default=default)
            declared.append((name, checked, wire_field))
        # Compiled code is four times as fast as a loop over the fields.
        source = f"lambda wire: kind({', '.join(arguments)})"
        to_record = eval(compile(source, f"<reader of {kind.__name__}>", "eval"), scope)
        wire_type = msgspec.defstruct(kind.__name__, declared, kw_only=True, gc=False)
        return _WireStruct(wire_type, to_record)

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

    def _nested(self, hint: Any) -> _WireStruct | None:
        """Return the msgspec type and converter for a field that holds nested records.

        ``hint`` is the field's type hint. Return ``None`` unless it is a record, or a
        list of records, that the fast decoder supports.
        """
        if get_origin(hint) is types.UnionType:
            hint = get_args(hint)[0]
        if get_origin(hint) is list:
            item = self._nested(get_args(hint)[0])
            return item and _WireStruct(list[item.type], partial(_each, item.to_record))
        is_record = isinstance(hint, type) and issubclass(hint, msgspec.Struct)
        if is_record and hint not in self._irregular:
            return self._wire_struct(cast("type[Any]", hint))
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


def _default_of(field: FieldInfo, scope: dict[str, Any]) -> str:
    """Return Python source code that evaluates to the default value of ``field``.

    The code is part of a generated decoder. The variable that it refers to is added to
    ``scope``, the decoder's namespace.
    """
    name = f"default_{field.name}"
    if field.default is not msgspec.NODEFAULT:
        scope[name] = field.default
        return name
    scope[name] = _raise_missing if field.required else field.default_factory
    return f"{name}()"


def _raise_missing() -> None:
    raise ValueError("a required field is missing")


def _each(convert: Convert, items: list[Any]) -> list[Any]:
    return list(map(convert, items))
