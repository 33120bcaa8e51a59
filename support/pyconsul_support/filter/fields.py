"""Schemas that describe which fields of a record a filter can select.

A ``Schema`` maps each selector name to a field, which has a getter and a type. ``None``
is treated as the type's zero value, as in Go.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import Any

import msgspec


class Kind(Enum):
    """The type of a field, which determines the operators that it supports."""

    STRING = auto()
    TEXT = auto()
    """A string that also supports ``is empty`` and uses Python regex syntax."""
    INT = auto()
    BOOL = auto()
    STRINGS = auto()
    """A list of strings."""
    OBJECT = auto()
    OBJECTS = auto()
    """A list of objects; a comparison is true if it is true for any element."""
    MAP = auto()
    """A map with string keys; ``Field.inner`` describes the values."""


class Field(msgspec.Struct, frozen=True):
    """A field that a filter expression can select, with its getter and type."""

    get: Callable[[Any], Any]
    kind: Kind
    fields: Schema = msgspec.field(default_factory=dict[str, "Field"])
    """The fields of an object, or of each element in a list of objects."""
    inner: Field | None = None
    """For a map, the field that describes its values."""


Schema = Mapping[str, Field]
