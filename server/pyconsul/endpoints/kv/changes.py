"""Read a page of KV changes, at a cost that depends on the size of the page.

The history is ordered by key, so the first read of a large one lists its changes by
Raft index, and writes then extend that list. It only says where to look: each change is
read from the history, which might have dropped it.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from operator import itemgetter

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import Level
from pyconsul.lib.timeslice import SlicedWork
from pyconsul.state.memdb.key_encoding import from_byte_key, to_byte_key
from pyconsul.state.memdb.ordered import OrderedTable
from pyconsul.state.tables.kv import HIDDEN_PREFIX
from pyconsul.state.tables.kv_versions import (
    TREE,
    ChangeList,
    PastVersion,
    PrefixHistory,
    TreeDeletion,
    span,
    written,
)
from pyconsul.types.kv.history import DELETE, DELETE_TREE, SET, KeyChange, KeyChanges
from pyconsul.types.messages import Row
from pyconsul.types.records import DirEntry, Stamp

PAGE_BYTES = 2 << 20
"""A page ends with the item at which its keys and values reach this size."""
FEW_KEYS = 200
"""A selection of up to this many keys is listed for each page."""
_STEP, _RUN = 128, 8192
_INDEX = itemgetter(0)

_Hint = tuple[int, str]


def _list_changes(
    rows: OrderedTable[Row], history: PrefixHistory, name: str, recurse: bool
) -> ChangeList:
    """Start a list of the changes of a key or prefix."""
    if recurse:
        current, past = rows.values(name), history.versions.values(name)
    else:
        row = rows.get(name)
        current, past = [row] if row else [], [history.versions.get(name) or ()]
    trees = [*history.trees.values()]

    def hints() -> Iterator[_Hint]:
        for row in current:
            yield written(row.record).index, to_byte_key(row.record.key)
        for versions in past:
            for version in versions:
                key = to_byte_key(version.entry.key)
                yield written(version.entry).index, key
                if version.is_deleted:
                    yield version.ended.index, key
        for tree in trees:
            yield tree.ended.index, TREE if recurse else name
            part = span(tree.names, name, recurse)
            for at in range(part.start, part.stop):
                yield written(tree.entries[at]).index, tree.names[at]

    newer: list[_Hint] = []
    return ChangeList(newer, _prepend_sorted(hints(), newer))


def _prepend_sorted(hints: Iterator[_Hint], newer: list[_Hint]) -> SlicedWork[None]:
    runs: list[list[_Hint]] = [[]]
    for count, hint in enumerate(hints, 1):
        runs[-1].append(hint)
        if not count % _RUN:
            runs[-1].sort(key=_INDEX)
            runs.append([])
        if not count % (8 * _STEP):
            yield
    runs[-1].sort(key=_INDEX)
    older: list[_Hint] = []
    for hint in heapq.merge(*runs, key=_INDEX):
        older.append(hint)
        if not len(older) % (8 * _STEP):
            yield
    newer[:0] = older


class ChangeReader:
    """Reads one page of the changes of a key or prefix, up to the present index."""

    def __init__(
        self,
        rows: OrderedTable[Row],
        history: PrefixHistory,
        authz: Authorizer,
        key: str,
        recurse: bool,
    ) -> None:
        self._rows, self._history, self._authz = rows, history, authz
        self._name, self._recurse = to_byte_key(key), recurse
        self._known: dict[str, dict[int, DirEntry | Stamp]] = {}

    def _change_list(self) -> ChangeList:
        rows, history, name = self._rows, self._history, self._name
        if not self._recurse or self._has_few_keys():
            return _list_changes(rows, history, name, self._recurse)
        if history.changes is None:
            prefix = to_byte_key(history.retention.prefix)
            history.changes = _list_changes(rows, history, prefix, True)
        return history.changes

    def _has_few_keys(self) -> bool:
        history, name = self._history, self._name
        count = len(self._rows.first_keys(name, FEW_KEYS + 1))
        count += len(history.versions.first_keys(name, FEW_KEYS + 1))
        parts = (span(tree.names, name, True) for tree in history.trees.values())
        return count + sum(part.stop - part.start for part in parts) <= FEW_KEYS

    def page(self, index: int, after: str, limit: int) -> SlicedWork[KeyChanges]:
        """Return the changes that follow a Raft index and a key, newest first."""
        listed = self._change_list()
        for _ in listed.building:  # Unlike ``yield from``, this never closes the work.
            yield
        hints, after = listed.hints, to_byte_key(after)
        page: list[KeyChange] = []
        size, cost, end = 0, 0, bisect_right(hints, index, key=_INDEX)
        while end:
            at = hints[end - 1][0]
            start = bisect_left(hints, at, 0, end, key=_INDEX)
            names = {name for _, name in hints[start:end]}
            changes = yield from self._changes_at(at, names)
            for name, change in sorted(changes, key=itemgetter(0)):
                if at == index and after and name <= after:
                    continue
                if len(page) >= limit or size >= PAGE_BYTES:
                    cursor = f"{page[-1].stamp.index}:{page[-1].key}"
                    return KeyChanges(changes=page, next=cursor)
                page.append(change)
                size += len(name) + len(change.value)
            cost, end = cost + end - start, start
            if cost >= _STEP:
                cost = 0
                yield
        return KeyChanges(changes=page)

    def _may_read(self, name: str) -> bool:
        is_hidden = name.startswith(HIDDEN_PREFIX)
        return not is_hidden and self._authz.key_read(from_byte_key(name))

    def _changes_at(
        self, index: int, names: set[str]
    ) -> SlicedWork[list[tuple[str, KeyChange]]]:
        changes: list[tuple[str, KeyChange]] = []
        for count, name in enumerate(names, 1):
            if name == TREE:
                for tree in [*self._history.trees.values()]:
                    if tree.ended.index == index:
                        changes += yield from self._tree_change(tree)
            elif (
                name.startswith(self._name)
                and self._may_read(name)
                and (what := self._changes_of(name).get(index)) is not None
            ):
                changes.append((name, _change(from_byte_key(name), what)))
            if not count % _STEP:
                yield
        return changes

    def _changes_of(self, name: str) -> dict[int, DirEntry | Stamp]:
        """Return a key's writes and the stamps of its deletions, by Raft index."""
        if (changes := self._known.get(name)) is not None:
            return changes
        past = [*(self._history.versions.get(name) or ())]
        in_trees: set[int] = set()
        for tree in self._history.trees.values():
            if name.startswith(tree.prefix):
                for entry in tree.entries[span(tree.names, name, False)]:
                    past.append(PastVersion(entry, tree.ended, True))
                    in_trees.add(tree.ended.index)
        changes = self._known[name] = {
            version.ended.index: version.ended
            for version in past
            if version.is_deleted
            and not (self._recurse and version.ended.index in in_trees)
        }
        for version in past:
            # No reader ever saw a value that its own transaction deleted.
            if (index := written(version.entry).index) != version.ended.index:
                changes[index] = version.entry
        if (row := self._rows.get(name)) is not None:
            changes[written(row.record).index] = row.record
        return changes

    def _tree_change(
        self, tree: TreeDeletion
    ) -> SlicedWork[list[tuple[str, KeyChange]]]:
        name, part = max(tree.prefix, self._name), span(tree.names, self._name, True)
        key, count = from_byte_key(name), part.stop - part.start
        authz = self._authz
        if not authz.allows_all and authz.decide_prefix("key", key).level < Level.READ:
            count = 0
            for at in range(part.start, part.stop):
                count += self._may_read(tree.names[at])
                if not at % _STEP:
                    yield
        change = KeyChange(
            operation=DELETE_TREE, key=key, stamp=tree.ended, count=count
        )
        return [(name, change)] if count else []


def _change(key: str, what: DirEntry | Stamp) -> KeyChange:
    if isinstance(what, Stamp):
        return KeyChange(operation=DELETE, key=key, stamp=what)
    return KeyChange(
        operation=SET,
        key=key,
        stamp=written(what),
        flags=what.flags,
        value=what.value,
    )
