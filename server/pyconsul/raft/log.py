"""The in-memory view of the Raft log: the recent entries and the term of every entry.

Older entries are read from the log store, so memory use does not grow with the log.
Terms never decrease, so only one ``(first index, term)`` pair is stored for each term.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from operator import itemgetter
from typing import Protocol

from pyconsul.raft.messages import Entry

_FIRST_INDEX = itemgetter(0)


class LogReader(Protocol):
    """Reads log entries from durable storage."""

    def read(self, first: int, last: int, max_bytes: int) -> list[Entry]:
        """Return the entries from index ``first`` to ``last``, inclusive.

        The result is limited to ``max_bytes`` but always has at least one entry.
        """
        ...


class RaftLog:
    """The Raft log from ``first_index`` to ``last_index``, with its progress indexes.

    - ``submitted``: the last index given to the store.
    - ``stable``: the last durable index, at most ``submitted``.
    - ``committed``: the last index stored by a quorum.
    - ``delivered``: the last index given to the FSM.
    - ``applied``: the last index that the FSM applied, at most ``delivered``.
    """

    def __init__(
        self,
        reader: LogReader,
        *,
        first_index: int = 1,
        last_index: int = 0,
        terms: Sequence[tuple[int, int]] = (),
        snapshot_index: int = 0,
        snapshot_term: int = 0,
    ) -> None:
        self._reader = reader
        self._runs = list(terms)
        self._entries: list[Entry] = []
        self._bytes = 0
        self._cache_first = last_index + 1
        self.first_index = first_index
        self.last_index = last_index
        self.snapshot_index = snapshot_index
        self.snapshot_term = snapshot_term
        self.stable = last_index
        self.submitted = last_index
        self.committed = snapshot_index
        self.delivered = snapshot_index
        self.applied = snapshot_index
        self.last_term = self.term(last_index) or 0

    def term(self, index: int) -> int | None:
        """Return the term of the entry at ``index``, or ``None`` if it is unknown."""
        if self.first_index <= index <= self.last_index:
            position = bisect_right(self._runs, index, key=_FIRST_INDEX)
            return self._runs[position - 1][1] if position else None
        if index == self.snapshot_index:
            return self.snapshot_term
        return 0 if index == 0 else None

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries that directly follow the last entry."""
        for entry in entries:
            if entry.term != self.last_term or not self._runs:
                self._runs.append((entry.index, entry.term))
                self.last_term = entry.term
            self._bytes += len(entry.data) + 32
        self._entries.extend(entries)
        self.last_index = entries[-1].index

    def truncate_from(self, index: int) -> None:
        """Delete the entries from ``index`` on, which must be uncommitted."""
        assert index > self.committed, "a committed entry would be lost"
        if index < self._cache_first:
            self._entries.clear()
            self._cache_first = index
            self._bytes = 0
        else:
            at = index - self._cache_first
            self._bytes -= sum(len(e.data) + 32 for e in self._entries[at:])
            del self._entries[at:]
        while self._runs and self._runs[-1][0] >= index:
            self._runs.pop()
        self.last_index = index - 1
        self.stable = min(self.stable, index - 1)
        self.submitted = min(self.submitted, index - 1)
        self.last_term = self.term(index - 1) or 0

    def conflict(self, entries: Sequence[Entry]) -> int:
        """Return the position in ``entries`` of the first entry that this log lacks.

        An entry with the same index but a different term counts as lacking. Return
        ``len(entries)`` if the log has all of them.
        """
        for position, entry in enumerate(entries):
            if self.term(entry.index) != entry.term:
                return position
        return len(entries)

    def last_at_most(self, index: int, term: int) -> tuple[int, int]:
        """Find the last log entry up to ``index`` whose term is at most ``term``.

        Return the entry's ``(index, term)``. The returned term is 0 if the search
        reaches an entry that log compaction has deleted.
        """
        index = min(index, self.last_index)
        while True:
            index_term = self.term(index)
            if index_term is None:
                return index, 0
            if index_term <= term or index == 0:
                return index, index_term
            position = bisect_right(self._runs, index, key=_FIRST_INDEX)
            start = self._runs[position - 1][0] if position else self.first_index
            index = max(start, self.first_index) - 1

    def entries(self, first: int, last: int, count: int, max_bytes: int) -> list[Entry]:
        """Return the log entries from index ``first`` to ``last``, inclusive.

        The result is limited to ``count`` entries and about ``max_bytes`` bytes.
        """
        last = min(last, first + count - 1, self.last_index)
        if first > last:
            return []
        if first < self._cache_first:
            return self._reader.read(first, min(last, self._cache_first - 1), max_bytes)
        at = first - self._cache_first
        entries = self._entries[at : at + last - first + 1]
        if self._bytes > max_bytes:
            size = 0
            for position, entry in enumerate(entries):
                size += len(entry.data) + 32
                if size > max_bytes and position:
                    return entries[:position]
        return entries

    def take_unsubmitted(self) -> list[Entry]:
        """Return the new entries to write to disk, and mark them as submitted."""
        if self.submitted == self.last_index:
            return []
        entries = self._entries[self.submitted + 1 - self._cache_first :]
        self.submitted = self.last_index
        return entries

    def stable_to(self, index: int, term: int) -> None:
        """Mark the entries up to ``index`` as durable.

        This does nothing if the entry at ``index`` was replaced and no longer has the
        term ``term``.
        """
        if index > self.stable and self.term(index) == term:
            self.stable = index

    def applied_to(self, index: int) -> None:
        """Record that the FSM has applied the entries up to ``index``."""
        if index > self.applied:
            self.applied = index

    def trim(self, keep: int, max_bytes: int) -> None:
        """Evict old entries from memory, down to ``keep`` entries and ``max_bytes``.

        Eviction starts only when the entries in memory exceed twice either limit. Only
        entries that are applied and durable are evicted.
        """
        over = len(self._entries) > 2 * keep or self._bytes > 2 * max_bytes
        if not over:
            return
        limit = min(self.applied, self.stable) - self._cache_first + 1
        drop = 0
        size = self._bytes
        while drop < limit and (len(self._entries) - drop > keep or size > max_bytes):
            size -= len(self._entries[drop].data) + 32
            drop += 1
        if drop:
            del self._entries[:drop]
            self._cache_first += drop
            self._bytes = size

    def compact(self, first_kept: int, index: int, term: int) -> None:
        """Record a snapshot at ``index`` and drop entries before ``first_kept``."""
        self.snapshot_index = index
        self.snapshot_term = term
        first_kept = min(first_kept, self.stable + 1, self.applied + 1)
        if first_kept <= self.first_index:
            return
        drop = first_kept - self._cache_first
        if drop > 0:
            self._bytes -= sum(len(e.data) + 32 for e in self._entries[:drop])
            del self._entries[:drop]
            self._cache_first = first_kept
        position = bisect_right(self._runs, first_kept, key=_FIRST_INDEX)
        del self._runs[: max(position - 1, 0)]
        self.first_index = first_kept

    def restore(self, index: int, term: int) -> None:
        """Reset to an empty log that follows a snapshot at ``index`` and ``term``."""
        self._entries.clear()
        self._runs.clear()
        self._bytes = 0
        self._cache_first = index + 1
        self.first_index = index + 1
        self.last_index = self.submitted = index
        self.last_term = term
        self.snapshot_index = index
        self.snapshot_term = term
        self.committed = self.delivered = self.applied = self.stable = index
