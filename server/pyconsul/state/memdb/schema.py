"""Kinds of records as data: what a ``Schema`` declares, a ``Table`` does.

One ``Schema`` gives a kind its rows, its indexes, reads that can block, commands
and its place in snapshots. ``tables/declared.py`` has those that need no more than
that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar, cast

from msgspec import Struct
from msgspec.structs import replace

from pyconsul.state.memdb.journal import Journal
from pyconsul.state.memdb.watch import Read
from pyconsul.types.gomsgpack import MsgpackError, Plain, from_plain, pack, to_plain
from pyconsul.types.messages import Row

R = TypeVar("R")
S = TypeVar("S", bound=Struct)

IN_MEMORY = "\0"
"""Names of indexes that begin so are no part of snapshots."""


def _as_it_is(record: Any) -> Plain:
    return to_plain(record)


@dataclass(frozen=True, kw_only=True, slots=True)
class Schema(Generic[R]):
    """A kind of record."""

    name: str
    """The table's: that of its index, and of the cell that every write fires."""
    number: int
    """The type byte of its records in snapshots."""
    key: Callable[[R], Any]
    """What a record is found by, and the order of lists and snapshots."""
    read: Callable[[Any], R]
    """A record out of a snapshot, unpacked; raises ``MsgpackError``."""
    write: Callable[[R], Any] = _as_it_is
    """A record as snapshots have it, before it is packed."""
    indexes: Mapping[str, Callable[[R], Iterable[Any]]] = field(
        default_factory=dict[str, Callable[[R], Iterable[Any]]]
    )
    """The values that a record is also found by, for each name of an index."""
    moves: Callable[[R], Iterable[str]] = lambda _: ()
    """Other tables whose index and cell a write of this record moves."""
    commands: Mapping[int, Callable[[Any, int, Any], object]] = field(
        default_factory=dict[int, Callable[[Any, int, Any], object]]
    )
    """By type byte what applies a command: ``(table, index, unpacked body)``.

    A ``CommandError`` that it raises undoes what it has written."""
    foreign: bool = False
    """Only archives bring such records. Snapshots have them as and in the order they
    came, also what is not known here and what cannot be read."""


def reads(kind: type[S]) -> Callable[[Any], S]:
    """Return ``Schema.read`` for records that are written as they are."""
    return lambda body: from_plain(body, kind)


class Table(Generic[R]):
    """The records of one kind; every write can be undone."""

    __slots__ = ("_by", "_came", "_trouble", "_unread", "journal", "rows", "schema")

    def __init__(self, schema: Schema[R], journal: Journal) -> None:
        self.schema = schema
        self.journal = journal
        self.rows: dict[Any, Row] = {}
        self._by: dict[str, dict[Any, dict[Any, None]]]
        self._by = {name: {} for name in schema.indexes}
        self._came: dict[Any, bytes] = {}
        self._unread: list[bytes] = []
        self._trouble: MsgpackError | None = None

    def __len__(self) -> int:
        return len(self.rows)

    # -- reads

    def find(self, key: Any) -> R | None:
        """Return the record of a key."""
        row = self.rows.get(key)
        return None if row is None else row.record

    def all(self) -> list[R]:
        """Return every record, by key."""
        return [self.rows[key].record for key in sorted(self.rows)]

    def where(self, name: str, value: Any) -> list[R]:
        """Return the records that index ``name`` has under a value, by key."""
        keys = self._by[name].get(value)
        return [self.rows[key].record for key in sorted(keys)] if keys else []

    def list(self) -> Read:
        """Return a read of every record, by key."""
        return self.answer(self.all())

    def get(self, key: Any) -> Read:
        """Return a read of the record of a key, or of ``None``."""
        return self.answer(self.find(key))

    def answer(self, value: Any) -> Read:
        """Return a read of ``value`` that waits for any change of the table."""
        if self._trouble is not None:
            raise self._trouble
        name, journal = self.schema.name, self.journal
        return Read(value, journal.index(name), journal.table_cells(name))

    # -- writes

    def put(self, index: int, record: R) -> R:
        """Write a record, replacing the one of its key; return it with its dates."""
        key = self.schema.key(record)
        old = self.rows.get(key)
        if hasattr(record, "modify_index"):
            created = index if old is None else old.record.create_index
            dated = replace(cast(Any, record), create_index=created, modify_index=index)
            record = cast(R, dated)
        if old is not None:
            self._unlink(key, old.record)
        self.journal.put(self.rows, key, Row(record))
        for name, values in self.schema.indexes.items():
            held = self._by[name]
            for value in values(record):
                if value not in held:
                    self.journal.put(held, value, {})
                self.journal.put(held[value], key, None)
        self._changed(index, key, record)
        return record

    def delete(self, index: int, key: Any) -> bool:
        """Remove the record of a key; say whether there was one."""
        row = self.rows.get(key)
        if row is None:
            return False
        self._unlink(key, row.record)
        self.journal.remove(self.rows, key)
        self._changed(index, key, row.record)
        return True

    def _unlink(self, key: Any, record: R) -> None:
        for name, values in self.schema.indexes.items():
            held = self._by[name]
            for value in values(record):
                self.journal.remove(held[value], key)
                if not held[value]:
                    self.journal.remove(held, value)

    def _changed(self, index: int, key: Any, record: R) -> None:
        if key in self._came:
            self.journal.remove(self._came, key)
        self.journal.bump(self.schema.name, index)
        for name in self.schema.moves(record):
            self.journal.bump(name, index)

    # -- snapshots

    def load(self, body: Any, last_index: int) -> None:
        """Take a record of a snapshot that ends at ``last_index``."""
        try:
            record = self.schema.read(body)
        except MsgpackError as error:
            if not self.schema.foreign:
                raise
            self._trouble = error
            self._unread.append(pack(body))
            return
        if self.schema.foreign:
            key = self.schema.key(record)
            if key in self.rows:
                self._unread.append(pack(body))
                return
            self._came[key] = pack(body)
        self.insert(record, last_index)

    def insert(self, record: R, last_index: int) -> None:
        """Put a record of a snapshot, with its own dates if it has any."""
        if not self.schema.foreign:
            record = dated(record, last_index)
        index = getattr(record, "modify_index", last_index)
        key = self.schema.key(record)
        self.rows[key] = Row(record)
        for name, values in self.schema.indexes.items():
            for value in values(record):
                self._by[name].setdefault(value, {})[key] = None
        for name in (self.schema.name, *self.schema.moves(record)):
            self.journal.saw(name, index)

    def view(self) -> Callable[[], Iterator[bytes]]:
        """Return what yields the records of this moment as snapshots have them."""
        rows, came, unread = self.rows.copy(), self._came.copy(), self._unread.copy()
        write, number = self.schema.write, bytes((self.schema.number,))

        def records() -> Iterator[bytes]:
            for key in rows if self.schema.foreign else sorted(rows):
                yield number + (came.get(key) or pack(write(rows[key].record)))
            for body in unread:
                yield number + body

        return records

    def free(self) -> None:
        """Let go of every record, a few at a time."""
        for rows in (self.rows, *self._by.values(), self._came):
            while rows:
                rows.popitem()


def dated(record: R, index: int) -> R:
    """Give a restored record without indexes the snapshot's own."""
    found = cast(Any, record)
    if getattr(found, "modify_index", True):
        return record
    created = found.create_index or index
    return replace(found, create_index=created, modify_index=index)


def plain_map(body: Any) -> Plain:
    """Return a record's map; raises ``MsgpackError`` for anything else."""
    if not isinstance(body, dict):
        raise MsgpackError("snapshot record is no map")
    return cast(Plain, body)


def maps(body: Any) -> Iterator[Plain]:
    """Yield the maps of a list, which Go may have as nil."""
    return (plain_map(one) for one in cast("list[Any]", body or ()) if one is not None)
