"""The period that a timeline or chart shows, which the page's URL selects."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from math import ceil

from markupsafe import Markup

from pyconsul.types.durations import SECOND
from pyconsul.types.errors import BadRequestError
from pyconsul.ui.filters import ZONE, clock
from pyconsul.ui.page import PageRequest

RANGES = {"5m": 300, "15m": 900, "1h": 3600, "6h": 6 * 3600, "24h": 24 * 3600}
_ZOOM_S = 3600
_ZOOM_AFTER_S = 900
"""A zoomed period shows more of the time before an event, which has its cause."""
_SELECTED_MAX_S = 25 * 3600
_STEP_MIN_S = 10
"""The interval of the servers' samples. A shorter slot would have no value."""
_SLOTS_MIN = 6


@dataclass(frozen=True, slots=True)
class Period:
    """A period in Unix nanoseconds, divided into ``slots`` equal parts.

    ``name`` is its key in ``RANGES``, or ``""`` for a period that the reader chose.
    ``now`` decides which times are shown with their date.
    """

    name: str
    since: int
    until: int
    slots: int
    now: int = 0

    @property
    def step(self) -> int:
        """The length of a slot."""
        return (self.until - self.since) // self.slots

    @property
    def title(self) -> str:
        """A description such as ``the last 6 hours``."""
        if not self.name:
            start, end = self._label(self.since, True), self._label(self.until, False)
            return Markup("{} to {} {}").format(start, end, ZONE)
        hours, minutes = divmod(RANGES[self.name] // 60, 60)
        if not hours:
            return f"the last {minutes} minutes"
        return "the last hour" if hours == 1 else f"the last {hours} hours"

    def start_of(self, slot: int) -> int:
        """Return the time at which a slot starts."""
        return self.since + slot * self.step

    def describe(self, first: int, end: int) -> str:
        """Return the times of the slots from ``first`` to just before ``end``."""
        start, stop = (_clock(self.start_of(slot)) for slot in (first, end))
        return f"{start} UTC" if start == stop else f"{start} to {stop} UTC"

    def axis(self) -> list[str]:
        """Return five evenly spaced clock times. The first can have a date."""
        quarter = (self.until - self.since) // 4
        return [self._label(self.since + n * quarter, not n) for n in range(5)]

    def _label(self, at: int, is_dated: bool) -> Markup:
        is_short = self.until - self.since < 600 * SECOND
        return clock(at / SECOND, self.now / SECOND if is_dated else None, is_short)


def _clock(at: int) -> str:
    return datetime.fromtimestamp(at // SECOND, UTC).strftime("%H:%M")


def period_of(visit: PageRequest, default: str, slots: int, now: int) -> Period:
    """Return the period that ``range``, ``at``, or ``since`` and ``until`` select."""
    if visit.query.get("since") or visit.query.get("until"):
        return _selected(visit, slots, now)
    name, at = visit.query.get("range") or default, number_in(visit, "at")
    if name not in RANGES:
        raise BadRequestError(f"Invalid range: use one of {', '.join(RANGES)}")
    length_s = _ZOOM_S if at else RANGES[name]
    slots = min(slots, length_s // _STEP_MIN_S)
    step_s, now_s = length_s // slots, now // SECOND
    end_s = max(min(at + _ZOOM_AFTER_S, now_s), length_s) if at else now_s
    # Whole slots keep the page the same from one rendering to the next.
    until_s = (end_s // step_s + 1) * step_s
    since_s = until_s - length_s
    return Period("" if at else name, since_s * SECOND, until_s * SECOND, slots, now)


def _selected(visit: PageRequest, slots: int, now: int) -> Period:
    """Return a period that covers ``since`` to ``until`` in at most ``slots`` slots."""
    since_s, until_s = number_in(visit, "since"), number_in(visit, "until")
    if not 0 < until_s - since_s <= _SELECTED_MAX_S:
        raise BadRequestError(
            "Invalid until: it must be after since, by at most 25 hours"
        )
    if since_s > now // SECOND + _ZOOM_S:
        raise BadRequestError("Invalid since: it is in the future")
    since_s -= since_s % _STEP_MIN_S
    step_s = ceil((until_s - since_s) / (slots * _STEP_MIN_S)) * _STEP_MIN_S
    slots = max(ceil((until_s - since_s) / step_s), _SLOTS_MIN)
    return Period("", since_s * SECOND, (since_s + slots * step_s) * SECOND, slots, now)


def number_in(visit: PageRequest, name: str, meaning: str = "a Unix time") -> int:
    """Return a query parameter that holds a number, or 0 if it is not set."""
    text = visit.query.get(name) or "0"
    if not (text.isascii() and text.isdecimal() and len(text) < 20) or int(text) >> 63:
        raise BadRequestError(f"Invalid {name}: expected {meaning}")
    return int(text)
