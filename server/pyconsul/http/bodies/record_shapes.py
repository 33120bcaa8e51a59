"""Derive the schemas of request bodies from the field annotations of record types."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from pyconsul.http.bodies.decoding import (
    ANY,
    BOOL,
    DURATION,
    INT,
    STRING,
    UINT,
    Kind,
    Named,
    Shape,
    list_of,
    map_of,
    unsupported,
)
from pyconsul.types.field_table import FieldSpec, Trait, ValueType, fields_of

Nested = Mapping[type, Kind]
"""The validators of the nested structs that do not use the default schema."""

_BASIC: Mapping[str, Kind] = {"str": STRING, "int": INT, "bool": BOOL, "any": ANY}
_NULL_IN_MAP: Mapping[str, Any] = {"str": "", "any": None, "list": [], "struct": {}}


def shape_of(
    struct: type[msgspec.Struct],
    nested: Nested,
    *,
    without: Collection[str] = (),
    snake_case: bool = True,
    **options: Any,
) -> Shape:
    """Return a validator for a JSON object that has the fields of ``struct``.

    ``nested`` maps the types of nested structs to custom validators. ``without`` lists
    the JSON field names to leave out. If ``snake_case`` is false, the validator does
    not accept snake_case aliases of the field names. ``options`` are passed to
    ``Shape``.
    """
    fields: dict[str, Kind] = {}
    aliases: dict[str, str] = {}
    for field in fields_of(struct, Trait.NO_BODY):
        if field.name not in without:
            fields[field.name] = _field_validator(field, nested)
            aliases |= dict.fromkeys(field.details.body_aliases, field.name)
            if snake_case and Trait.SNAKE_CASE in field.traits:
                aliases[field.attribute] = field.name
    return Shape(fields, aliases=aliases, **options)


def _field_validator(field: FieldSpec, nested: Nested) -> Kind:
    if field.details.unsupported:
        return unsupported(field.name, field.details.unsupported)
    if Trait.DURATION in field.traits:
        return DURATION
    if Trait.UNSIGNED in field.traits:
        return UINT
    kind, go_type = _validator(field.type, nested), field.details.go_type
    return Named(kind, go_type) if go_type else kind


def _validator(of: ValueType, nested: Nested) -> Kind:
    if of.struct is not None:
        return nested.get(of.struct) or shape_of(of.struct, nested)
    if of.item is None:
        return _BASIC[of.kind]
    item = _validator(of.item, nested)
    if of.kind == "list":
        return list_of(item)
    return map_of(item, _NULL_IN_MAP[of.item.kind])
