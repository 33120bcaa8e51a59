"""Parse and format Go durations such as ``"1m30s"``, counted in nanoseconds."""

from __future__ import annotations

import re

from ..limits import Limit

NANOSECOND = 1
MICROSECOND = 1_000
MILLISECOND = 1_000_000
SECOND = 1_000_000_000
MINUTE = 60 * SECOND
HOUR = 60 * MINUTE
DAY = 24 * HOUR

_UNITS = {
    "ns": 1,
    "us": MICROSECOND,
    "µs": MICROSECOND,  # U+00B5
    "μs": MICROSECOND,  # U+03BC
    "ms": MILLISECOND,
    "s": SECOND,
    "m": MINUTE,
    "h": HOUR,
}
_UNITS_WITH_DAYS = {**_UNITS, "d": DAY}
_PART = re.compile(r"([0-9]*)(?:\.([0-9]*))?([^0-9.]*)")
_MAX = (1 << 63) - 1
PARTS_MAX = Limit(1000, "duration_parts")
"""Parts such as `30s` in one duration, also in an agent; a longer duration is invalid.

Each part takes two microseconds to parse, and a real duration has at most a few.
"""
_DIGITS_MAX = 19
"""The number of digits in the largest 64-bit nanosecond count."""


def parse_duration(text: str, *, days: bool = False) -> int:
    """Parse a Go duration into nanoseconds.

    Raises ValueError with Go's message if it is invalid. Only ``0`` can omit the unit.
    With ``days``, the unit ``d`` means 24 hours, although Go lacks it.
    """
    units = _UNITS_WITH_DAYS if days else _UNITS
    at = 1 if text.startswith(("+", "-")) else 0
    if text[at:] == "0":
        return 0
    if at == len(text):
        raise ValueError(f'time: invalid duration "{text}"')
    total = parts = 0
    while at < len(text):
        parts += 1
        if parts > PARTS_MAX:
            PARTS_MAX.reached()
            raise ValueError(f"time: invalid duration: more than {PARTS_MAX} units")
        match = _PART.match(text, at)
        assert match is not None
        whole, fraction, unit = match.groups()
        if not whole and not fraction:
            raise ValueError(f'time: invalid duration "{text}"')
        if not unit:
            raise ValueError(f'time: missing unit in duration "{text}"')
        if unit not in units:
            raise ValueError(f'time: unknown unit "{unit}" in duration "{text}"')
        whole, fraction = whole.lstrip("0"), (fraction or "")[:_DIGITS_MAX]
        if len(whole) > _DIGITS_MAX:
            raise ValueError(f'time: invalid duration "{text}"')
        total += int(whole or "0") * units[unit]
        total += int(fraction or "0") * units[unit] // 10 ** len(fraction)
        if total > _MAX:
            raise ValueError(f'time: invalid duration "{text}"')
        at = match.end()
    return -total if text[0] == "-" else total


def parse_seconds(text: str) -> float:
    """Parse a Go duration into seconds; raise ValueError if it is invalid."""
    return parse_duration(text) / SECOND


def parse_flag_seconds(text: str) -> float:
    """Parse a flag's duration into seconds; unlike a Go duration, it can have days."""
    return parse_duration(text, days=True) / SECOND


def format_duration(ns: int) -> str:
    """Format nanoseconds as Go does: ``72h0m0s``, ``1.5s``, ``200ms`` or ``0s``."""
    if ns == 0:
        return "0s"
    sign = "-" if ns < 0 else ""
    ns = abs(ns)
    if ns < SECOND:
        for unit, scale in (("ms", MILLISECOND), ("µs", MICROSECOND), ("ns", 1)):
            if ns >= scale:
                return sign + _decimal(ns, scale) + unit
    hours, rest = divmod(ns, HOUR)
    minutes, rest = divmod(rest, MINUTE)
    seconds = _decimal(rest, SECOND) + "s"
    if hours:
        return f"{sign}{hours}h{minutes}m{seconds}"
    if minutes:
        return f"{sign}{minutes}m{seconds}"
    return sign + seconds


def _decimal(value: int, scale: int) -> str:
    whole, part = divmod(value, scale)
    if not part:
        return str(whole)
    digits = len(str(scale)) - 1
    return f"{whole}.{part:0{digits}d}".rstrip("0")
