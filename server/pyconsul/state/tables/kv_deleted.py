"""The entries of a large recursive KV delete, which are taken over chunk by chunk."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Generator, Iterator, Sequence
from operator import attrgetter
from typing import Any, overload

from pyconsul.types.messages import Row
from pyconsul.types.records import DirEntry

_RECORD = attrgetter("record")
_PART_MAX = 1024


class DeletedEntries(Sequence[DirEntry]):
    """A list of KV entries that starts out as the KV table's chunks of rows.

    Reading the entry of each row would block the event loop for 20 ms per 100,000 keys.
    ``drop_rows`` therefore does that after the command, which no reader can observe.
    """

    __slots__ = ("_count", "_starts", "parts")

    def __init__(self) -> None:
        self.parts: list[list[Any]] = []
        """Lists of rows or of entries, each of which is cheap to free."""
        self._starts: list[int] = []
        self._count = 0

    def add_part(self, part: list[Row] | list[DirEntry]) -> None:
        """Append a list in constant time. The caller must not change it afterwards."""
        if part:
            self.parts.append(part)
            self._starts.append(self._count)
            self._count += len(part)

    def append(self, entry: DirEntry) -> None:
        """Append an entry of a snapshot."""
        if self.parts and len(self.parts[-1]) < _PART_MAX:
            self.parts[-1].append(entry)
            self._count += 1
        else:
            self.add_part([entry])

    def drop_rows(self) -> Generator[None]:
        """Replace the rows by their entries, which frees their cached encodings."""
        for at in range(len(self.parts)):
            self.parts[at] = _entries(self.parts[at])
            yield

    def without(self, removed: slice) -> DeletedEntries:
        """Return a copy that lacks a range of the entries."""
        rest = DeletedEntries()
        for part in (
            *self._parts_between(0, removed.start),
            *self._parts_between(removed.stop, self._count),
        ):
            rest.add_part(_entries(part))
        return rest

    def _parts_between(self, low: int, high: int) -> Iterator[list[Any]]:
        for at in range(max(bisect_right(self._starts, low) - 1, 0), len(self.parts)):
            start, part = self._starts[at], self.parts[at]
            if start >= high:
                break
            is_whole = low <= start and start + len(part) <= high
            yield part if is_whole else part[max(low - start, 0) : high - start]

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[DirEntry]:
        for part in self.parts:
            yield from _entries(part)

    @overload
    def __getitem__(self, index: int) -> DirEntry: ...
    @overload
    def __getitem__(self, index: slice) -> list[DirEntry]: ...
    def __getitem__(self, index: int | slice) -> DirEntry | list[DirEntry]:
        if isinstance(index, slice):
            low, high, step = index.indices(self._count)
            assert step == 1
            entries: list[DirEntry] = []
            for part in self._parts_between(low, high):
                entries += _entries(part)
            return entries
        index = range(self._count)[index]
        at = bisect_right(self._starts, index) - 1
        item = self.parts[at][index - self._starts[at]]
        return item.record if isinstance(item, Row) else item


def _entries(part: list[Any]) -> list[DirEntry]:
    return [*map(_RECORD, part)] if part and isinstance(part[0], Row) else part
