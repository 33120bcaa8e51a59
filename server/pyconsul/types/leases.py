"""The definition of a lease, which is a session that has a TTL and no checks."""

from __future__ import annotations

from collections.abc import Sized

from pyconsul.types.durations import DurationError, parse_duration


def ttl_seconds(ttl: str) -> float:
    """Return a session's TTL in seconds, or 0 if it has none."""
    try:
        return parse_duration(ttl or "0") / 1e9
    except DurationError:
        return 0.0  # A restored record can hold any string.


def is_lease(ttl: str, *checks: Sized | None) -> bool:
    """Return whether a session with this TTL and these lists of checks is a lease."""
    return not any(checks) and ttl_seconds(ttl) > 0
