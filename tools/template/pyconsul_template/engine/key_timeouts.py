"""Enforce timeouts for missing KV keys, and describe what templates wait for."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from pyconsul_template.data.source import Entry, describe

NAMES_MAX = 20
"""Maximum number of missing queries to list in one message."""


def describe_entries(entries: Iterable[Entry], details: Mapping[Entry, str]) -> str:
    """Return up to ``NAMES_MAX`` query descriptions, sorted and comma-separated."""
    names = sorted(
        with_detail(describe(entry.query), details.get(entry, "")) for entry in entries
    )
    more = len(names) - NAMES_MAX
    return ", ".join(names[:NAMES_MAX]) + (f" and {more} more" if more > 0 else "")


def with_detail(name: str, detail: str) -> str:
    """Return the description of a query, followed by what it lacks, if known."""
    return f"{name}: {detail}" if detail else name


class KeyTimeouts:
    """Tracks how long KV keys have been missing, for ``key(..., timeout=...)`` calls.

    Times are in seconds.
    """

    def __init__(self) -> None:
        """Create a tracker in which no key is recorded as missing yet."""
        self._at: dict[tuple[int, Entry], tuple[float, float]] = {}

    def update(
        self,
        index: int,
        absent: frozenset[Entry],
        limits: Mapping[Entry, float],
        now: float,
    ) -> None:
        """Start the timeout of each key that a template found missing in its last
        render.

        The timeouts of keys that are no longer missing are cancelled. ``index``
        identifies the template, ``absent`` holds its missing keys, and ``limits`` holds
        each key's timeout.
        """
        for key in [
            key for key in self._at if key[0] == index and key[1] not in absent
        ]:
            del self._at[key]
        for entry, limit_s in limits.items():
            if entry in absent:
                self._at.setdefault((index, entry), (now + limit_s, limit_s))

    def expired(self, now: float) -> str:
        """Return a message about the keys that have been missing beyond their timeout.

        Returns ``""`` if there are no such keys.
        """
        late = {e: limit for (_, e), (at, limit) in self._at.items() if at <= now}
        return "; ".join(
            f"{describe(entry.query)} has been missing for {limit:g}s"
            for entry, limit in late.items()
        )

    def next_timer(self) -> float | None:
        """Return the earliest time at which a missing key's timeout expires.

        Returns ``None`` if no key with a timeout is currently missing.
        """
        return min((at for at, _ in self._at.values()), default=None)
