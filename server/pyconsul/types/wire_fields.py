"""The fields of config entries and ``Proxy`` blocks, which are stored as dicts.

The dicts keep the fields that a newer Consul version added. A struct declares the known
fields, ``wire_fields`` derives their definitions, and ``decode_block`` reads a dict as
that struct.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Annotated, Any, Literal, NamedTuple, TypeVar, cast

import msgspec

from pyconsul.types.field_table import FieldFeature, FieldSpec, Trait, fields_of

# The aliases below are read at run time, so they cannot be "type" statements.
T = TypeVar("T")
Plain = dict[str, Any]
Numbers = Literal["int", "uint32", "uint64", "float", "duration", "nanoseconds"]
Basic = Literal["str", "bool", "time", "bytes", "any"] | Numbers

Newer = Annotated[T, Trait.NEWER | Trait.NEWER_MEMBERS]
Shown = Annotated[T, Trait.ALWAYS_SHOWN]
First = Annotated[T, Trait.FIRST]
Nanoseconds = Annotated[int, Trait.NANOSECONDS]
Uint32 = Annotated[int, Trait.UINT32]
OptionalUint32 = Annotated[int | None, Trait.UINT32]


class Field(msgspec.Struct, frozen=True):
    """The definition of one field of a config entry or a ``Proxy`` block.

    - ``name`` is the field's name in RPC messages and Raft commands.
    - ``of`` is the field's type: the name of a basic type, or the fields of a nested
      struct. Responses show the type ``duration`` as a string and the type
      ``nanoseconds`` as a number. The type ``time`` uses Go's marshalled format.
    - ``form`` says whether the field holds one value (``value``), a nullable value
      (``pointer``), a ``list``, or a ``map`` with string keys.
    - ``optional`` marks a field that is newer than Consul 1.10. Such a field is stored
      only if it is set, so that the encoding of entries without it stays the same.
    - ``unsupported`` names the missing feature that the field configures. Such a field
      is stored and shown, but a write cannot give it a new non-zero value.
    - ``struct_name`` is the name of the class that declares a nested struct.
    - ``feature`` is the feature that the field or one of its parents declares.
    """

    name: str
    of: Basic | tuple[Field, ...]
    form: Literal["value", "pointer", "list", "map"] = "value"
    omit: bool = True
    optional: bool = False
    unsupported: str = ""
    struct_name: str = ""
    feature: FieldFeature | None = None

    @property
    def zero(self) -> Any:
        """The Go zero value of this field."""
        if self.form != "value":
            return None
        if isinstance(self.of, tuple):
            return fill_zero_values(self.of, {})
        return _ZERO[self.of]


TENANCY = ("Namespace", "Partition")
_DEFAULT_TENANCY = [(name, "default") for name in TENANCY]
HASH = "Hash"
"""The checksum that newer Consul servers store in an entry. It is not a setting."""
_ZERO: dict[str, Any] = {
    "str": "",
    "int": 0,
    "uint32": 0,
    "uint64": 0,
    "bool": False,
    "float": 0.0,
    "duration": 0,
    "nanoseconds": 0,
    "time": "",
    "bytes": "",
    "any": None,
}


_BASIC_BY_TRAIT: dict[Trait, Basic] = {
    Trait.DURATION: "duration",
    Trait.NANOSECONDS: "nanoseconds",
    Trait.UNSIGNED: "uint64",
    Trait.UINT32: "uint32",
    Trait.TIME: "time",
    Trait.BYTES: "bytes",
}


def wire_name[T](name: str, default: T) -> T:
    """Declare a field whose wire name is not its attribute name in PascalCase."""
    return msgspec.field(name=name, default=default)


@cache
def wire_fields(
    struct: type[msgspec.Struct],
    newer: bool = False,
    feature: FieldFeature | None = None,
) -> tuple[Field, ...]:
    """Return the definitions of a struct's fields; ``newer`` makes all optional."""
    specs = fields_of(struct, Trait.NOT_IN_SCHEMA)
    ordered = sorted(specs, key=lambda spec: Trait.FIRST not in spec.traits)
    return tuple(_wire_field(spec, newer, feature) for spec in ordered)


def _wire_field(spec: FieldSpec, in_newer: bool, parent: FieldFeature | None) -> Field:
    traits, unsupported = spec.traits, spec.details.unsupported
    feature = spec.details.feature or parent
    all_newer = (
        in_newer or bool(unsupported or feature) or Trait.NEWER_MEMBERS in traits
    )
    item = spec.type.item or spec.type
    of: Any = "any" if item.item else item.kind
    if item.struct is not None:
        of = wire_fields(item.struct, all_newer, feature)
    of = next(
        (_BASIC_BY_TRAIT[trait] for trait in traits if trait in _BASIC_BY_TRAIT), of
    )
    form = "pointer" if spec.nullable else "value"
    if spec.type.item:
        form = spec.type.kind
    return Field(
        spec.name,
        of,
        cast(Any, form),
        omit=Trait.ALWAYS_SHOWN not in traits,
        optional=all_newer or Trait.NEWER in traits,
        unsupported=unsupported,
        struct_name=item.struct.__name__ if item.struct else "",
        feature=feature,
    )


def decode_block[S: msgspec.Struct](stored: Plain, struct: type[S]) -> S:
    """Decode a stored dict; unknown fields and values of the wrong type are ignored."""
    try:
        return msgspec.convert(stored, struct)
    except msgspec.ValidationError, UnicodeEncodeError:
        repaired = fill_zero_values(wire_fields(struct), _with_valid_keys(stored))
        return msgspec.convert(repaired, struct)


def overlaid[S: msgspec.Struct](base: S, overrides: S) -> S:
    """Return ``base`` with each field that is not zero in ``overrides`` replaced."""
    fields = msgspec.structs.asdict(overrides).items()
    return msgspec.structs.replace(
        base, **{name: value for name, value in fields if value}
    )


def _with_valid_keys(value: Any) -> Any:
    """Replace invalid UTF-8 in the keys of all maps, which ``msgspec`` cannot read."""
    if isinstance(value, list):
        return [_with_valid_keys(item) for item in cast("list[Any]", value)]
    if not isinstance(value, dict):
        return value
    items = cast(Plain, value).items()
    return {
        key.encode(errors="replace").decode(): _with_valid_keys(item)
        for key, item in items
    }


def fill_zero_values(fields: tuple[Field, ...], given: Plain) -> Plain:
    """Return a copy of the dict ``given`` with missing fields set to Go's zero values.

    ``fields`` defines the expected fields and their types. The keys of the result are
    sorted, as in Consul's encoding. Unknown fields are kept, because a newer server
    might have written them. A value of the wrong type is treated as missing, so readers
    can rely on the types.
    """
    result = dict(given)
    for field in fields:
        if field.name in given or not field.optional:
            result[field.name] = _completed(field, given.get(field.name))
    return dict(sorted(result.items()))


class NewerField(NamedTuple):
    """A config entry field that was added after Consul 1.10, with its value."""

    path: str
    """The field's location, such as ``Sources[0].Peer``."""
    name: str
    value: Any
    definition: Field | None
    """The field's definition, or ``None`` if pyconsul does not know the field."""

    @property
    def has_effect(self) -> bool:
        """Whether pyconsul implements the field."""
        return self.definition is not None and not self.definition.unsupported

    @property
    def feature(self) -> FieldFeature | None:
        """The declared feature, which replaces the field's Consul version."""
        return self.definition.feature if self.definition else None


def newer_fields(
    fields: tuple[Field, ...], stored: Plain, where: str = ""
) -> Iterator[NewerField]:
    """Yield the fields of a config entry that are set and were added after Consul 1.10.

    ``stored`` holds the entry's values, and ``fields`` holds their definitions.
    ``where`` is a prefix for the reported field paths. Nested fields are yielded after
    their parent field, and are skipped if pyconsul does not support the parent.
    """
    known = {field.name: field for field in fields}
    for name, value in stored.items():
        if (name, value) in _DEFAULT_TENANCY or name == HASH or is_zero(value):
            continue
        field, path = known.get(name), where + name
        if field is None and (name, value) == ("Namespace", "*"):
            continue  # An Enterprise intention for all namespaces covers the default.
        if field is None or field.optional:
            yield NewerField(path, name, value, field)
        if field is None or field.unsupported or not isinstance(field.of, tuple):
            continue
        if field.form in ("list", "map"):
            items: Any = value.items() if field.form == "map" else enumerate(value)
            for key, item in items:
                yield from newer_fields(field.of, item, f"{path}[{key}].")
        else:
            yield from newer_fields(field.of, value, f"{path}.")


def without_hash(stored: Plain) -> Plain:
    """Return a config entry's fields without the checksum that Consul stored."""
    if HASH not in stored:
        return stored
    return {name: value for name, value in stored.items() if name != HASH}


def is_zero(value: Any) -> bool:
    """Return whether a value is a zero value, or a struct of only zero values."""
    if isinstance(value, dict):
        return all(map(is_zero, cast(Plain, value).values()))
    if isinstance(value, msgspec.Struct):
        return all(map(is_zero, msgspec.structs.astuple(value)))
    return not value


def has_malformed(fields: tuple[Field, ...], given: Plain) -> bool:
    """Return whether ``fill_zero_values`` would discard a value of ``given``."""
    return any(is_malformed(field, given.get(field.name)) for field in fields)


def is_malformed(field: Field, value: Any) -> bool:
    """Return whether a field's value, or a part of it, has the wrong type.

    An empty value of any type counts as the field's zero value.
    """
    if not value:
        return False
    items: list[Any] = [value]
    if field.form in ("list", "map"):
        if value.__class__ is not (list if field.form == "list" else dict):
            return True
        items = [*(value if field.form == "list" else value.values())]
    if isinstance(field.of, str):
        return not all(_has_type(field.of, item) for item in items)
    return any(
        not isinstance(item, dict) or has_malformed(field.of, cast(Plain, item))
        for item in items
    )


def _completed(field: Field, value: Any) -> Any:
    if value is None:
        return field.zero
    if isinstance(field.of, str):
        return _completed_basic(field, field.of, value)
    if field.form == "list" and isinstance(value, list):
        items = cast("list[Any]", value)
        return [
            fill_zero_values(field.of, cast(Plain, item))
            for item in items
            if isinstance(item, dict)
        ]
    if field.form == "list" or not isinstance(value, dict):
        return field.zero
    mapping = cast(Plain, value)
    if field.form == "map":
        return {
            key: fill_zero_values(field.of, cast(Plain, item))
            for key, item in mapping.items()
            if isinstance(item, dict)
        }
    return fill_zero_values(field.of, mapping)


def _completed_basic(field: Field, of: Basic, value: Any) -> Any:
    if field.form == "list":
        if not isinstance(value, list):
            return None
        return [item for item in cast("list[Any]", value) if _has_type(of, item)]
    if field.form == "map":
        if not isinstance(value, dict):
            return None
        mapping = cast("dict[Any, Any]", value)
        return {
            k: v for k, v in mapping.items() if isinstance(k, str) and _has_type(of, v)
        }
    return value if _has_type(of, value) else field.zero


def _has_type(of: Basic, value: Any) -> bool:
    if of == "any":
        return True
    if of == "float":
        return type(value) in (int, float)
    if of in ("uint32", "uint64") and type(value) is int and value < 0:
        return False  # Earlier versions stored negative values here.
    return type(value) is type(_ZERO[of])
