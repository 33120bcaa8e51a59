"""The period that a timeline or chart shows, which the page's URL selects."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime

from pyconsul.types.durations import SECOND
from pyconsul.types.errors import BadRequestError
from pyconsul.ui.filters import format_span
from pyconsul.ui.page import PageRequest

RANGES = {"1h": 3600, "6h": 6 * 3600, "24h": 24 * 3600}
_ZOOM_S = 3600
_ZOOM_AFTER_S = 900
"""A zoomed period shows more of the time before an event, which has its cause."""


@dataclass(frozen=True, slots=True)
class Period:
    """A period in Unix nanoseconds, divided into ``slots`` equal parts.

    ``name`` is its key in ``RANGES``, or ``""`` for the hour around a chosen time.
    """

    name: str
    since: int
    until: int
    slots: int

    @property
    def step(self) -> int:
        """The length of a slot."""
        return (self.until - self.since) // self.slots

    @property
    def title(self) -> str:
        """A description such as ``the last 6 hours``."""
        if not self.name:
            return f"{_clock(self.since)} to {_clock(self.until)} UTC"
        hours = RANGES[self.name] // 3600
        return "the last hour" if hours == 1 else f"the last {hours} hours"

    def start_of(self, slot: int) -> int:
        """Return the time at which a slot starts."""
        return self.since + slot * self.step

    def describe(self, first: int, end: int) -> str:
        """Return the times of the slots from ``first`` to just before ``end``."""
        start, stop = (_clock(self.start_of(slot)) for slot in (first, end))
        return f"{start} UTC" if start == stop else f"{start} to {stop} UTC"

    def axis(self) -> list[str]:
        """Return the labels of five evenly spaced times."""
        quarter = (self.until - self.since) // 4
        if not self.name:
            return [_clock(self.since + number * quarter) for number in range(5)]
        ages = [number * quarter // SECOND for number in (4, 3, 2, 1)]
        labels = [
            f"{age / 3600:g} h" if age >= 3600 else format_span(age) for age in ages
        ]
        return [f"{labels[0]} ago", *labels[1:], "now"]


def _clock(at: int) -> str:
    return datetime.fromtimestamp(at // SECOND, UTC).strftime("%H:%M")


def period_of(visit: PageRequest, default: str, slots: int, now: int) -> Period:
    """Return the period that the ``range`` or ``at`` parameter selects."""
    name, at = visit.query.get("range") or default, number_in(visit, "at")
    if name not in RANGES:
        raise BadRequestError(f"Invalid range: use one of {', '.join(RANGES)}")
    length_s = _ZOOM_S if at else RANGES[name]
    step_s, now_s = length_s // slots, now // SECOND
    end_s = max(min(at + _ZOOM_AFTER_S, now_s), length_s) if at else now_s
    # Whole slots keep the page the same from one rendering to the next.
    until_s = (end_s // step_s + 1) * step_s
    return Period(
        "" if at else name, (until_s - length_s) * SECOND, until_s * SECOND, slots
    )


def number_in(visit: PageRequest, name: str) -> int:
    """Return a query parameter that holds a time, or 0 if it is not set."""
    text = visit.query.get(name) or "0"
    if not (text.isascii() and text.isdecimal() and len(text) < 20) or int(text) >> 63:
        raise BadRequestError(f"Invalid {name}: expected a Unix time")
    return int(text)
