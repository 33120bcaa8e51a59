"""How the values of settings are read, in whatever form files and flags have them.

Each function returns the value, or raises ValueError that says what was expected.
"""

from __future__ import annotations

from ..formats.durations import parse_seconds
from .signals import UNCATCHABLE, parse_signal

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, TypeVar

    S = TypeVar("S", bound=str)


class BareSeconds(float):
    """A duration that was given as a number, without a unit."""


def text(value: object) -> str:
    """Read a string."""
    if isinstance(value, str):
        return value
    if isinstance(value, int | float) and not isinstance(value, bool):
        return str(value)
    raise ValueError("expected a string")


def boolean(value: object) -> bool:
    """Read a boolean, also as ``"true"`` or a number."""
    if isinstance(value, bool):
        return value
    if isinstance(value, int):
        return value != 0
    if value in ("true", "1"):
        return True
    if value in ("false", "0", ""):
        return False
    raise ValueError("expected a boolean: true or false")


def number(value: object) -> int:
    """Read a whole number, zero or more."""
    if isinstance(value, str) and value.isascii() and value.isdecimal():
        value = int(value[:20])
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise ValueError("expected a whole number")
    return value


def integer(value: object) -> int:
    """Read a whole number."""
    sign = -1 if isinstance(value, str) and value.startswith("-") else 1
    if isinstance(value, int) and value < 0:
        sign, value = -1, -value
    return sign * number(value.removeprefix("-") if isinstance(value, str) else value)


def words(value: object) -> str | list[str]:
    """Read a command: a line, or a list of words."""
    return value if isinstance(value, str) else strings(value)


class Choice:
    """Reads one of some words."""

    def __init__(self, known: tuple[str, ...]) -> None:
        self.known = known

    def __call__(self, value: object) -> str:
        """Return the word."""
        if value in self.known:
            return str(value)
        raise ValueError(f"must be one of {', '.join(self.known)}")


def one_of(*known: S) -> Callable[[object], S]:
    """Return what reads one of these words."""
    found: Any = Choice(known)
    return found


def refused(reason: str) -> Callable[[object], Any]:
    """Return what reads a key that nobody may give."""

    def read(value: object) -> object:
        raise ValueError(reason)

    return read


def duration(value: object) -> float:
    """Read a Go duration in seconds; a bare number is seconds."""
    if isinstance(value, str):
        seconds = parse_seconds(value)
    elif isinstance(value, int | float) and not isinstance(value, bool):
        seconds = BareSeconds(value)
    else:
        raise ValueError('expected a duration such as "30s"')
    if not 0 <= seconds < float("inf"):
        raise ValueError("a duration may not be negative, nor without end")
    return seconds


def signal_name(value: object) -> int:
    """Read a signal by name; ``""`` is none, 0."""
    return parse_signal(text(value))


def own_signal(value: object) -> int:
    """Read a signal that we are to get ourselves."""
    number = signal_name(value)
    if number in map(parse_signal, UNCATCHABLE):
        raise ValueError(f"{value} cannot be caught")
    return number


def strings(value: object) -> list[str]:
    """Read a list of strings; one string is a list of one."""
    return [text(item) for item in as_list(value)]


def wait_times(value: object) -> tuple[float, float]:
    """Read ``"5s"`` (maximum four times that) or ``"5s:10s"``, in seconds."""
    least, colon, most = text(value).partition(":")
    low = duration(least)
    high = duration(most) if colon else 4 * low
    if high < low:
        raise ValueError("the maximum is below the minimum")
    return low, high


def as_list(value: object) -> list[object]:
    """Return a list; one thing is a list of one."""
    if isinstance(value, list):
        return list(value)  # pyright: ignore[reportUnknownArgumentType, reportUnknownVariableType]
    return [value]
