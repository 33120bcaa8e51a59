"""A time-limited search of key names and values."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from time import thread_time

from pyconsul.types.records import DirEntry

MAX_RESULTS = 100
SEARCH_S = 0.2
"""CPU time limit of a search in seconds. Waiting for a busy CPU does not count."""
_CHECK_INTERVAL = 64


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The entries that a KV search found, and how much of the data it covered.

    ``seen`` is the number of values that were searched before a limit was reached, out
    of ``total``.
    """

    entries: Sequence[DirEntry]
    seen: int
    total: int

    @property
    def is_full(self) -> bool:
        """Whether the search stopped because it reached the result limit."""
        return len(self.entries) >= MAX_RESULTS


def search(entries: Sequence[DirEntry], text: str, below: int) -> SearchResult:
    """Search KV entries for ``text`` in their keys and values, ignoring case.

    Key names are searched before values. ``below`` is the length of the prefix that the
    keys share, which is not searched. The search stops after ``MAX_RESULTS`` matches or
    ``SEARCH_S`` seconds of CPU time. Return the matches as a ``SearchResult``.
    """
    until = thread_time() + SEARCH_S
    wanted = text.casefold()
    hits: dict[str, DirEntry] = {}
    for at, entry in enumerate(entries):
        if at % _CHECK_INTERVAL == 0 and (
            len(hits) >= MAX_RESULTS or thread_time() > until
        ):
            return SearchResult([*hits.values()][:MAX_RESULTS], 0, len(entries))
        if wanted in entry.key[below:].casefold():
            hits[entry.key] = entry
    raw = text.encode("utf-8", "surrogateescape").lower()
    for at, entry in enumerate(entries):
        if len(hits) >= MAX_RESULTS or (
            at % _CHECK_INTERVAL == 0 and thread_time() > until
        ):
            return SearchResult([*hits.values()][:MAX_RESULTS], at, len(entries))
        if raw in entry.value.lower() and entry.key not in hits:
            hits[entry.key] = entry
    return SearchResult([*hits.values()][:MAX_RESULTS], len(entries), len(entries))
