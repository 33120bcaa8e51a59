"""The rules with which a schema's key declares what zero means, and how it merges.

``zero=`` is the value that the program gets for a 0 or an empty string: ``LITERAL``,
``UNSET``, ``NO_LIMIT`` or any other value. ``merge=`` is a function that combines the
value of an earlier file with that of a later file or a flag.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

    Merge = Callable[[Any, Any], Any]

LITERAL = object()
"""Zero is an ordinary value, such as no delay."""
UNSET = object()
"""The key counts as not given. It also cancels the value of an earlier file."""
NO_LIMIT = float("inf")
"""A duration of zero never expires."""


def is_zero(value: object) -> bool:
    """Return whether a parsed value is the number 0 or an empty string."""
    return value is not False and value in (0, "")


def replace(earlier: object, later: object) -> object:
    """Merge by using the later value."""
    return later


def join(earlier: list[str], later: list[str]) -> list[str]:
    """Merge two lists by keeping the items of both."""
    return [*earlier, *later]
