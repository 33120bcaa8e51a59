"""Summarize the change history as the lines that the overview page shows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from pyconsul.types.durations import SECOND
from pyconsul.types.timeline.records import (
    FLAP_CHANGES_MIN,
    FLAP_INTERVAL,
    KINDS,
    Change,
)

BURST_INTERVAL_NS = 5 * SECOND


@dataclass(slots=True)
class Line:
    """One line in the overview page's list of recent changes.

    A line can summarize several related changes, and ``count`` is their number.
    """

    change: Change
    """The newest of the changes."""
    first_at: int
    """The time of the oldest of the changes, in Unix nanoseconds."""
    count: int = 1

    def is_flapping(self, now_s: float) -> bool:
        """Return whether the line is about a check that has recently been flapping."""
        is_recent = now_s * SECOND - self.change.at <= FLAP_INTERVAL
        return self.change.kind == "check" and self.count > 1 and is_recent


def fold_changes(changes: Sequence[Change], *, bursts: bool = True) -> list[Line]:
    """Convert cluster changes to lines for the overview page, newest first.

    Repeated status changes of one health check are combined into one line. With
    ``bursts``, similar changes, such as many key writes, are also combined.
    """
    lines: list[Line] = []
    for run in _runs(changes):
        count = sum(change.count for change in run)
        if run[0].kind == "check" and count >= FLAP_CHANGES_MIN and _flaps(run):
            lines.append(Line(run[0], run[-1].first_at or run[-1].at, count))
        else:
            lines += [Line(change, change.at) for change in run]
    lines.sort(key=lambda line: -line.change.at)
    folded: list[Line] = []
    names: set[str] = set()
    for line in lines:
        change = line.change
        if bursts and folded and _continues_burst(folded[-1], change):
            folded[-1].count += change.kind != "key" or change.name not in names
            folded[-1].first_at = change.at
        else:
            folded.append(line)
            names.clear()
        names.add(change.name)
    return folded


def without_exec_jobs(changes: Sequence[Change]) -> list[Change]:
    """Leave out the keys through which ``exec`` passes commands and their output."""
    return [
        change
        for change in changes
        if not (change.kind in KINDS["kv"] and change.name.startswith("_rexec/"))
    ]


def _flaps(run: Sequence[Change]) -> bool:
    """Return whether a check's changes are more than its start and one failure."""
    # Older servers do not count, and a new registration resets the server's count.
    counted = max(change.run for change in run)
    failures = sum(change.state == "critical" for change in run)
    return not counted or counted >= FLAP_CHANGES_MIN or failures > 1


def _runs(changes: Sequence[Change]) -> list[list[Change]]:
    """Split the change history into groups that might show a flapping health check.

    A group holds successive status changes of one check that are at most
    ``FLAP_INTERVAL`` apart. Any other kind of change forms a group of one.
    """
    runs: list[list[Change]] = []
    by_check: dict[tuple[str, str], list[Change]] = {}
    for change in changes:
        if change.kind != "check":
            runs.append([change])
            continue
        # Older servers do not report the check ID.
        key = (change.node, change.check_id or change.name)
        run = by_check.get(key)
        if run is None or (run[-1].first_at or run[-1].at) - change.at > FLAP_INTERVAL:
            run = by_check[key] = []
            runs.append(run)
        run.append(change)
    return runs


def _top(key: str) -> str:
    """Return a key's first prefix. Keys with different ones are unrelated."""
    return key[: key.find("/") + 1]


def _continues_burst(line: Line, change: Change) -> bool:
    last = line.change
    return (
        change.kind in ("key", "service", "node")
        and not (last.is_prefix or change.is_prefix)
        and (last.kind, last.state) == (change.kind, change.state)
        and (change.kind != "key" or _top(last.name) == _top(change.name))
        and last.at - change.at < line.count * BURST_INTERVAL_NS
    )
