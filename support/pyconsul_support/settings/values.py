"""Parsers for configuration values, which can come from files or from flags.

Each parser returns the value, or raises ValueError that states what was expected.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul_support.formats.durations import parse_flag_seconds
from pyconsul_support.platform.signals import (
    HAS_RELOAD_SIGNALS,
    UNCATCHABLE,
    parse_signal,
)


class BareSeconds(float):
    """A duration that was given as a number without a unit."""


def text(value: object) -> str:
    """Parse a string value; numbers are converted to strings."""
    if isinstance(value, str):
        return value
    if isinstance(value, int | float) and not isinstance(value, bool):
        return str(value)
    raise ValueError("expected a string")


def boolean(value: object) -> bool:
    """Parse a boolean, which can also be a string such as ``"true"`` or a number."""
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
    """Parse a non-negative integer."""
    if isinstance(value, str) and value.isascii() and value.isdecimal():
        value = int(value[:20])
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise ValueError("expected a whole number")
    return value


def integer(value: object) -> int:
    """Parse an integer, which can be negative."""
    sign = -1 if isinstance(value, str) and value.startswith("-") else 1
    if isinstance(value, int) and value < 0:
        sign, value = -1, -value
    return sign * number(value.removeprefix("-") if isinstance(value, str) else value)


def string_map(value: object) -> dict[str, str]:
    """Parse a ``meta`` block, which has names with string values."""
    result: dict[str, str] = {}
    parts: list[Any] = as_list(value)
    for part in parts:
        if not hasattr(part, "items"):
            raise ValueError('expected a block: meta { name = "value" }')
        result |= {text(name): text(item) for name, item in part.items()}
    return result


def words(value: object) -> str | list[str]:
    """Parse a command, given as a string or as a list of arguments."""
    return value if isinstance(value, str) else strings(value)


class Choice:
    """A parser that accepts only one of a fixed set of words."""

    def __init__(self, known: tuple[str, ...]) -> None:
        self.known = known

    def __call__(self, value: object) -> str:
        """Return the value if it is one of the allowed words; else raise ValueError."""
        if value in self.known:
            return str(value)
        raise ValueError(f"must be one of {', '.join(self.known)}")


def one_of[S: str](*known: S) -> Callable[[object], S]:
    """Return a parser that accepts only the given words."""
    parser: Any = Choice(known)
    return parser


def duration(value: object) -> float:
    """Parse a duration into seconds; a number without a unit means seconds."""
    if isinstance(value, str):
        seconds = parse_flag_seconds(value)
    elif isinstance(value, int | float) and not isinstance(value, bool):
        seconds = BareSeconds(value)
    else:
        raise ValueError('expected a duration such as "30s"')
    if not 0 <= seconds < float("inf"):
        raise ValueError("a duration must not be negative or infinite")
    return seconds


def signal_name(value: object) -> int:
    """Parse a signal name into its number; ``""`` means no signal and gives 0."""
    return parse_signal(text(value))


def catchable_signal(value: object) -> int:
    """Parse the name of a signal that the tool must be able to catch."""
    number = signal_name(value)
    if number in map(parse_signal, UNCATCHABLE):
        raise ValueError(f"{value} cannot be caught")
    return number


def tool_reload_signal(value: object) -> int:
    """Parse the name of the signal that reloads the tool's configuration."""
    _require_reload_signals(value, "remove the setting, and restart the tool instead")
    return catchable_signal(value)


def child_reload_signal(value: object) -> int | None:
    """Parse a child's reload signal; ``SIGNULL`` gives 0, and ``""`` gives ``None``."""
    _require_reload_signals(
        value,
        "remove the setting to restart the child, or run a command instead "
        "(reload_command in pyconsul-template, on_change in envconsul)",
    )
    return None if value == "" else signal_name(value)


def _require_reload_signals(value: object, alternative: str) -> None:
    if not HAS_RELOAD_SIGNALS and text(value).upper() not in ("", "NULL", "SIGNULL"):
        raise ValueError(f"Windows has no reload signals; {alternative}")


def strings(value: object) -> list[str]:
    """Parse a list of strings; a single string becomes a one-element list."""
    return [text(item) for item in as_list(value)]


def wait_times(value: object) -> tuple[float, float]:
    """Parse ``MIN`` or ``MIN:MAX`` into seconds; MAX defaults to four times MIN."""
    least, colon, most = text(value).partition(":")
    low = duration(least)
    high = duration(most) if colon else 4 * low
    if high < low:
        raise ValueError("the maximum is below the minimum")
    return low, high


def as_list(value: object) -> list[object]:
    """Return a copy of a list, or wrap any other value in a list."""
    if isinstance(value, list):
        return list(value)  # pyright: ignore[reportUnknownArgumentType, reportUnknownVariableType]
    return [value]
