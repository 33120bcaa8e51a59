"""Parse Go durations in requests, reporting invalid values as bad requests."""

from __future__ import annotations

from pyconsul.types.errors import BadRequestError
from pyconsul_support.formats import durations
from pyconsul_support.formats.durations import HOUR as HOUR
from pyconsul_support.formats.durations import MICROSECOND as MICROSECOND
from pyconsul_support.formats.durations import MILLISECOND as MILLISECOND
from pyconsul_support.formats.durations import MINUTE as MINUTE
from pyconsul_support.formats.durations import NANOSECOND as NANOSECOND
from pyconsul_support.formats.durations import SECOND as SECOND
from pyconsul_support.formats.durations import format_duration as format_duration

DNS_TTL_S_MAX = (1 << 31) - 1
"""The largest DNS TTL in seconds, which has 31 bits (RFC 2181 section 8)."""


class DurationError(BadRequestError):
    """A string is not a valid Go duration."""


TTL_MIN, TTL_MAX = SECOND, 87_600 * HOUR
"""The bounds of a key's TTL."""


def parse_duration(text: str, *, days: bool = False) -> int:
    """Parse a Go duration into nanoseconds; raises ``DurationError``."""
    try:
        return durations.parse_duration(text, days=days)
    except ValueError as error:
        raise DurationError(str(error)) from None
