"""Track writes to the state store's tables, for blocking queries and rollback.

The ``Journal`` class records the Raft index of each table's last write, notifies
blocking queries of changes, and can undo the writes of a failed Raft command.

Some commands, such as registrations and transactions, can fail after their first write.
Such a command calls ``Journal.begin``, after which each table write records how to undo
it. The command ends with ``Journal.commit`` or ``Journal.rollback``. For other
commands, no undo steps are recorded, and the only cost is one check per write.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Any

from pyconsul.state.memdb.watch import Cell, Read, ReadCell, WatchSet
from pyconsul.types.records import Session

Undo = Callable[[], object]
RecordChange = tuple[str, Any, Any]
"""A changed record, as a tuple of the node name, the old record and the new record.

The node name is set only for service instances, and is otherwise empty.
"""
Discarded = list[Any] | dict[str, Any] | Generator[None]
MARKS_MAX = 20_000
"""The number of changed items whose indexes are kept, in about 2 MiB."""


class Journal:
    """Tracks writes to the state store's tables, for blocking queries and rollback.

    It holds the undo log, the subscriptions to data changes, and the Raft index of each
    table's last write.
    """

    __slots__ = (
        "_marks",
        "_marks_since",
        "as_consul",
        "cells",
        "changes",
        "discarded",
        "ended_sessions",
        "indexes",
        "is_consul_entry",
        "is_marked",
        "undo",
        "watch",
    )

    def __init__(self, watch: WatchSet) -> None:
        self.watch = watch
        self.indexes: dict[str, int] = {}
        self._marks: dict[int, int] = {}
        """The index of each item's last change, which is not replicated state.

        Clients choose the length of names, so the key is the item's hash. A collision
        can only make a change seem more recent.
        """
        self._marks_since = 0
        """The index up to which any item might have changed, or 0 if it is unknown."""
        self.undo: list[Undo] | None = None
        self.as_consul = False
        """Whether ``state/rules/consul`` applies to the current command."""
        self.is_marked = False
        """Whether pyconsul wrote the current command for Consul's rules."""
        self.is_consul_entry = False
        """Whether the current config entry command also gets the rules of 0.5."""
        self.ended_sessions: list[tuple[Session, Sequence[str]]] = []
        self.changes: list[RecordChange] = []
        """The records that the current command changed, for the change history."""
        self.cells: dict[str, Cell] = {}
        self.discarded: list[Discarded] = []
        """Rows that a bulk delete removed and that have not been freed yet.

        Freeing many rows is slow, so it is done after the command. A generator frees
        a batch in each of its steps.
        """

    def index(self, *tables: str) -> int:
        """Return the Raft index of the last write to any of the tables, at least 1."""
        newest = 1
        for table in tables:
            if (index := self.indexes.get(table, 0)) > newest:
                newest = index
        return newest

    def table_cells(self, *tables: str) -> tuple[Cell, ...]:
        """Return one change notification (a ``Cell``) for each of the named tables.

        A blocking query subscribes to them to wake at any write to those tables.
        """
        return tuple(map(self._table_cell, tables))

    def _table_cell(self, table: str) -> Cell:
        cell = self.cells.get(table)
        if cell is None:
            cell = self.cells[table] = Cell(self.watch.tables, table)
        return cell

    def bump(self, table: str, index: int) -> None:
        """Record a write to a table at Raft index ``index``.

        The blocking queries and caches that watch the table are notified at the next
        commit.
        """
        self.set_index(table, index)
        self.watch.touch(self.watch.tables, table)

    def mark(self, item: str, index: int) -> None:
        """Record a change to a part of a table, such as one node's checks.

        The queries that watch ``item`` are notified at the next commit. A rollback
        keeps the mark, which can only cause a response that was not needed.
        """
        if not self._marks_since or len(self._marks) >= MARKS_MAX:
            self._marks.clear()
            self._marks_since = max(index, 2)  # Clients send 1 to get any result.
        self._marks[hash(item)] = index
        rows = self.watch.rows
        if item in rows.waiting:
            self.watch.touched.append((rows, item))

    def narrow(self, read: Read, *items: str) -> Read:
        """Make a blocking query wait for ``items``, instead of the cells of ``read``.

        Every write that changes the result must ``mark`` one of the items. The result
        keeps its index, which therefore equals that of earlier releases.
        """
        changed, rows = self._marks_since or read.index, self.watch.rows
        for item in items:
            changed = max(changed, self._marks.get(hash(item), 0))
        read.changed_index = min(changed, read.index)
        read.index_cells += read.cells
        read.cells = tuple([ReadCell(rows, item) for item in items])
        return read

    def raise_index(self, name: str, index: int) -> None:
        """Increase the last-write Raft index of the table ``name`` to at least
        ``index``.

        This is used while a snapshot is restored.
        """
        if index > self.indexes.get(name, 0):
            self.indexes[name] = index

    def set_index(self, name: str, index: int) -> None:
        """Record ``index`` as the Raft index of the last write to the data called
        ``name``.

        ``name`` is a table name or a finer key, such as ``service.NAME``. A rollback
        undoes this change.
        """
        if self.undo is not None:
            self.undo.append(_undo_step(self.indexes, name))
        self.indexes[name] = index

    def drop_index(self, name: str) -> None:
        """Forget the Raft index of the last write to the data called ``name``.

        ``name`` is a table name or a finer key, such as ``service.NAME``. A rollback
        undoes this change.
        """
        if name in self.indexes:
            if self.undo is not None:
                self.undo.append(_undo_step(self.indexes, name))
            del self.indexes[name]

    def begin(self) -> None:
        """Start recording table writes, so that ``rollback`` can undo them."""
        self.undo = []

    def commit(self) -> None:
        """End the current command: discard its undo log and wake blocking queries."""
        self.undo = None
        self.watch.commit()

    def rollback(self) -> None:
        """Undo all writes since ``begin``."""
        steps = self.undo or []
        self.undo = None
        for step in reversed(steps):
            step()
        self.ended_sessions.clear()
        self.changes.clear()
        self.discarded.clear()
        self.watch.rollback()

    def put(self, table: dict[Any, Any], key: Any, value: Any) -> None:
        """Set a key in the dict ``table``, so that ``rollback`` can undo the write."""
        if self.undo is not None:
            self.undo.append(_undo_step(table, key))
        table[key] = value

    def remove(self, table: dict[Any, Any], key: Any) -> None:
        """Delete an existing key from ``table``, so that ``rollback`` can undo it."""
        if self.undo is not None:
            self.undo.append(_undo_step(table, key))
        del table[key]


def _undo_step(table: dict[Any, Any], key: Any) -> Undo:
    if key in table:
        old = table[key]

        def restore() -> None:
            table[key] = old

        return restore
    return lambda: table.pop(key, None)
