"""Compute earlier values and differences from a copy of a prefix's KV history."""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby, repeat
from operator import itemgetter
from typing import Any, NamedTuple

from pyconsul.endpoints.kv.changes import PAGE_BYTES
from pyconsul.endpoints.kv.points import (
    PRESENT,
    Cut,
    ambiguous,
    ambiguous_query,
    check_not_undone,
    cuts_of,
    cuts_of_query,
)
from pyconsul.lib.cluster_clock import ClusterClock
from pyconsul.lib.timeslice import SlicedWork, for_each
from pyconsul.state.memdb.key_encoding import from_byte_key, to_byte_key
from pyconsul.state.store import StateStore
from pyconsul.state.tables.kv import HIDDEN_PREFIX
from pyconsul.state.tables.kv_dates import Dating
from pyconsul.state.tables.kv_versions import (
    PastVersion,
    PrefixHistory,
    TreeDeletion,
    span,
    written,
)
from pyconsul.types.errors import BadRequestError
from pyconsul.types.gotime import time_text
from pyconsul.types.kv.history import (
    Difference,
    Differences,
    Point,
    PointQuery,
)
from pyconsul.types.records import DirEntry, Stamp

_KEYS_PER_SLICE = 128
_CURRENT, _VERSIONS, _GAP = -1, -2, -3


class _Timeline(NamedTuple):
    """All that is known about one key."""

    name: str
    past: list[PastVersion]
    current: DirEntry | None


class _Unknown:
    """The value of a key at a point for which its versions have been dropped."""


_UNKNOWN = _Unknown()


class HistoryView:
    """A key's or prefix's history at one moment, which later writes do not change."""

    def __init__(
        self,
        state: StateStore,
        history: PrefixHistory,
        key: str,
        recurse: bool,
        may_read: Callable[[str], bool],
        dating: Dating,
        now: int,
    ) -> None:
        self._dating, self._now = dating, now
        self._undone = state.kv_history.undone
        name = to_byte_key(key)
        self._recurse, self._may_read, self._since = recurse, may_read, history.since
        self._name = name
        self._sources: list[tuple[int, Sequence[str], Sequence[Any]]] = []
        for kind, table in ((_CURRENT, state.kv_rows), (_VERSIONS, history.versions)):
            if recurse:
                self._sources.append((kind, table.keys(name), table.values(name)))
            elif (value := table.get(name)) is not None:
                self._sources.append((kind, [name], [value]))
        self._trees: list[TreeDeletion] = [*history.trees.values()]
        self._sources += [(n, t.names, t.entries) for n, t in enumerate(self._trees)]
        self._key_gaps = {n: at for (n, tree), at in history.gaps.items() if not tree}
        self._tree_gaps = [
            (prefix, until)
            for (prefix, is_tree), until in history.gaps.items()
            if is_tree and (prefix.startswith(name) or name.startswith(prefix))
        ]
        # The keys that a gap hides are unknown, so its name stands for them.
        names = sorted({*self._key_gaps, *(max(name, p) for p, _ in self._tree_gaps)})
        names = names if recurse else [name]
        self._sources.append((_GAP, names, names))

    def _timelines(self, after: str | None = None) -> Iterator[_Timeline | None]:
        """Yield the timelines in key order, and ``None`` for each unreadable key."""
        streams: list[Iterator[tuple[str, int, Any]]] = []
        for kind, names, values in self._sources:
            part = span(names, self._name, self._recurse)
            start = 0 if after is None else bisect_right(names, after)
            positions = range(max(start, part.start), part.stop)
            selected = map(names.__getitem__, positions)
            items = map(values.__getitem__, positions)
            streams.append(zip(selected, repeat(kind), items, strict=False))
        for name, group in groupby(heapq.merge(*streams), itemgetter(0)):
            if name.startswith(HIDDEN_PREFIX) or not self._may_read(
                from_byte_key(name)
            ):
                yield None
                continue
            past: list[PastVersion] = []
            current = None
            for _, kind, item in group:
                if kind == _CURRENT:
                    current = item.record
                elif kind == _VERSIONS:
                    past += item
                elif kind != _GAP:
                    ended = self._trees[kind].ended
                    past.append(PastVersion(item, ended, True))
            if self._trees:
                past.sort(key=lambda version: version.ended.index)
            yield _Timeline(name, past, current)

    # -- values at a point

    def check_point(self, point: Point) -> None:
        """Raise ``BadRequestError`` if the history does not cover a point."""
        cuts = self._cuts(point)
        check_not_undone(cuts, self._undone)
        if self._recurse:
            self._check_start(cuts)

    def _check_start(self, cuts: list[Cut]) -> None:
        since = self._since
        if all(cut.precedes(since) for cut in cuts):
            raise BadRequestError(
                f"The history of this prefix starts at index {since.index} "
                f"({time_text(since.time)}); choose that point or a later one"
            )

    def locate(self, query: PointQuery, clock: ClusterClock) -> SlicedWork[Point]:
        """Return the time of a query, and the index of the last change up to it."""
        cuts = cuts_of_query(query, self._dating, clock, self._now)
        check_not_undone(cuts, self._undone)
        self._check_start(cuts)
        indexes = [0] * len(cuts)

        def include(stamp: Stamp | None) -> None:
            if stamp is not None and stamp.time:
                for at, cut in enumerate(cuts):
                    if stamp.index > indexes[at] and not cut.precedes(stamp):
                        indexes[at] = stamp.index

        yield from for_each(self._stamps(), include)
        if len(set(indexes)) > 1:
            raise ambiguous_query(query, self._dating, self._now)
        return Point(index=indexes[0], time=query.time or self._now - query.ago)

    def _stamps(self) -> Iterator[Stamp | None]:
        """Yield the stamps at which a readable key's value or certainty changes."""
        yield self._since
        yield from (until for _, until in self._tree_gaps)
        for line in self._timelines():
            if line is None:
                yield None
                continue
            yield self._key_gaps.get(line.name)
            yield line.current and written(line.current)
            for version in line.past:
                yield from (
                    written(version.entry),
                    version.ended,
                    *(version.lost or ()),
                )

    def _cuts(self, point: Point) -> list[Cut]:
        return cuts_of(point, self._dating, self._now)

    def _value_at(
        self, line: _Timeline, point: Point, cuts: list[Cut]
    ) -> DirEntry | _Unknown | None:
        """Return a key's value, unless it changed between the meanings of a time."""
        value = self._value_at_cut(line, cuts[0])
        for cut in cuts[1:]:
            # A key can be absent at both cuts, and exist between them.
            if self._value_at_cut(line, cut) is not value or any(
                cut.precedes_end(v.ended) != cuts[0].precedes_end(v.ended)
                for v in line.past
            ):
                raise ambiguous(point, self._dating.jumps, from_byte_key(line.name))
        return value

    def _value_at_cut(self, line: _Timeline, cut: Cut) -> DirEntry | _Unknown | None:
        if cut is PRESENT:
            return line.current
        ended_later = (v.entry for v in line.past if cut.precedes_end(v.ended))
        entry = next(ended_later, line.current)
        is_complete = not cut.precedes(self._since)
        if entry is not None:
            stamp = written(entry)
            # A value from before the history has no time, or that of another clock.
            if is_complete and stamp.index <= self._since.index:
                return entry
            if (stamp.time or not cut.time) and not cut.precedes(stamp):
                return entry
        gaps = [until for name, until in self._tree_gaps if line.name.startswith(name)]
        gaps.append(self._key_gaps.get(line.name, self._since))
        gaps += [v.lost[1] for v in line.past if v.lost and not cut.precedes(v.lost[0])]
        if is_complete and not any(cut.precedes_end(until) for until in gaps):
            return None
        return _UNKNOWN

    def each_difference(
        self, old: Point, new: Point | None, after: str | None = None
    ) -> Iterator[Difference | None]:
        """Yield for each key its difference, or ``None`` if it has none.

        If ``new`` is ``None``, the keys are compared with an empty store.
        """
        old_cuts, new_cuts = self._cuts(old), self._cuts(new or Point())
        for line in self._timelines(after):
            if line is None:
                yield None
                continue
            before = self._value_at(line, old, old_cuts)
            later = None if new is None else self._value_at(line, new, new_cuts)
            if isinstance(before, _Unknown) or isinstance(later, _Unknown):
                yield Difference(key=from_byte_key(line.name), unknown=True)
            elif _content(before) == _content(later):
                yield None
            else:
                yield Difference(key=from_byte_key(line.name), old=before, new=later)

    def differences(
        self, old: Point, new: Point | None, after: str, limit: int
    ) -> SlicedWork[Differences]:
        """Return a page of the keys that differ between two points."""
        page: list[Difference] = []
        size, each = 0, self.each_difference(old, new, to_byte_key(after) or None)
        for count, difference in enumerate(each, 1):
            if difference is not None:
                if len(page) >= limit or size >= PAGE_BYTES:
                    return Differences(differences=page, next=page[-1].key)
                page.append(difference)
                size += len(difference.key)
                size += sum(len(e.value) for e in (difference.old, difference.new) if e)
            if not count % _KEYS_PER_SLICE:
                yield
        return Differences(differences=page)


def _content(entry: DirEntry | None) -> tuple[bytes, int, int] | None:
    return None if entry is None else (entry.value, entry.flags, entry.ttl)
