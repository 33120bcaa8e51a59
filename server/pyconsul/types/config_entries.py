"""Config entry records, and the ``Field`` type that describes their contents."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, cast

import msgspec

from pyconsul.types.messages import QueryOptions, WriteOptions
from pyconsul.types.records import Record

Plain = dict[str, Any]
Numbers = Literal["int", "uint32", "uint64", "float", "duration", "nanoseconds"]
Basic = Literal["str", "bool", "time", "any"] | Numbers


@dataclass(frozen=True, slots=True)
class Field:
    """The definition of one field of a config entry.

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
    """

    name: str
    of: Basic | tuple[Field, ...]
    form: Literal["value", "pointer", "list", "map"] = "value"
    omit: bool = True
    optional: bool = False
    unsupported: str = ""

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
_HASH = "Hash"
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
    "any": None,
}


def entry_key(kind: str, name: str) -> tuple[str, str]:
    """Return a config entry's lookup key; names are case-insensitive."""
    return kind, name.lower()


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
        if (name, value) in _DEFAULT_TENANCY or name == _HASH or is_zero(value):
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


def is_zero(value: Any) -> bool:
    """Return whether a value is a zero value, or a struct of only zero values."""
    if isinstance(value, dict):
        return all(map(is_zero, cast(Plain, value).values()))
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


FIXED_NAMES = {"proxy-defaults": "global", "mesh": "mesh"}
"""The kinds that have a single entry, mapped to that entry's required name."""


class ConfigEntry(Record, frozen=True, kw_only=True):
    """A stored config entry.

    ``fields`` is a dict of the entry's contents, such as a resolver's ``Subsets``. The
    Raft indexes are separate attributes and are not in that dict.
    """

    kind: str = ""
    name: str = ""
    fields: dict[str, Any] = msgspec.field(default_factory=dict[str, Any])
    create_index: int = 0
    modify_index: int = 0


class GatewayService(Record, frozen=True, kw_only=True):
    """A link from a gateway to a service, derived from the gateway's config entry."""

    gateway: str = ""
    service: str = ""
    gateway_kind: str = ""
    port: int = 0
    protocol: str = ""
    hosts: list[str] | None = None
    ca_file: str = msgspec.field(name="CAFile", default="")
    cert_file: str = ""
    key_file: str = ""
    sni: str = msgspec.field(name="SNI", default="")
    from_wildcard: bool = False
    create_index: int = 0
    modify_index: int = 0


class ConfigEntryRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ConfigEntry.Apply`` and ``ConfigEntry.Delete``.

    ``op`` is ``upsert``, ``upsert-cas``, ``delete`` or ``delete-cas``. For a
    check-and-set, the entry's ``modify_index`` is the expected index, and 0 means that
    the entry must not exist.
    """

    op: str = "upsert"
    entry: ConfigEntry = ConfigEntry()


class ConfigEntryQuery(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ConfigEntry.Get`` and ``ConfigEntry.List``.

    A list request has no name, and an empty kind lists all kinds.
    """

    kind: str = ""
    name: str = ""
