"""Declarative tables: a ``Schema`` describes a record type and a ``Table`` stores it.

From a schema, a table provides row storage, secondary indexes, blocking reads, commands
and snapshot support. ``tables/declared.py`` defines the tables that need no custom
code.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, cast

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from pyconsul.state.memdb.journal import Journal
from pyconsul.state.memdb.watch import Cell, Read
from pyconsul.types.gomsgpack import MsgpackError, Plain, from_plain, pack, to_plain
from pyconsul.types.messages import Row

TRANSIENT_INDEX_PREFIX = "\0"
"""A name prefix that keeps a table's Raft index out of snapshots."""


def _default_write(record: Any) -> Plain:
    return to_plain(record)


class Schema[R](msgspec.Struct, frozen=True, kw_only=True):
    """The description of a record type, from which a ``Table`` is built."""

    name: str
    """The name of the table.

    The table's last Raft index and the subscriptions to its changes are also stored
    under this name.
    """
    number: int
    """The type byte of this table's records in snapshots."""
    key: Callable[[R], Any]
    """A function that returns a record's primary key.

    Lists and snapshots are sorted by this key.
    """
    read: Callable[[Any], R]
    """A function that converts a decoded msgpack value from a snapshot to a record.

    It raises ``MsgpackError`` if the value is malformed.
    """
    write: Callable[[R], Any] = _default_write
    """A function that converts a record to the msgpack value for a snapshot."""
    indexes: Mapping[str, Callable[[R], Iterable[Any]]] = msgspec.field(
        default_factory=dict[str, Callable[[R], Iterable[Any]]]
    )
    """The table's secondary indexes.

    Each index name maps to a function that returns the values under which a record is
    indexed.
    """
    unwatched: Collection[str] = ()
    """The indexes that no read watches, so that writes need not mark their values."""
    also_bumps: Callable[[R], Iterable[str]] = lambda _: ()
    """A function that names other tables to mark as modified when a record is written.

    The Raft indexes of those tables are updated, and the blocking queries and caches
    that watch them are notified.
    """
    commands: Mapping[int, Callable[[Any, int, Any], object]] = msgspec.field(
        default_factory=dict[int, Callable[[Any, int, Any], object]]
    )
    """The functions that apply this table's Raft commands, keyed by type byte.

    Each function receives the table, the Raft index and the decoded command body. If it
    raises ``CommandError``, its writes are rolled back.
    """
    keep_verbatim: bool = False
    """Whether records from a snapshot are written unchanged to the next snapshot.

    This preserves the order of the records, their unknown fields, and any records that
    cannot be decoded.
    """
    written_as_map: bool = False
    """Whether commands write the records with ``Table.put_map``.

    Such a table also keeps the unknown fields of the records in Raft commands. If a
    snapshot has no Raft index for the table, the table gets the snapshot's index.
    """


def struct_reader[S: Struct](kind: type[S]) -> Callable[[Any], S]:
    """Return a function that decodes a msgpack map into the struct type ``kind``.

    A table's ``Schema`` uses such a function to read its records from a snapshot.
    """
    return lambda body: from_plain(body, kind)


class Table[R]:
    """A state store table that holds the records of one ``Schema``.

    Every write can be rolled back.
    """

    __slots__ = (
        "_decode_error",
        "_secondary",
        "_unparsed",
        "_verbatim",
        "journal",
        "rows",
        "schema",
    )

    def __init__(self, schema: Schema[R], journal: Journal) -> None:
        self.schema = schema
        self.journal = journal
        self.rows: dict[Any, Row] = {}
        self._secondary: dict[str, dict[Any, dict[Any, None]]]
        self._secondary = {name: {} for name in schema.indexes}
        self._verbatim: dict[Any, bytes] = {}
        self._unparsed: list[bytes] = []
        self._decode_error: MsgpackError | None = None

    def __len__(self) -> int:
        return len(self.rows)

    # -- reads

    def find(self, key: Any) -> R | None:
        """Return the record with this primary key, or ``None``."""
        row = self.rows.get(key)
        return None if row is None else row.record

    def all(self) -> list[R]:
        """Return all records, sorted by key."""
        return [self.rows[key].record for key in sorted(self.rows)]

    def where(self, name: str, value: Any) -> list[R]:
        """Return the records that have ``value`` in the secondary index ``name``.

        The records are sorted by primary key.
        """
        keys = self._secondary[name].get(value)
        return [self.rows[key].record for key in sorted(keys)] if keys else []

    def where_any(self, name: str, values: Iterable[Any]) -> list[R]:
        """Like ``where``, for the records that have at least one of the values."""
        keys = {key for value in values for key in self._secondary[name].get(value, ())}
        return [self.rows[key].record for key in sorted(keys)]

    def list(self) -> Read:
        """Return all records, sorted by key, as a query result (``Read``)."""
        return self.as_read(self.all())

    def get(self, key: Any) -> Read:
        """Return the record with this key as a query result (``Read``).

        The result's value is ``None`` if the record does not exist.
        """
        return self.items_read(self.find(key), self.item(key))

    def select(self, name: str, value: Any) -> Read:
        """Return the result of ``where`` as a query result (``Read``)."""
        return self.items_read(self.where(name, value), self.item_where(name, value))

    def items_read(self, value: Any, *items: str) -> Read:
        """Like ``as_read``, but a blocking query wakes only if an item changes."""
        return self.journal.narrow(self.as_read(value), *items)

    def item(self, key: Any) -> str:
        """Return the watched item of the record with this key."""
        return f"{self.schema.name}/{key}"

    def item_where(self, name: str, value: Any) -> str:
        """Return the watched item of the records that ``where`` returns."""
        return f"{self.schema.name}?{name}={value}"

    def as_read(self, value: Any) -> Read:
        """Wrap ``value`` in a query result (``Read``) that depends on this table.

        The result has the Raft index of the table's last write. A blocking query on the
        result wakes at any write to the table.
        """
        if self._decode_error is not None:
            raise self._decode_error
        name, journal = self.schema.name, self.journal
        return Read(value, journal.index(name), journal.table_cells(name))

    def row_cell(self, key: Any) -> Cell:
        """Return the watch cell for writes to the record ``key``."""
        return Cell(self.journal.watch.rows, self.item(key))

    # -- writes

    def put(self, index: int, record: R) -> R:
        """Insert or replace a record and return it with its Raft indexes set."""
        key = self.schema.key(record)
        old = self.rows.get(key)
        if hasattr(record, "modify_index"):
            created = index if old is None else old.record.create_index
            dated = replace(cast(Any, record), create_index=created, modify_index=index)
            record = cast(R, dated)
        self._store(index, key, record)
        return record

    def put_map(self, index: int, body: Plain) -> None:
        """Insert or replace the record that the msgpack map ``body`` encodes.

        Snapshots contain ``body`` unchanged, so it must include the Raft indexes.
        """
        record = self.schema.read(body)
        key = self.schema.key(record)
        self._store(index, key, record)
        self.journal.put(self._verbatim, key, pack(body))

    def _store(self, index: int, key: Any, record: R) -> None:
        if (old := self.rows.get(key)) is not None:
            self._unlink(key, old.record)
            self._mark_indexed(index, old.record)
        self.journal.put(self.rows, key, Row(record))
        for name, values in self.schema.indexes.items():
            entries = self._secondary[name]
            for value in values(record):
                if value not in entries:
                    self.journal.put(entries, value, {})
                self.journal.put(entries[value], key, None)
        self._changed(index, key, record)

    def delete(self, index: int, key: Any) -> bool:
        """Delete the record with this key and return whether it existed."""
        row = self.rows.get(key)
        if row is None:
            return False
        self._unlink(key, row.record)
        self.journal.remove(self.rows, key)
        self._changed(index, key, row.record)
        return True

    def _unlink(self, key: Any, record: R) -> None:
        for name, values in self.schema.indexes.items():
            entries = self._secondary[name]
            for value in values(record):
                self.journal.remove(entries[value], key)
                if not entries[value]:
                    self.journal.remove(entries, value)

    def _changed(self, index: int, key: Any, record: R) -> None:
        if key in self._verbatim:
            self.journal.remove(self._verbatim, key)
        self.journal.mark(self.item(key), index)
        self._mark_indexed(index, record)
        self.journal.bump(self.schema.name, index)
        for name in self.schema.also_bumps(record):
            self.journal.bump(name, index)

    def _mark_indexed(self, index: int, record: R) -> None:
        for name, values in self.schema.indexes.items():
            for value in () if name in self.schema.unwatched else values(record):
                self.journal.mark(self.item_where(name, value), index)

    # -- snapshots

    def load(self, body: Any, last_index: int) -> None:
        """Decode and restore one record from a snapshot taken at ``last_index``."""
        try:
            record = self.schema.read(body)
        except MsgpackError as error:
            if not self.schema.keep_verbatim:
                raise
            self._decode_error = error
            self._unparsed.append(pack(body))
            return
        if self.schema.keep_verbatim:
            key = self.schema.key(record)
            if key in self.rows:
                self._unparsed.append(pack(body))
                return
            self._verbatim[key] = pack(body)
        self.insert(record, last_index)

    def insert(self, record: R, last_index: int) -> None:
        """Insert a record that was read from a snapshot.

        The record keeps its own create and modify indexes. If it has none, they are set
        to ``last_index``, the Raft index at which the snapshot was taken.
        """
        if not self.schema.keep_verbatim:
            record = with_default_indexes(record, last_index)
        index = last_index
        if not self.schema.written_as_map:
            index = getattr(record, "modify_index", last_index)
        key = self.schema.key(record)
        self.rows[key] = Row(record)
        for name, values in self.schema.indexes.items():
            for value in values(record):
                self._secondary[name].setdefault(value, {})[key] = None
        for name in (self.schema.name, *self.schema.also_bumps(record)):
            self.journal.raise_index(name, index)

    def snapshot_records(self) -> Callable[[], Iterator[bytes]]:
        """Copy the table's current contents for a snapshot.

        Return a function that yields the encoded records of that copy. Later writes to
        the table do not affect the copy.
        """
        return self.snapshot_records_without()

    def snapshot_records_without(self, *keys: str) -> Callable[[], Iterator[bytes]]:
        """Like ``snapshot_records``, but omit the records with these keys."""
        rows, verbatim, unparsed = (
            self.rows.copy(),
            self._verbatim.copy(),
            self._unparsed.copy(),
        )
        for key in keys:
            rows.pop(key, None)
        write, number = self.schema.write, bytes((self.schema.number,))

        def records() -> Iterator[bytes]:
            for key in rows if self.schema.keep_verbatim else sorted(rows):
                yield number + (verbatim.get(key) or pack(write(rows[key].record)))
            for body in unparsed:
                yield number + body

        return records

    def free(self) -> None:
        """Remove all records from the table to free their memory.

        They are removed one by one, so that other threads are not blocked for long.
        """
        for rows in (self.rows, *self._secondary.values(), self._verbatim):
            while rows:
                rows.popitem()


def with_default_indexes[R](record: R, index: int) -> R:
    """Return a record from a snapshot, with its Raft indexes filled in.

    A record that has a modify index is returned unchanged. Otherwise ``index`` becomes
    its modify index, and also its create index if that is missing.
    """
    indexed = cast(Any, record)
    if getattr(indexed, "modify_index", True):
        return record
    created = indexed.create_index or index
    return replace(indexed, create_index=created, modify_index=index)


def plain_map(body: Any) -> Plain:
    """Return ``body`` unchanged if it is a dict; raises ``MsgpackError`` otherwise."""
    if not isinstance(body, dict):
        raise MsgpackError("snapshot record is not a map")
    return cast(Plain, body)


def maps(body: Any) -> Iterator[Plain]:
    """Yield the non-nil dicts in a decoded msgpack list; a nil list counts as empty."""
    return (
        plain_map(item) for item in cast("list[Any]", body or ()) if item is not None
    )
