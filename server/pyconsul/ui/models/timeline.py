"""The health timeline of the overview, service and changes pages."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

from pyconsul.types.durations import SECOND
from pyconsul.types.errors import ConsulError, PermissionDeniedError, is_unknown_method
from pyconsul.types.timeline.records import (
    ABSENT,
    FLAP_INTERVAL,
    PASSING,
    Gap,
    Lane,
    Timeline,
)
from pyconsul.ui.blocked_endpoints import BlockedError
from pyconsul.ui.filters import counted
from pyconsul.ui.models.period import RANGES, Period, period_of
from pyconsul.ui.page import PageRequest

SLOTS = 144
REFRESH_S = 30.0
"""Seconds until a page shows new KV changes, which are too frequent to follow."""
_TIMEOUT_S = 3.0
_NO_HISTORY = "n"
_UNSUPPORTED = (
    "There is no timeline, because the server runs Consul or an older pyconsul, which "
    "keep no history."
)
_BLOCKED = "This agent blocks the endpoint for the timeline."
_UNAVAILABLE = "The timeline is unavailable, because no server has responded."


@dataclass(frozen=True, slots=True)
class Run:
    """Adjacent slots with the same level."""

    first: int
    count: int
    level: str


@dataclass(frozen=True, slots=True)
class TimelineView:
    """A timeline as the templates draw it; ``problem`` says why there is none."""

    period: Period
    service: str
    data: Timeline
    problem: str = ""

    def runs(self, lane: Lane) -> Iterator[Run]:
        """Yield the parts of a lane, in which ``n`` marks slots without history."""
        levels = list(lane.levels)
        for run in self.missing("health"):
            levels[run.first : run.first + run.count] = _NO_HISTORY * run.count
        first = 0
        for level, slots in groupby(levels):
            count = len(list(slots))
            if level != ABSENT:
                yield Run(first, count, level)
            first += count

    def levels(
        self, lane: Lane, words: Mapping[str, str]
    ) -> list[tuple[int, int, str]]:
        """Return a lane's runs with their ``words``, for ``charts.mjs``."""
        return [(run.first, run.count, words[run.level]) for run in self.runs(lane)]

    def counts(self, category: str, noun: str) -> list[tuple[int, int, str]]:
        """Return a category's marks and gaps, for ``charts.mjs``."""
        marks = [(slot, 1, counted(n, noun)) for slot, n in self.marks(category)]
        gaps = [(run.first, run.count, "no history") for run in self.missing(category)]
        return marks + gaps

    def missing(self, category: str) -> list[Run]:
        """Return the whole slots that lack the changes of a category.

        A gap that is shorter than a slot is a run of no slots.
        """
        period = self.period
        runs: list[Run] = []
        for gap in self.gaps:
            if gap.category in ("", category):
                first = max(-((period.since - gap.start) // period.step), 0)
                end = ((gap.end or period.until) - period.since) // period.step
                # The last slot shows the current state, which is always known.
                end = min(end, period.slots - 1)
                runs.append(Run(min(first, end), max(end - first, 0), _NO_HISTORY))
        return runs

    @property
    def gaps(self) -> Sequence[Gap]:
        """The gaps in the period."""
        return self.data.gaps or ()

    def marks(self, category: str) -> list[tuple[int, int]]:
        """Return each slot that has changes of a category, with their number."""
        counts = (self.data.marks or {}).get(category) or ()
        return [(slot, count) for slot, count in enumerate(counts) if count]

    def seconds(self, slot: int) -> int:
        """Return the Unix time of the middle of a slot."""
        return (self.period.start_of(slot) + self.period.step // 2) // SECOND

    def is_flapping(self, lane: Lane) -> bool:
        """Return whether a check of the lane is flapping now."""
        return (self.data.now or time.time_ns()) - lane.flapped_at <= FLAP_INTERVAL

    @staticmethod
    def had_problems(lane: Lane) -> bool:
        """Return whether the lane was ever not passing during the period."""
        return bool(lane.levels.strip(PASSING + ABSENT))


async def read_timeline(
    visit: PageRequest, service: str = "", *, limit: int = 0
) -> TimelineView:
    """Read the timeline of a service or of all services, with ``limit`` changes.

    Unless the URL selects a period, it is the shortest that covers the whole history.
    """
    now = visit.now_ns()
    visit.max_age_s = min(visit.max_age_s or REFRESH_S, REFRESH_S)
    *shorter, longest = (period_of(visit, name, SLOTS, now) for name in RANGES)
    # Without slots and changes, the server returns only the gaps.
    view = await _read(visit, longest, service, limit=0, slots=0)
    if view.problem:
        return view
    began = next((g.end for g in view.gaps if not g.start and not g.category), 0)
    fitted = next((period for period in shorter if period.since < began), longest)
    return await _read(visit, fitted, service, limit=limit, slots=fitted.slots)


async def _read(
    visit: PageRequest, period: Period, service: str, *, limit: int, slots: int
) -> TimelineView:
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            data: Timeline = await visit.read(
                "Internal.Timeline",
                follow=False,
                since=period.since,
                until=period.until,
                slots=slots,
                service=service,
                limit=limit,
                wants_now=True,
                shows_maintenance=True,
                shows_overrides=True,
            )
    except PermissionDeniedError:
        raise
    except BlockedError:
        return TimelineView(period, service, Timeline(), _BLOCKED)
    except (ConsulError, TimeoutError) as error:
        visit.missing.add("Internal.Timeline", error)
        problem = _UNSUPPORTED if is_unknown_method(error) else _UNAVAILABLE
        return TimelineView(period, service, Timeline(), problem)
    return TimelineView(period, service, data)
