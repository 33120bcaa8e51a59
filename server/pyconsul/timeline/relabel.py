"""Move the times of a change history after the clock has jumped."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from pyconsul.timeline.archive import Archive
from pyconsul.types.timeline.records import Change, Gap

Move = Callable[[int], int]
"""Returns the new value of a time. It keeps their order, and 0 stays 0."""


def mover(amount: int, boundary: int = 0, earlier: int = 0) -> Move:
    """Return a ``Move`` that adds ``amount``, or ``earlier`` before ``boundary``."""
    return lambda at: at and max(at + (earlier if at < boundary else amount), 1)


def moved_change(change: Change, move: Move) -> Change:
    """Return a change with its new times."""
    first_at = change.first_at and move(change.first_at)
    return replace(change, at=move(change.at), first_at=first_at)


def moved_gap(gap: Gap, move: Move) -> Gap:
    """Return a gap with its new times."""
    return replace(gap, start=move(gap.start), end=move(gap.end))


def newest_time(archive: Archive) -> int:
    """Return the latest time at which an archive's clock is known to have been."""
    gaps = (max(gap.start, gap.end) for gap in archive.gaps)
    return max((*gaps, *(change.at for change in archive.last_writes)), default=0)
