"""The key-value table, its locks and its tombstones."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Generator, Sequence
from operator import attrgetter

from pyconsul.lib.timeslice import LazyValue, SlicedWork
from pyconsul.state.memdb.journal import Journal
from pyconsul.state.memdb.key_encoding import from_byte_key, from_byte_keys, to_byte_key
from pyconsul.state.memdb.ordered import Chunk, OrderedTable, finish_truncated_list
from pyconsul.state.memdb.schema import TRANSIENT_INDEX_PREFIX
from pyconsul.state.memdb.watch import Read, ReadCell
from pyconsul.state.rules.versions import Rules
from pyconsul.state.tables.kv_history import KVHistory
from pyconsul.state.tables.kv_versions import size_of_row
from pyconsul.types.errors import CommandError
from pyconsul.types.messages import Row
from pyconsul.types.records import DirEntry, Session, Stamp

HIDDEN_PREFIX = ".pyconsul/"
"""The prefix of the internal KV keys in which pyconsul stores its own data.

The KV store is used because Consul has no record type for this data. A listing shows
these keys only if the requested prefix starts with ``.pyconsul/``. Consul's servers
treat them as ordinary keys.
"""

LIST_SLICE_SIZE = 5000
"""The number of keys that a key listing processes without interruption.

A longer listing continues in time slices, so that it does not block the event loop.
"""

_CLEARED = TRANSIENT_INDEX_PREFIX + "kvs-cleared"
"""Names the index of the last deletion of all keys, which leaves no tombstone."""


FindSession = Callable[[str], Session | None]
"""Looks up a session by its ID; raises ``CommandError`` if the ID is malformed."""


class KVTable:
    """Stores KV entries, their session locks and the tombstones of deleted keys.

    The state store records the Raft index of the last KV write as ``kvs``, and that of
    the last tombstone write as ``tombstones``.
    """

    __slots__ = (
        "_all_ascii",
        "_journal",
        "_lock_count",
        "_reaped",
        "_session",
        "_tombstones",
        "expiring",
        "history",
        "locks_by_session",
        "on_expiring",
        "rows",
        "rules",
    )

    def __init__(self, journal: Journal, session: FindSession, rules: Rules) -> None:
        self.rules = rules
        self._journal = journal
        self._session = session
        self.rows: OrderedTable[Row] = OrderedTable(_index_of, size_of_row)
        """The KV rows by ``to_byte_key(key)``; other classes must not modify them."""
        self._all_ascii = True
        """Whether all keys so far were ASCII, so that listings need no conversion."""
        self._tombstones: OrderedTable[int] = OrderedTable(int)
        self._reaped = 0
        """The Raft index up to which tombstones were reaped.

        Older tombstones that are still stored must be ignored.
        """
        self.locks_by_session: dict[str, dict[str, None]] = {}
        """The keys that each session has locked, by session ID."""
        self._lock_count = 0
        self.history = KVHistory(journal, HIDDEN_PREFIX, self.rows)
        self.expiring: OrderedTable[DirEntry] = OrderedTable(attrgetter("modify_index"))
        """The entries that have a TTL, with the keys of ``rows``."""
        self.on_expiring: Callable[[DirEntry], None] | None = None
        """Receives each entry whose TTL starts, even if its command then fails."""

    # -- reads -----------------------------------------------------------

    def find(self, key: str) -> Row | None:
        """Return the row of a KV key, or ``None`` if the key does not exist."""
        return self.rows.get(to_byte_key(key))

    def get(self, key: str) -> Read:
        """Read one KV entry and return it as a query result (``Read``).

        If the key does not exist, the result holds ``None`` instead of a row, and has
        the Raft index of the whole KV table.
        """
        name = to_byte_key(key)
        row = self.rows.get(name)
        cells = (ReadCell(self._journal.watch.keys, name),)
        if row is None:
            return Read(None, self._table_index(), cells, cacheable=False)
        return Read(row, row.record.modify_index, cells)

    def all_rows(self) -> Sequence[Row]:
        """Return all rows in key order, for snapshots."""
        return self.rows.values()

    def list(self, prefix: str) -> Read:
        """Return a query result (``Read``) with the KV rows under a prefix, by key."""
        prefix = to_byte_key(prefix)
        below = self.rows.values(prefix)
        if hidden := self.hidden_below(prefix):
            start = bisect_left(below, HIDDEN_PREFIX, key=lambda row: row.record.key)
            del below[start : start + len(hidden)]
        return self.prefix_read(below, prefix)

    def list_keys(self, prefix: str, separator: str) -> Read:
        """Read the names of the KV keys under a prefix, as a query result (``Read``).

        Each name is truncated after the first ``separator`` that follows the prefix. If
        there are very many names, the result holds a ``LazyValue`` instead of a list,
        so that the list can be computed without blocking the event loop.
        """
        prefix = to_byte_key(prefix)
        if separator:
            separator = to_byte_key(separator)
            keys, left = self.rows.list_truncated(prefix, separator, LIST_SLICE_SIZE)
        else:
            keys, left = self.rows.keys(prefix), []
        if left or (len(keys) > LIST_SLICE_SIZE and not self._all_ascii):
            value = LazyValue(self._finish_listing(keys, left, prefix, separator))
            return self.prefix_read(value, prefix)
        if self.hidden_below(prefix):
            self._remove_hidden(keys)
        return self.prefix_read(
            keys if self._all_ascii else [*map(from_byte_key, keys)], prefix
        )

    def _finish_listing(
        self, keys: list[str], left: list[str], prefix: str, separator: str
    ) -> SlicedWork[list[str]]:
        if left:
            yield from finish_truncated_list(keys, left, prefix, separator)
        if self.hidden_below(prefix):
            self._remove_hidden(keys)
        return keys if self._all_ascii else (yield from from_byte_keys(keys))

    def hidden_below(self, prefix: str) -> Sequence[DirEntry]:
        """Return the internal KV entries that a listing of ``prefix`` omits.

        These are the entries under ``.pyconsul/``.
        """
        if prefix == HIDDEN_PREFIX or not HIDDEN_PREFIX.startswith(prefix):
            return ()
        return [row.record for row in self.rows.values(HIDDEN_PREFIX)]

    def _remove_hidden(self, keys: list[str]) -> None:
        """Remove the internal ``.pyconsul/`` keys from a sorted key listing, in place.

        A listing with a separator also contains key prefixes. Such a prefix is removed
        if all keys under it are internal.
        """
        at = end = bisect_left(keys, HIDDEN_PREFIX)
        while end < len(keys) and keys[end].startswith(HIDDEN_PREFIX):
            end += 1
        del keys[at:end]
        for size in range(len(HIDDEN_PREFIX)):
            cut = HIDDEN_PREFIX[:size]
            at = bisect_left(keys, cut)
            if keys[at : at + 1] == [cut] and all(
                key.startswith(HIDDEN_PREFIX) for key in self.rows.keys(cut)
            ):
                del keys[at]

    def tombstones(self) -> list[tuple[str, int]]:
        """Return each deleted key or prefix with the index of its deletion."""
        tombstones = zip(
            self._tombstones.keys(), self._tombstones.values(), strict=True
        )
        return [
            (from_byte_key(name), at) for name, at in tombstones if at > self._reaped
        ]

    def newest_tombstone(self, prefix: str = "") -> int:
        """Return the Raft index of the last deletion under a prefix, or 0 if none.

        ``prefix`` must already be converted with ``to_byte_key``.
        """
        newest = self._tombstones.max_index(prefix)
        return newest if newest > self._reaped else 0

    def _table_index(self) -> int:
        return self._journal.index("kvs", "tombstones")

    def _parent_deleted_at(self, prefix: str) -> int:
        """Return the index of the last deletion of a tree that contains ``prefix``.

        Such a deletion leaves no tombstone under ``prefix``. It matters only while the
        prefix is empty, because any key that exists now was written later.
        """
        parents = (self._tombstones.get(prefix[:size]) for size in range(len(prefix)))
        return max(self._journal.index(_CLEARED), *(at or 0 for at in parents))

    def prefix_cells(self, prefix: str) -> tuple[ReadCell, ...]:
        """Return the watch cell of the keys under a prefix."""
        return (ReadCell(self._journal.watch.prefixes, to_byte_key(prefix)),)

    def prefix_read(self, value: object, prefix: str) -> Read:
        """Wrap ``value`` in a query result (``Read``) that watches a KV key prefix.

        A blocking query on the result wakes when any key under ``prefix`` changes.
        ``prefix`` must already have one character per UTF-8 byte, as ``to_byte_key``
        returns it.
        """
        cells = (ReadCell(self._journal.watch.prefixes, prefix),)
        if not prefix:
            return Read(value, self._table_index(), cells)
        index, deleted_at = self.rows.max_index(prefix), self.newest_tombstone(prefix)
        if deleted_at and not index:
            deleted_at = max(deleted_at, self._parent_deleted_at(prefix))
        # Reaping a tombstone or changing the table's index fires no prefix cell, so
        # such an index is not cacheable.
        cacheable = index > deleted_at
        index = max(index, deleted_at) or self._table_index()
        return Read(value, index, cells, cacheable=cacheable)

    # -- writes ----------------------------------------------------------

    def set(self, index: int, entry: DirEntry) -> DirEntry:
        """Write a KV entry and return the stored entry.

        If a session holds the key's lock, the session keeps it.
        """
        row = self.find(entry.key)
        return self._write(index, entry, row, row.record.session if row else "")

    def cas(self, index: int, entry: DirEntry) -> DirEntry | None:
        """Write a KV entry with check-and-set at the Raft index ``index``.

        The write happens only if ``entry.modify_index`` equals the key's current modify
        index, where 0 means that the key must not exist. Return the stored entry, or
        ``None`` if the comparison fails.
        """
        row = self.find(entry.key)
        if (row.record.modify_index if row is not None else 0) != entry.modify_index:
            return None
        return self.set(index, entry)

    def lock(self, index: int, entry: DirEntry) -> DirEntry | None:
        """Write a key, acquire its lock for a session and return the stored entry.

        Returns ``None`` if another session holds the lock. Raises ``CommandError`` if
        the session is missing or invalid.
        """
        if not entry.session:
            raise CommandError("missing session")
        if self._session(entry.session) is None:
            raise CommandError(f'invalid session "{entry.session}"')
        row = self.find(entry.key)
        count = 1
        if row is not None:
            holder = row.record.session
            if holder and holder != entry.session:
                return None
            count = row.record.lock_index + (0 if holder else 1)
        return self._write(index, entry, row, entry.session, count)

    def unlock(self, index: int, entry: DirEntry) -> DirEntry | None:
        """Write a key, release its lock and return the stored entry.

        Returns ``None`` if the entry's session does not hold the lock.
        """
        if not entry.session:
            raise CommandError("missing session")
        row = self.find(entry.key)
        if row is None or row.record.session != entry.session:
            return None
        return self._write(index, entry, row, "", row.record.lock_index)

    def delete(self, index: int, key: str, by: Stamp | None = None) -> None:
        """Delete a key, leaving a tombstone; a missing key changes nothing."""
        if self.find(key) is not None:
            self._remove(index, key, by)
            self._add_tombstone(index, key)
            self._bump_index(index)

    def delete_cas(self, index: int, entry: DirEntry) -> bool:
        """Delete a key with check-and-set, and return whether the operation succeeded.

        It succeeds if the modify index matches or the key does not exist.
        """
        row = self.find(entry.key)
        if row is None:
            return True
        if row.record.modify_index != entry.modify_index:
            return False
        self.delete(index, entry.key, entry.stamp)
        return True

    def delete_tree(self, index: int, prefix: str, by: Stamp | None = None) -> None:
        """Delete all keys under a prefix, leaving one tombstone for the prefix."""
        if not self.rules.byte_prefixes and not prefix.isascii():
            self._delete_by_characters(index, prefix, by)
            return
        removed = self.rows.pop_prefix(to_byte_key(prefix))
        if not removed:
            return
        journal = self._journal
        if journal.undo is not None:
            journal.undo.append(lambda: self.rows.reinsert(removed))
        if expiring := self.expiring.pop_prefix(to_byte_key(prefix)):
            journal.discarded += [chunk.values for chunk in expiring]
            if journal.undo is not None:
                journal.undo.append(lambda: self.expiring.reinsert(expiring))
        self.history.on_delete_tree(index, to_byte_key(prefix), removed, by)
        for session, key in self._locks_in(removed):
            self._track_lock(session, key, False)
        journal.watch.touch_keys(chunk.keys for chunk in removed)
        journal.changes.append(("", DirEntry(key=prefix), None))
        journal.discarded += [chunk.values for chunk in removed]
        if prefix:
            self._add_tombstone(index, prefix)
        else:
            journal.set_index(_CLEARED, index)
        self._bump_index(index)

    def _delete_by_characters(self, index: int, prefix: str, by: Stamp | None) -> None:
        """Delete the KV keys that start with a non-empty ``prefix``.

        This method compares Unicode characters, whereas the usual recursive delete
        compares UTF-8 bytes. It is used only for non-ASCII prefixes under version 1 of
        the rules for applying Raft commands, so that old logs replay with the same
        result.
        """
        candidates = (row.record.key for row in self.rows.values(to_byte_key(prefix)))
        keys = [key for key in candidates if key.startswith(prefix)]
        for key in keys:
            self._remove(index, key, by)
        if keys:
            self._add_tombstone(index, prefix)
            self._bump_index(index)

    def _locks_in(self, removed: list[Chunk[Row]]) -> list[tuple[str, str]]:
        """Return ``(session ID, key)`` for each locked key in a deleted KV subtree.

        ``removed`` holds the rows, in chunks. For speed, this method scans either
        all locks or all removed rows, whichever are fewer.
        """
        if self._lock_count < sum(len(chunk.keys) for chunk in removed):
            first, last = removed[0].keys[0], removed[-1].keys[-1]
            every = [
                (session, key)
                for session, keys in self.locks_by_session.items()
                for key in keys
            ]
            return [lock for lock in every if first <= to_byte_key(lock[1]) <= last]
        records = [row.record for chunk in removed for row in chunk.values]
        return [(entry.session, entry.key) for entry in records if entry.session]

    def reap(self, up_to: int) -> Generator[None]:
        """Remove the KV tombstones whose Raft index is at most ``up_to``.

        Reads ignore these tombstones immediately. The returned generator frees them in
        small batches.
        """
        self._reaped = max(self._reaped, up_to)
        return self._tombstones.sweep(up_to)

    def end_session(self, index: int, session: Session) -> list[str]:
        """Release or delete the keys that an invalidated session had locked.

        Returns the affected keys.
        """
        keys = list(self.locks_by_session.get(session.id, ()))
        for key in keys:
            if session.behavior == "delete":
                self.delete(index, key)
            else:
                row = self.find(key)
                assert row is not None
                stored: DirEntry = row.record
                self._write(index, stored, row, "", stored.lock_index)
        return keys

    def load(self, entry: DirEntry) -> None:
        """Insert a KV entry from a snapshot."""
        name = to_byte_key(entry.key)
        self._all_ascii = self._all_ascii and name.isascii()
        self.rows.load(name, Row(entry))
        if entry.ttl:
            self.expiring.load(name, entry)
        if entry.session:
            self._set_held(entry.session, entry.key, True)

    def load_tombstone(self, key: str, index: int) -> None:
        """Insert a tombstone from a snapshot."""
        self._tombstones.load(to_byte_key(key), index)

    def finish_loading(self) -> None:
        """Assume that all keys were deleted just before the oldest key was created."""
        created = (row.record.create_index for row in self.rows.values())
        journal = self._journal
        journal.raise_index(_CLEARED, min(created, default=journal.index("kvs")))

    # -- primitives ------------------------------------------------------

    def _write(
        self,
        index: int,
        entry: DirEntry,
        row: Row | None,
        session: str,
        lock_index: int | None = None,
    ) -> DirEntry:
        """Store a KV entry at the Raft index ``index`` and return the stored entry.

        ``row`` is the key's current row, or ``None`` for a new key. ``session`` is the
        ID of the session that holds the key's lock after the write, or empty.
        ``lock_index``, if given, replaces the entry's count of lock acquisitions.

        If the entry is unchanged, nothing is written. Otherwise the blocking queries on
        the key wake at the next commit.
        """
        key = entry.key
        name = to_byte_key(key)
        if lock_index is None:
            lock_index = entry.lock_index
        created = index
        old: DirEntry | None = None if row is None else row.record
        if old is not None:
            if (
                old.value == entry.value
                and old.flags == entry.flags
                and old.lock_index == lock_index
                and old.session == session
                and old.expires_at == entry.expires_at
            ):
                return old
            created = old.create_index
            if old.session != session:
                self._track_lock(old.session, key, False)
        if session and (row is None or row.record.session != session):
            self._track_lock(session, key, True)
        history = self.history
        stored = DirEntry(
            lock_index=lock_index,
            key=key,
            flags=entry.flags,
            value=entry.value,
            session=session,
            create_index=created,
            modify_index=index,
            ttl=entry.ttl,
            expires_at=entry.expires_at,
            stamp=history.on_write(index, name, old, entry)
            if history.prefixes
            else None,
        )
        journal = self._journal
        if journal.undo is not None:
            journal.undo.append(lambda: self._restore_row(name, row))
            journal.set_index("kvs", index)
        else:
            journal.indexes["kvs"] = index
        self._all_ascii = self._all_ascii and name.isascii()
        self.rows.put(name, Row(stored))
        if entry.ttl or (old is not None and old.ttl):
            self._set_expiring(name, stored)
            is_new = old is None or old.expires_at != entry.expires_at
            if entry.ttl and is_new and self.on_expiring is not None:
                self.on_expiring(stored)
        journal.changes.append(("", old, stored))
        journal.watch.touch_key(name)
        return stored

    def _set_expiring(self, name: str, entry: DirEntry | None) -> None:
        if entry is not None and entry.ttl:
            self.expiring.put(name, entry)
        elif self.expiring.get(name) is not None:
            self.expiring.remove(name)

    def _remove(self, index: int, key: str, by: Stamp | None) -> None:
        name = to_byte_key(key)
        row = self.rows.remove(name)
        if row.record.ttl:
            self.expiring.remove(name)
        if self.history.prefixes:
            self.history.on_delete(index, name, row.record, by)
        self._journal.changes.append(("", row.record, None))
        if row.record.session:
            self._track_lock(row.record.session, key, False)
        if self._journal.undo is not None:
            self._journal.undo.append(lambda: self._restore_row(name, row))
        self._journal.watch.touch_key(name)

    def _restore_row(self, name: str, row: Row | None) -> None:
        self._set_expiring(name, None if row is None else row.record)
        if row is None:
            self.rows.remove(name)
        else:
            self.rows.put(name, row)

    def _track_lock(self, session: str, key: str, locked: bool) -> None:
        if not session:
            return
        if self._journal.undo is not None:
            self._journal.undo.append(lambda: self._set_held(session, key, not locked))
        self._set_held(session, key, locked)

    def _set_held(self, session: str, key: str, locked: bool) -> None:
        self._lock_count += 1 if locked else -1
        if locked:
            self.locks_by_session.setdefault(session, {})[key] = None
            return
        keys = self.locks_by_session[session]
        del keys[key]
        if not keys:
            del self.locks_by_session[session]

    def _add_tombstone(self, index: int, key: str) -> None:
        name = to_byte_key(key)
        old = self._tombstones.get(name)
        if self._journal.undo is not None:
            self._journal.undo.append(lambda: self._restore_tombstone(name, old))
        self._tombstones.put(name, index)
        self._journal.set_index("tombstones", index)

    def _restore_tombstone(self, name: str, old: int | None) -> None:
        if old is None:
            self._tombstones.remove(name)
        else:
            self._tombstones.put(name, old)

    def _bump_index(self, index: int) -> None:
        self._journal.set_index("kvs", index)


def _index_of(row: Row) -> int:
    return row.record.modify_index
