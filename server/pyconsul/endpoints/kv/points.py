"""Find the positions in the Raft log that a time can mean.

Jumps of the clock divide the log into periods, in each of which times rise. A time can
mean what the clock showed in a period, or be counted back from the present clock.
Either clock might be the wrong one, so a read must give one result for all meanings.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import inf
from typing import NamedTuple

from pyconsul.lib.cluster_clock import ClusterClock
from pyconsul.state.tables.kv_dates import JUMPS_MAX, ClockJump, Dating
from pyconsul.types.errors import BadRequestError
from pyconsul.types.gotime import time_text
from pyconsul.types.kv.history import Point, PointQuery, UndonePeriod
from pyconsul.types.records import CLOCK_TOLERANCE, Stamp


class Cut(NamedTuple):
    """A position in the log. Between the two indexes, ``time`` decides."""

    first_index: float
    end_index: float
    time: float = 0

    def precedes(self, stamp: Stamp) -> bool:
        """Return whether a write came later. One without a time is from before."""
        if stamp.index >= self.end_index:
            return True
        return stamp.index >= self.first_index and stamp.time > self.time

    def precedes_end(self, ended: Stamp) -> bool:
        """Return whether a version ended later. An end without a time is recent."""
        return self.precedes(ended) if ended.time else ended.index >= self.first_index


PRESENT = Cut(inf, inf)


def cuts_of(point: Point, dating: Dating, now: int) -> list[Cut]:
    """Return the meanings of a point; raises ``BadRequestError`` if it has none."""
    if not point.time:
        return [Cut(point.index + 1, point.index + 1) if point.index else PRESENT]
    if not (jumps := dating.jumps):
        return [Cut(0, inf, point.time)]
    shown = [*_as_shown(point.time, dating, now)]
    cuts = [*{*shown, *_as_elapsed(point.time, jumps)}]
    is_forgotten = len(jumps) >= JUMPS_MAX and any(not c.first_index for c in cuts)
    if is_forgotten or not shown:
        raise ambiguous(point, jumps)
    return cuts


def cuts_of_query(
    query: PointQuery, dating: Dating, clock: ClusterClock, now: int
) -> list[Cut]:
    """Return the meanings of a user's time or duration.

    The user's clock never decides. If it contradicts the servers' clock, it only adds
    the meaning that would hold if the servers were wrong.
    """
    jumps, skew = dating.jumps, now - (query.client_time or now)
    if query.time:
        cuts = cuts_of(Point(time=query.time), dating, now)
        if abs(skew) > CLOCK_TOLERANCE:
            cuts += _counted_back(query.time + skew, jumps)
        return cuts
    cuts = _counted_back(now - query.ago, jumps)
    measured = sum(
        jump.after - jump.before
        for jump in jumps
        if jump.is_measured and jump.index > dating.first_index
    )
    is_measured = abs(clock.shift - measured) <= CLOCK_TOLERANCE
    if is_measured and query.ago <= clock.uptime_ns():
        return cuts
    # A restart might have hidden a jump, of which only the correction was measured.
    shown = _as_shown(now - query.ago, dating, now)
    cuts += shown if jumps else ()
    if abs(error_at_start := skew - measured) > CLOCK_TOLERANCE:
        cuts += _counted_back(now - query.ago - error_at_start, jumps)
    return cuts


def check_not_undone(cuts: Sequence[Cut], periods: Sequence[UndonePeriod]) -> None:
    """Raise ``BadRequestError`` if a restore has undone a meaning of a point."""
    for period in periods:
        first = Stamp(index=period.snapshot_index + 1, time=period.snapshot_time + 1)
        restore = Stamp(index=period.restore_index, time=period.restore_time)
        if any(cut.precedes(restore) and not cut.precedes(first) for cut in cuts):
            raise BadRequestError(
                f"A restore at index {restore.index} ({time_text(restore.time)}) undid "
                f"the writes after index {period.snapshot_index} "
                f"({time_text(period.snapshot_time)}), so the values of that period "
                "are unknown; choose a point before or after it"
            )


def _counted_back(time: int, jumps: Sequence[ClockJump]) -> list[Cut]:
    cuts = [*_as_elapsed(time, jumps)]
    if len(jumps) >= JUMPS_MAX and not cuts[-1].first_index:
        raise ambiguous(Point(time=max(time, 1)), jumps)
    return cuts


def ambiguous_query(query: PointQuery, dating: Dating, now: int) -> BadRequestError:
    """Return the error for a user's time or duration with several meanings."""
    skew = now - (query.client_time or now)
    if dating.jumps and abs(skew) <= CLOCK_TOLERANCE:
        return ambiguous(Point(time=query.time or now - query.ago), dating.jumps)
    return BadRequestError(
        f"The point is ambiguous, because the servers' clock shows {time_text(now)} "
        f"and yours shows {time_text(now - skew)}; use a Raft index from "
        "'pyconsul kv history' instead"
    )


def ambiguous(
    point: Point, jumps: Sequence[ClockJump], key: str = ""
) -> BadRequestError:
    """Return the error for a time with several meanings."""
    subject = f' for "{key}"' if key else ""
    return BadRequestError(
        f"The time {time_text(point.time)} is ambiguous{subject}, because the servers' "
        f"clock jumped, last at index {jumps[-1].index}; use a Raft index from "
        "'pyconsul kv history' instead"
    )


def _as_shown(time: int, dating: Dating, now: int) -> Iterator[Cut]:
    """Yield a cut for each period in which the clock showed a time."""
    end_index, last, began = inf, now + CLOCK_TOLERANCE, 0
    # A period that hides a jump between two boots can appear to span years. That must
    # not make every time on the present clock ambiguous.
    is_present = dating.began <= time <= last
    for jump in (*reversed(dating.jumps), ClockJump()):
        if max(jump.after, began if is_present else 0) <= time <= last:
            yield Cut(jump.index, end_index, time)
        end_index, last, began = jump.index, jump.before, jump.began
        if not (jump.is_measured or is_present):
            last = inf  # The clock ran on for an unknown time after its last write.


def _as_elapsed(time: int, jumps: Sequence[ClockJump]) -> Iterator[Cut]:
    """Yield the cuts for a time on the present clock, extended into the past."""
    end_index, skipped = inf, 0
    for jump in (*reversed(jumps), ClockJump()):
        shown = time - skipped if abs(skipped) > CLOCK_TOLERANCE else time
        if shown >= jump.after or not jump.index:
            yield Cut(jump.index, end_index, max(shown, 1))
            return
        if not jump.is_measured:
            yield Cut(jump.index, jump.index)
        end_index, skipped = jump.index, skipped + jump.after - jump.before
