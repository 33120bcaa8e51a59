"""Timeouts for missing keys, and formatting of the queries that block a template."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from pyconsul_template.data.source import Entry, describe

NAMES_MAX = 20
"""Maximum number of missing queries to list in one message."""


def describe_entries(entries: Iterable[Entry]) -> str:
    """Return a sorted, comma-separated list of up to ``NAMES_MAX`` query
    descriptions.
    """
    names = sorted(describe(entry.query) for entry in entries)
    more = len(names) - NAMES_MAX
    return ", ".join(names[:NAMES_MAX]) + (f" and {more} more" if more > 0 else "")


class KeyTimeouts:
    """Tracks the deadlines set by ``key(..., timeout=...)``. Times are in seconds."""

    def __init__(self) -> None:
        """Start without deadlines."""
        self._at: dict[tuple[int, Entry], tuple[float, float]] = {}

    def update(
        self,
        index: int,
        absent: frozenset[Entry],
        limits: Mapping[Entry, float],
        now: float,
    ) -> None:
        """Start deadlines for a template's missing keys, and clear them for keys that
        exist.

        ``index`` identifies the template, ``absent`` holds its missing keys, and
        ``limits`` holds each key's timeout.
        """
        for key in [
            key for key in self._at if key[0] == index and key[1] not in absent
        ]:
            del self._at[key]
        for entry, limit_s in limits.items():
            if entry in absent:
                self._at.setdefault((index, entry), (now + limit_s, limit_s))

    def expired(self, now: float) -> str:
        """Describe the keys whose deadline has passed; return ``""`` if there are
        none.
        """
        late = {e: limit for (_, e), (at, limit) in self._at.items() if at <= now}
        return "; ".join(
            f"{describe(entry.query)} has been missing for {limit:g}s"
            for entry, limit in late.items()
        )

    def next_timer(self) -> float | None:
        """Return the earliest deadline, or ``None`` if there is none."""
        return min((at for at, _ in self._at.values()), default=None)
