"""The earlier KV values under one prefix, and their bounds.

Only replaced and deleted entries are stored, so a new key costs nothing. Each entry has
the stamp of its write, and its version has the stamp of the command that ended it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

import msgspec

from pyconsul.state.memdb.journal import Discarded
from pyconsul.state.memdb.key_encoding import to_byte_key
from pyconsul.state.memdb.ordered import OrderedTable, prefix_end
from pyconsul.state.tables.kv_deleted import DeletedEntries
from pyconsul.types.kv.history import Retention
from pyconsul.types.messages import Row
from pyconsul.types.records import DirEntry, Stamp

# These numbers determine the effect of Raft commands, so they must never change.
VERSION_BYTES = 400
"""The memory of a version in addition to its key and value."""
LARGE_DELETION = 500
"""A recursive delete of more keys is stored as one ``TreeDeletion``."""
_REMOVED_PER_COMMAND = 1000
_GAPS_MAX = 1000
_FREED_TOGETHER = 1000
_KEY, _VALUE = attrgetter("key"), attrgetter("value")


class PastVersion(msgspec.Struct, gc=False):
    """An entry that was replaced or deleted."""

    entry: DirEntry
    ended: Stamp
    """Its time is 0 until the next stamped command, if a session deleted the key."""
    is_deleted: bool = False
    lost: tuple[Stamp, Stamp] | None = None
    """The period of this key's earlier versions that exceeded ``max_versions``."""
    position: str = ""


class TreeDeletion(msgspec.Struct, gc=False):
    """The entries of a large recursive delete, which are kept and dropped together."""

    prefix: str
    ended: Stamp
    names: list[str] = []
    entries: DeletedEntries = msgspec.field(default_factory=DeletedEntries)
    size: int = 0
    position: str = ""


Age = Callable[[Stamp], int]
TREE = ""
"""The name of a large deletion in a ``ChangeList``."""


class ChangeList(NamedTuple):
    """Where to look for changes. It is a cache of the server that serves a read."""

    hints: list[tuple[int, str]]
    """A Raft index and a name for each change, oldest first."""
    building: Iterator[object]
    """The work that adds the changes from before the list was started."""


def written(entry: DirEntry) -> Stamp:
    """Return the stamp of an entry's value; it has no time if history was off."""
    return entry.stamp or Stamp(index=entry.modify_index)


def size_of(entries: Sequence[DirEntry]) -> int:
    """Return the bytes that entries count towards ``max_bytes``."""
    data = sum(map(len, map(_KEY, entries))) + sum(map(len, map(_VALUE, entries)))
    return data + VERSION_BYTES * len(entries)


def size_of_row(row: Row) -> int:
    """Return ``size_of`` for the entry of one row of the KV table."""
    entry: DirEntry = row.record
    return len(entry.key) + len(entry.value) + VERSION_BYTES


def span(names: Sequence[str], name: str, recurse: bool) -> slice:
    """Return the part of sorted ``names`` that a key or a prefix selects."""
    end = prefix_end(name) if recurse else name + "\0"
    stop = len(names) if end is None else bisect_left(names, end)
    return slice(bisect_left(names, name), stop)


def _no_index(_: object) -> int:
    return 0


class PrefixHistory:
    """The history of one prefix. All names are in the form of ``to_byte_key``."""

    def __init__(self, retention: Retention, since: Stamp) -> None:
        self.retention = retention
        self.since = since
        """The point before which any key can lack versions."""
        self.size = 0
        self.versions: OrderedTable[tuple[PastVersion, ...]] = OrderedTable(_no_index)
        """Each key's versions, oldest first, except those in ``trees``."""
        self.trees: dict[str, TreeDeletion] = {}
        self.queue: OrderedTable[PastVersion | TreeDeletion] = OrderedTable(_no_index)
        """Everything in the order in which it ended, keyed by ``position``."""
        self.gaps: dict[tuple[str, bool], Stamp] = {}
        """The point before which a key, or with ``True`` a prefix, lacks versions."""
        self.discarded: list[Discarded] = []
        """Batches of removed records, which the caller frees in time slices."""
        self.changes: ChangeList | None = None
        self._count = 0

    def _enqueue(self, item: PastVersion | TreeDeletion) -> None:
        self._count += 1
        item.position = f"{self._count:016x}"
        self.queue.load(item.position, item)

    def add(self, name: str, version: PastVersion) -> None:
        """Add a key's newest version."""
        self._enqueue(version)
        entry = version.entry
        self.size += len(entry.key) + len(entry.value) + VERSION_BYTES
        self.versions.put(name, (*(self.versions.get(name) or ()), version))

    def record(self, name: str, version: PastVersion) -> None:
        """Add a key's newest version, and drop those that exceed ``max_versions``."""
        self._enqueue(version)
        entry = version.entry
        self.size += len(entry.key) + len(entry.value) + VERSION_BYTES
        versions = (*(self.versions.get(name) or ()), version)
        while len(versions) > self.retention.max_versions:
            oldest, versions = versions[0], versions[1:]
            self._forget(oldest)
            first = oldest.lost[0] if oldest.lost else written(oldest.entry)
            versions[0].lost = first, oldest.ended
        self.versions.put(name, versions)

    def mark_deleted(self, name: str, index: int) -> None:
        """Record that the command which replaced a key has also deleted it."""
        for version in (self.versions.get(name) or ())[-1:]:
            version.is_deleted = version.is_deleted or version.ended.index == index

    def add_tree(self, tree: TreeDeletion) -> None:
        """Add a large deletion whose ``size`` is set."""
        self._enqueue(tree)
        self.size += tree.size
        self.trees[tree.position] = tree

    def record_tree(self, tree: TreeDeletion) -> None:
        """Add a measured deletion, unless it would displace the whole history."""
        if tree.size > self.retention.max_bytes:
            self.add_gap(tree.prefix, True, tree.ended)
            self.discarded += tree.entries.parts
            return
        self.add_tree(tree)
        self.discarded.append(tree.entries.drop_rows())
        same = [other for other in self.trees.values() if other.prefix == tree.prefix]
        for oldest in same[: -self.retention.max_versions]:
            self._forget_tree(oldest)
            self.add_gap(tree.prefix, True, oldest.ended)

    def add_gap(self, name: str, recurse: bool, until: Stamp) -> None:
        """Record that a key or prefix lacks versions before a point."""
        known = self.gaps.pop((name, recurse), until)
        self.gaps[name, recurse] = known if known.index > until.index else until
        if len(self.gaps) > _GAPS_MAX:
            self._advance(self.gaps.pop(next(iter(self.gaps))))

    def _advance(self, since: Stamp) -> None:
        if since.index > self.since.index:
            self.since = since

    def _forget(self, version: PastVersion) -> None:
        self.queue.remove(version.position)
        entry = version.entry
        self.size -= len(entry.key) + len(entry.value) + VERSION_BYTES

    def _forget_tree(self, tree: TreeDeletion) -> None:
        self.queue.remove(tree.position)
        del self.trees[tree.position]
        self.size -= tree.size
        self.discarded += tree.entries.parts

    def _discard(self, records: list[Any]) -> None:
        step = _FREED_TOGETHER
        self.discarded += [
            records[at : at + step] for at in range(0, len(records), step)
        ]

    def excess(self, age: Age) -> PastVersion | TreeDeletion | None:
        """Return the oldest item if the history exceeds its size or age."""
        first = self.queue.first_from("")
        if first is None or not (ended := first[1].ended).time:
            return None
        is_large = self.size > self.retention.max_bytes
        return first[1] if is_large or age(ended) > self.retention.max_age else None

    def trim(self, age: Age) -> bool:
        """Drop a limited number of the oldest items; return whether there were any."""
        left = _REMOVED_PER_COMMAND
        while left > 0 and (oldest := self.excess(age)) is not None:
            self._advance(oldest.ended)
            if isinstance(oldest, TreeDeletion):
                left -= len(oldest.entries)
                self._forget_tree(oldest)
                continue
            left -= 1
            self._forget(oldest)
            name = to_byte_key(oldest.entry.key)
            if rest := (self.versions.get(name) or ())[1:]:
                self.versions.put(name, rest)
            else:
                self.versions.remove(name)
        return left < _REMOVED_PER_COMMAND

    def purge(self, name: str, recurse: bool, stamp: Stamp) -> int:
        """Drop a limited number of a key's or prefix's versions; return how many."""
        count = self._purge_versions(name, recurse) or self._purge_tree(name, recurse)
        if count:
            self.add_gap(name, recurse, stamp)
        return count

    def _purge_versions(self, name: str, recurse: bool) -> int:
        count = 0
        while count < _REMOVED_PER_COMMAND and (
            first := self.versions.first_from(name)
        ):
            if not (first[0].startswith(name) if recurse else first[0] == name):
                break
            for version in self.versions.remove(first[0]):
                self._forget(version)
                count += 1
        return count

    def _purge_tree(self, name: str, recurse: bool) -> int:
        for tree in self.trees.values():
            part = span(tree.names, name, recurse)
            if not (count := part.stop - part.start):
                continue
            if count == len(tree.entries):
                self._forget_tree(tree)
                return count
            purged = tree.entries[part]
            # A snapshot or a query can still be reading the old object.
            size = size_of(purged)
            rest = msgspec.structs.replace(
                tree,
                names=tree.names[:],
                entries=tree.entries.without(part),
                size=tree.size - size,
            )
            del rest.names[part]
            self.trees[tree.position] = rest
            self.queue.put(tree.position, rest)
            self.size -= size
            self._discard(purged)
            return count
        return 0

    def drop_changes(self) -> None:
        """Forget the list of changes, which a query can still be reading."""
        if self.changes is not None:
            self._discard(self.changes.hints)
            self.changes = None

    def clear(self) -> Iterable[Discarded]:
        """Remove everything, and return it in batches that are cheap to free."""
        for tree in self.trees.values():
            self.discarded += tree.entries.parts
        self.trees = {}
        self.drop_changes()
        for table in (self.versions, self.queue):
            self.discarded += [chunk.values for chunk in table.pop_prefix("")]
        batches, self.discarded = self.discarded, []
        return batches
