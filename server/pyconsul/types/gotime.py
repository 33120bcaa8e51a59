"""Encode and decode times in Go's binary format.

A ``Time`` is nanoseconds since the Unix epoch, and 0 represents Go's zero time (year
1). The time zone is ignored when decoding, and times are always encoded in UTC.
"""

from __future__ import annotations

import struct
from datetime import UTC, datetime
from typing import NewType

Time = NewType("Time", int)
"""A time in nanoseconds since the Unix epoch; 0 represents Go's zero time (year 1)."""

_LAYOUT = struct.Struct(">BqiH")
_YEAR_1 = 62_135_596_800
_SECOND = 1_000_000_000
_UTC = 0xFFFF


def write_time(nanoseconds: int) -> bytes:
    """Encode a time in Go's 15-byte binary format."""
    if not nanoseconds:
        return _LAYOUT.pack(1, 0, 0, _UTC)
    seconds, rest = divmod(nanoseconds, _SECOND)
    return _LAYOUT.pack(1, seconds + _YEAR_1, rest, _UTC)


def read_time(raw: bytes) -> Time:
    """Decode a time from Go's binary format; raises ``ValueError`` if malformed."""
    if not (len(raw) == 15 and raw[0] == 1) and not (len(raw) == 16 and raw[0] == 2):
        raise ValueError("time is malformed")
    _, seconds, rest, _ = _LAYOUT.unpack_from(raw)
    if not seconds and not rest:
        return Time(0)
    return Time((seconds - _YEAR_1) * _SECOND + rest)


def time_text(ns: int) -> str:
    """Format Unix nanoseconds as Go's RFC 3339 time; 0 is Go's zero time."""
    if ns <= 0:
        return "0001-01-01T00:00:00Z"
    whole, part = divmod(ns, _SECOND)
    text = datetime.fromtimestamp(whole, UTC).strftime("%Y-%m-%dT%H:%M:%S")
    return text + (f".{part:09d}".rstrip("0") if part else "") + "Z"


def stored_time(value: object) -> Time:
    """Decode a time in a stored dict; a malformed one counts as Go's zero time."""
    raw = value.encode("utf-8", "surrogateescape") if isinstance(value, str) else value
    try:
        time = read_time(raw if isinstance(raw, bytes) else b"")
        time_text(time)  # The year must be below 10,000.
    except ValueError, OverflowError, OSError:
        return Time(0)
    return time
