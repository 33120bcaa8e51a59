"""Keep a template's changes to lists and maps within one render.

All templates and renders share the results of lookups, because copying them costs far
more than rendering. When a template is about to modify a value that it did not create,
its render starts again, and from then on each lookup returns a copy.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Callable
from typing import Any, cast

from msgspec import Struct
from msgspec.structs import astuple, replace

from pyconsul_template.data.pending import PENDING
from pyconsul_template.data.records import NO_MAP, NullMap

SPRIG_MODIFIER = re.compile(r"sprig_(set|unset|(merge|mustMerge)(Overwrite)?)")
"""Matches the functions that modify their first argument."""
_SCALARS = frozenset((str, int, float, bool, bytes, type(None)))


class CopiesNeeded(BaseException):
    """The render must start again. No handler of template errors catches this."""


class Modifications:
    """Tracks the values that one template modifies, or would have modified."""

    def __init__(self) -> None:
        self._makes_copies = False
        self.reset()

    def reset(self) -> None:
        """Forget the values of the last render."""
        # The values are kept so that their IDs are not reused.
        self._created: dict[int, object] = {}
        self._unknown: dict[int, object] = {}
        self._all_unknown = False
        self.has_unknown = False

    def created(self, value: Any) -> Any:
        """Record that the template has created a list or map, and return it."""
        self._created[id(value)] = value
        return value

    def before_change(self, value: object) -> None:
        """Raise ``CopiesNeeded`` if ``value`` might be shared."""
        if not (self._makes_copies or id(value) in self._created):
            self._makes_copies = True
            raise CopiesNeeded

    def private(self, value: Any) -> Any:
        """Return a shared value, or a copy if the template modifies such values."""
        return copied(value) if self._makes_copies else value

    def lookup(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a function that returns shared values."""

        def call(*args: Any, **kwargs: Any) -> Any:
            for value in (*args, *kwargs.values()) if kwargs else args:
                if value is PENDING:
                    return value
            result = function(*args, **kwargs)
            return copied(result) if self._makes_copies else result

        return call

    def sprig(self, name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a sprig function if it creates or modifies a map."""

        def create(*args: Any) -> Any:
            return self.created(function(*args))

        def modify(*args: Any) -> Any:
            if any(value is PENDING for value in args):
                self.mark_unknown(args[0])
                return PENDING
            for target in args[:1]:
                self.before_change(target)
            # A merge also modifies nested maps, including those of earlier sources.
            if "merge" in name.lower() and any(
                _is_map(member) for value in args for member in _members(value)
            ):
                self.before_change(None)
            return function(*args)

        if name == "sprig_dict":
            return create
        return modify if SPRIG_MODIFIER.fullmatch(name) else function

    def mark_unknown(self, *values: object) -> None:
        """Record that a statement which can modify the values was skipped."""
        for value in values:
            if id(value) not in self._unknown and _is_mutable(value):
                self.has_unknown = True
                self._unknown[id(value)] = value
                self.mark_unknown(*_members(value))

    def mark_all_unknown(self) -> None:
        """Record that a statement which can modify any value was skipped."""
        self.has_unknown = self._all_unknown = True

    def known(self, value: Any) -> Any:
        """Return ``value``, or ``PENDING`` if it depends on a skipped statement."""
        if id(value) in self._unknown or (self._all_unknown and _is_mutable(value)):
            return PENDING
        return value


def _is_map(value: object) -> bool:
    return isinstance(value, dict)


def _is_mutable(value: object) -> bool:
    return not (
        isinstance(value, str | int | float | tuple | Struct | None) or callable(value)
    )


def _members(value: Any) -> list[Any]:
    if _is_map(value):
        return [*value.values()]
    return cast("list[Any]", value) if isinstance(value, list) else []


def copied(value: Any) -> Any:
    """Return a copy of a lookup's result that shares no list or map with it."""
    kind = cast("type[Any]", type(value))
    if kind in _SCALARS:
        return value
    if value is NO_MAP:
        return NullMap()
    if kind is dict:
        return {key: copied(item) for key, item in value.items()}
    if kind is list or kind is tuple:
        return value.__class__(map(copied, value))
    if issubclass(kind, Struct):
        fields = zip(kind.__struct_fields__, astuple(value), strict=True)
        changes = {name: copied(v) for name, v in fields if type(v) not in _SCALARS}
        return replace(value, **changes) if changes else value
    return copy.deepcopy(value) if issubclass(kind, dict | list) else value
