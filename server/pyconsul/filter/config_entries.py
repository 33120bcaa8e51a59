"""The selectors that filter expressions can use on config entries.

They are derived from the field definitions of each kind.
"""

from __future__ import annotations

import json
from functools import cache
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from pyconsul.entry_kinds.base import Entry
from pyconsul.entry_kinds.registry import KINDS
from pyconsul.types import config_entries, wire_fields
from pyconsul_support.filter.fields import Field, Kind, Schema

_SCALARS = {
    "str": Kind.STRING,
    "any": Kind.STRING,
    "bool": Kind.BOOL,
    **dict.fromkeys(("int", "uint32", "uint64", "duration", "nanoseconds"), Kind.INT),
}


@cache
def config_entry_schema(kind: str) -> Schema:
    """Return the fields that a filter can test on config entries of type ``kind``.

    If ``kind`` is empty, return only the fields that all config entries have.
    """
    own = _members((KINDS[kind] if kind else Entry).definitions())
    return {
        **{name: _of_entry(field) for name, field in own.items()},
        "Kind": Field(attrgetter("kind"), Kind.STRING),
        "Name": Field(attrgetter("name"), Kind.STRING),
        "CreateIndex": Field(attrgetter("create_index"), Kind.INT),
        "ModifyIndex": Field(attrgetter("modify_index"), Kind.INT),
    }


def _of_entry(field: Field) -> Field:
    def get(entry: config_entries.ConfigEntry) -> Any:
        return field.get(entry.fields)

    return replace(field, get=get)


def _members(fields: tuple[wire_fields.Field, ...]) -> Schema:
    return {
        field.name: _selector(field)
        for field in fields
        if isinstance(field.of, tuple) or field.of in _SCALARS
    }


def _selector(field: wire_fields.Field) -> Field:
    def get(struct: Any) -> Any:
        return struct.get(field.name) if struct else None

    if isinstance(field.of, tuple):
        item = Field(lambda value: value, Kind.OBJECT, _members(field.of))
    else:
        item = Field(_as_text, _SCALARS[field.of])
    if field.form == "map":
        return Field(get, Kind.MAP, inner=item)
    if field.form != "list":
        return replace(item, get=get)
    if item.kind is Kind.OBJECT:
        return Field(get, Kind.OBJECTS, item.fields)
    return Field(lambda struct: [*map(_as_text, get(struct) or ())], Kind.STRINGS)


def _as_text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)
