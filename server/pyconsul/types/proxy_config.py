"""Normalize the ``Proxy`` and ``Connect`` blocks of service registrations.

Such a block is a dict keyed by Consul's RPC field names. It has two forms:

- In RPC messages, a block has every field, as Go writes it. ``complete_block`` produces
  this form.
- In the state store, a block has only the fields that are set, and its free-form maps
  are sorted, so that equivalent blocks compare equal. ``reduce_block`` produces this
  form by dropping zero values at every depth. That function also validates the types of
  untrusted input.
"""

from __future__ import annotations

from typing import Any, cast

from pyconsul.types.config_entries import Field, Plain, fill_zero_values
from pyconsul.types.field_table import FieldSpec, Trait, fields_of
from pyconsul.types.proxy_fields import Connect, Proxy

MAX_DEPTH = 64
"""The maximum nesting depth of free-form values."""


class BlockError(ValueError):
    """A proxy or connect block is malformed; the message identifies the field."""


def _wire_field(field: FieldSpec) -> Field:
    value = field.type.item or field.type
    of: Any = value.kind
    if value.struct is not None:
        of = tuple(map(_wire_field, fields_of(value.struct)))
    form = {"list": "list", "map": "map", "any": "pointer"}.get(
        field.type.kind, "value"
    )
    return Field(field.name, of, cast(Any, form), optional=Trait.NEWER in field.traits)


PROXY = tuple(
    _wire_field(one) for one in fields_of(Proxy) if not one.details.unsupported
)
"""The supported fields of Consul's ``ConnectProxyConfig`` struct."""
CONNECT = tuple(map(_wire_field, fields_of(Connect)))
"""The fields of Consul's ``ServiceConnect`` struct."""

_KINDS: dict[Any, type] = {"str": str, "int": int, "bool": bool}


def complete_block(fields: tuple[Field, ...], given: Plain) -> Plain:
    """Return a ``Proxy`` or ``Connect`` block with all of its fields, as Go encodes it.

    ``given`` is the block, and ``fields`` defines which fields it must have. Missing
    fields get zero values, and the fields are sorted by name.
    """
    return fill_zero_values(fields, given)


def reduce_block(fields: tuple[Field, ...], given: Any, where: str) -> Plain:
    """Return a ``Proxy`` or ``Connect`` block without its zero-valued fields.

    ``given`` is the block, and ``fields`` defines its fields and their types. Unknown
    fields are kept, because a newer agent might have written them. If a field has the
    wrong type, this function raises ``BlockError`` with a message that starts with
    ``where``, the block's name.
    """
    mapping = _map(given, where)
    left = dict(mapping)
    reduced: Plain = {}
    for field in fields:
        value = left.pop(field.name, None)
        if value:
            value = _reduced(field, value, f"{where}.{field.name}")
            if value:
                reduced[field.name] = value
    for name in sorted(left):
        value = validate_free_form(left[name], f"{where}.{name}")
        if value:
            reduced[name] = value
    return reduced


def same_block(
    fields: tuple[Field, ...], one: Plain | None, other: Plain | None
) -> bool:
    """Return whether two proxy or connect blocks are equal, ignoring zero values."""
    if one == other:
        return True
    try:
        return reduce_block(fields, one or {}, "") == reduce_block(
            fields, other or {}, ""
        )
    except BlockError:
        return False


def _reduced(field: Field, value: Any, where: str) -> Any:
    if isinstance(field.of, tuple):
        if field.form == "list":
            return [
                reduce_block(field.of, item, where)
                for item in _list(value, where)
                if item is not None
            ]
        return reduce_block(field.of, value, where)
    if field.of == "any":
        return validate_free_form(_map(value, where), where)
    kind = _KINDS[field.of]
    for item in _list(value, where) if field.form == "list" else (value,):
        if type(item) is not kind:
            raise BlockError(f"{where}: {type(item).__name__} for {kind.__name__}")
    return value


def _map(value: Any, where: str) -> Plain:
    if type(value) is not dict:
        raise BlockError(f"{where}: {type(value).__name__} for map")
    mapping = cast("dict[Any, Any]", value)
    for key in mapping:
        if type(key) is not str:
            raise BlockError(f"{where}: {type(key).__name__} for a key")
    return mapping


def _list(value: Any, where: str) -> list[Any]:
    if type(value) is not list:
        raise BlockError(f"{where}: {type(value).__name__} for list")
    return cast("list[Any]", value)


def validate_free_form(value: Any, where: str, depth: int = 0) -> Any:
    """Validate a value that has no schema, such as a proxy's ``Config`` map.

    Return the value with the keys of all its maps sorted. Raises ``BlockError`` unless
    the value has only JSON types: strings, numbers, booleans, lists and maps with
    string keys.

    ``where`` is the field name to show in error messages. ``depth`` is the current
    nesting level, which is limited.
    """
    kind: type = value.__class__
    if value is None or kind in (str, int, float, bool):
        return value
    if depth > MAX_DEPTH:
        raise BlockError(f"{where}: exceeded max depth")
    if kind is list:
        return [validate_free_form(item, where, depth + 1) for item in value]
    if kind is not dict:
        raise BlockError(f"{where}: {kind.__name__} for a value")
    mapping = _map(value, where)
    return {
        key: validate_free_form(mapping[key], where, depth + 1)
        for key in sorted(mapping)
    }
