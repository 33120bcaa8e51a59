"""The field table: one description of each field of a service, check or node.

A field is declared once, as an attribute of a struct. Its type hint gives the type, its
wire name is the name in requests and filters, and its attribute name is the
configuration key. ``Annotated`` adds whatever differs from these defaults::

    interval: Annotated[int, Trait.DURATION, Trait.NO_FILTER] = 0

``fields_of`` reads the declarations. The configuration schema, the request body
schemas, the filter selectors and the RPC form of a proxy are derived from its result.
"""

from __future__ import annotations

import types
from enum import Flag, auto
from functools import cache
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import msgspec


class Trait(Flag):
    """A property of a field that its name and type do not imply."""

    NONE = 0
    DURATION = auto()
    """The value is in nanoseconds, and users write it as a duration string."""
    NANOSECONDS = auto()
    """Like ``DURATION``, but responses show the value as a number."""
    UNSIGNED = auto()
    UINT32 = auto()
    TIME = auto()
    """The value is a time in Go's marshalled format."""
    BYTES = auto()
    """The string is a byte slice in Go, so JSON has it in base64."""
    SNAKE_CASE = auto()
    """Request bodies also accept the attribute name, such as ``tls_skip_verify``."""
    NEWER = auto()
    """Consul 1.10 lacks the field, so messages and responses omit it if it is unset."""
    NEWER_MEMBERS = auto()
    """All fields that are nested in this field count as ``NEWER``."""
    ALWAYS_SHOWN = auto()
    """Responses have the field even if it is empty."""
    FIRST = auto()
    """Responses list the field before the fields that its struct inherits."""
    NOT_IN_SCHEMA = auto()
    """The field is only read from a stored dict, and its value can have any type."""
    NO_BODY = auto()
    """Request bodies cannot set the field."""
    NO_CONFIG = auto()
    """Configuration files cannot set the field."""
    NO_FILTER = auto()
    """Filter expressions cannot select the field."""
    INTERNAL = NO_BODY | NO_CONFIG | NO_FILTER


class FieldFeature(msgspec.Struct, frozen=True):
    """A feature of a config entry field that some servers would drop or ignore.

    ``state/features.py`` derives a ``Feature`` from it. Several fields can share one.
    """

    name: str
    """The subject of an error message, such as ``Routing by locality``."""
    level: int
    """The first ``serf.consul.FEATURE_LEVEL`` that implements the field."""
    consul_since: tuple[int, ...] | None = None
    """The first version of Consul's community edition that accepts it, if any."""


class Details(msgspec.Struct, frozen=True):
    """An annotation that gives a struct field extra settings, such as alias names.

    Use it in ``Annotated``. On/off properties of a field are ``Trait`` flags instead.
    """

    go_type: str = ""
    """The type name in a request's decoding errors, if it is not the default."""
    body_aliases: tuple[str, ...] = ()
    config_aliases: tuple[str, ...] = ()
    block: Any = None
    """The declared type, usually a struct, of a field that is kept as it was given."""
    unsupported: str = ""
    """The name of the unsupported feature that the field configures, if any.

    Such a field accepts only its zero value.
    """
    feature: FieldFeature | None = None
    """Rejects a value while a server lacks this feature. It implies ``Newer``."""


class ValueType(msgspec.Struct, frozen=True):
    """The type of a field's value; ``item`` is the item type of a list or map."""

    kind: Literal["str", "int", "float", "bool", "any", "list", "map", "struct"]
    item: ValueType | None = None
    struct: Any = None


class FieldSpec(msgspec.Struct, frozen=True):
    """The description of one struct field, derived from its declaration."""

    attribute: str
    name: str
    """The wire name, such as ``EnableTagOverride``."""
    type: ValueType
    traits: Trait
    details: Details
    nullable: bool


_NO_DETAILS = Details()
_BASIC = {
    str: ValueType("str"),
    int: ValueType("int"),
    float: ValueType("float"),
    bool: ValueType("bool"),
    Any: ValueType("any"),
}


@cache
def fields_of(
    struct: type[msgspec.Struct], without: Trait = Trait.NONE
) -> tuple[FieldSpec, ...]:
    """Return a struct's fields in order, except those with a trait in ``without``."""
    if without:
        return tuple(field for field in fields_of(struct) if not field.traits & without)
    return tuple(_field(info) for info in msgspec.structs.fields(struct))


@cache
def newer_fields(struct: type[msgspec.Struct]) -> tuple[FieldSpec, ...]:
    """Return the fields of a struct that Consul 1.10 lacks."""
    return tuple(field for field in fields_of(struct) if Trait.NEWER in field.traits)


def _field(info: msgspec.structs.FieldInfo) -> FieldSpec:
    hint, traits, details = info.type, Trait.NONE, _NO_DETAILS
    if get_origin(hint) is Annotated:
        hint, *extras = get_args(hint)
        for extra in extras:
            if isinstance(extra, Trait):
                traits |= extra
            elif isinstance(extra, Details):
                details = extra
    value_type = _value_type(details.block or hint)
    nullable = hint is Any or type(None) in get_args(hint)
    return FieldSpec(info.name, info.encode_name, value_type, traits, details, nullable)


def _value_type(hint: Any) -> ValueType:
    origin, arguments = get_origin(hint), get_args(hint)
    if origin in (Union, types.UnionType):
        return _value_type(next(part for part in arguments if part is not type(None)))
    if origin is list:
        return ValueType("list", _value_type(arguments[0]))
    if origin is dict:
        return ValueType("map", _value_type(arguments[1]))
    return _BASIC.get(hint) or ValueType("struct", struct=hint)
