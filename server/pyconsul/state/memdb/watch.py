"""Change notifications, which wake blocking queries when their data changes.

A ``Cell`` (also called a *watch cell*) represents one piece of state, such as a KV key
or a table. Each read of the state store returns the cells that its result depends on,
and a blocking query subscribes to those cells.

Subscribers are notified only after the whole Raft command has been applied, when the
state is consistent again. A command that is rolled back notifies no subscribers.

A cell stores nothing until it has a subscriber. A read therefore costs two small
objects, and a write costs one dict lookup per cell.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from typing import Any, Protocol

from pyconsul.types.catalog_keys import NodeKey, ServiceKey


class Waiter(Protocol):
    """A subscriber to state store changes, such as a blocking query or a cache entry.

    Its ``fire`` method is called once per Raft command that changes the watched data.
    """

    def fire(self) -> None:
        """Handle a change to the watched data."""
        ...


class Read:
    """The result of a state store read, with what a blocking query needs to watch it.

    - ``value`` is the data that was read.
    - ``index`` is the data's Raft index, which is at least 1.
    - ``cells`` holds the change notifications to subscribe to.
    - ``cacheable`` is true if every change of ``index`` triggers one of ``cells``
      or ``index_cells``.

    Many reads of missing objects are not cacheable, because they report the index of a
    whole table without watching that table.
    """

    __slots__ = (
        "cacheable",
        "cells",
        "changed_index",
        "filtered",
        "index",
        "index_cells",
        "value",
    )

    def __init__(
        self, value: Any, index: int, cells: tuple[Cell, ...], *, cacheable: bool = True
    ) -> None:
        self.value = value
        self.index = index
        self.cells = cells
        self.cacheable = cacheable
        self.changed_index = 0
        """An index since which ``value`` has not changed, or 0 if that is ``index``."""
        self.index_cells: tuple[Cell, ...] = ()
        """The cells that fire when only ``index`` changes, which caches also watch."""
        self.filtered = False
        """Whether the endpoint removed results that the token may not read."""

    def depend_on(self, other: Read) -> Any:
        """Make this result change whenever ``other`` does, and return that value.

        A result that is computed from several reads must depend on all of them, even on
        those that contribute nothing at present.
        """
        if self.changed_index or other.changed_index:
            self.changed_index = max(
                self.changed_index or self.index, other.changed_index or other.index
            )
            self.index_cells += other.index_cells
        self.index = max(self.index, other.index)
        self.cells += other.cells
        self.cacheable = self.cacheable and other.cacheable
        return other.value

    def __repr__(self) -> str:
        return f"Read({self.value!r}, index={self.index})"


class CellIndex:
    """Maps the names of watched items to their subscribers.

    Each instance covers one type of data, such as KV keys.
    """

    __slots__ = ("waiting",)

    def __init__(self) -> None:
        self.waiting: dict[str, dict[Waiter, None]] = {}

    def add(self, name: str, waiter: Waiter) -> None:
        """Subscribe ``waiter`` to changes of the item ``name``; this is idempotent."""
        self.waiting.setdefault(name, {})[waiter] = None

    def remove(self, name: str, waiter: Waiter) -> None:
        """Remove ``waiter`` from the subscribers of ``name``, if it is among them."""
        waiters = self.waiting.get(name)
        if waiters is not None:
            waiters.pop(waiter, None)
            if not waiters:
                self.pop_waiters(name)

    def pop_waiters(self, name: str) -> Iterable[Waiter]:
        """Remove and return all subscribers to changes of the item ``name``."""
        return self.waiting.pop(name, ())

    def matches(self, name: str, key: str) -> bool:
        """Return whether a write to the KV key ``key`` affects the watched key
        ``name``.

        This class watches single keys, so the two must be equal.
        """
        return name == key


class PrefixCellIndex(CellIndex):
    """Maps watched KV key prefixes to their subscribers.

    To find the affected prefixes, a write does one lookup per distinct prefix length.
    """

    __slots__ = ("lengths",)

    def __init__(self) -> None:
        super().__init__()
        self.lengths: dict[int, int] = {}

    def add(self, name: str, waiter: Waiter) -> None:
        """Subscribe ``waiter`` to every key that starts with ``name``."""
        if name not in self.waiting:
            size = len(name)
            self.lengths[size] = self.lengths.get(size, 0) + 1
        super().add(name, waiter)

    def matches(self, name: str, key: str) -> bool:
        """Return whether ``key`` is under the watched prefix ``name``."""
        return key.startswith(name)

    def pop_waiters(self, name: str) -> Iterable[Waiter]:
        """Remove and return all subscribers of the key prefix ``name``."""
        if name in self.waiting:
            size = len(name)
            left = self.lengths[size] - 1
            if left:
                self.lengths[size] = left
            else:
                del self.lengths[size]
        return super().pop_waiters(name)


InstanceKey = tuple[NodeKey, str]
"""The lookup keys of a service instance's node and of its ID."""


class InstanceTracker(Protocol):
    """A subscriber that is notified of each write to an instance of a service."""

    def on_instance_written(self, key: InstanceKey) -> None:
        """Record that the service instance identified by ``key`` was written.

        The write is not committed yet, so it might still be rolled back.
        """
        ...


class ServiceCellIndex(CellIndex):
    """Maps the keys of services to their subscribers and instance trackers."""

    __slots__ = ("trackers",)

    def __init__(self) -> None:
        super().__init__()
        self.trackers: dict[ServiceKey, set[InstanceTracker]] = {}

    def add_tracker(self, service: ServiceKey, tracker: InstanceTracker) -> None:
        """Report all writes to the instances of a service to ``tracker``."""
        self.trackers.setdefault(service, set()).add(tracker)

    def remove_tracker(self, service: ServiceKey, tracker: InstanceTracker) -> None:
        """Stop reporting writes to ``tracker``."""
        trackers = self.trackers.get(service)
        if trackers is not None:
            trackers.discard(tracker)
            if not trackers:
                del self.trackers[service]

    def record_write(self, service: ServiceKey, instance: InstanceKey) -> None:
        """Report a write to an instance of a service to its trackers."""
        for tracker in self.trackers.get(service, ()):
            tracker.on_instance_written(instance)


class Cell:
    """A change notification for one piece of state, such as a KV key or a table.

    Its subscribers are notified when that state changes. The object is only a handle
    with a name. The subscribers are stored in a ``CellIndex``, so handles with the same
    name are interchangeable.
    """

    __slots__ = ("name", "space")

    def __init__(self, space: CellIndex, name: str) -> None:
        self.space = space
        self.name = name

    def subscribe(self, waiter: Waiter) -> None:
        """Subscribe ``waiter`` to the next change of the watched state.

        Its ``fire`` method is called once, and the subscription then ends.
        """
        self.space.add(self.name, waiter)

    def unsubscribe(self, waiter: Waiter) -> None:
        """Stop notifying ``waiter`` of changes to the watched state.

        Once the last subscriber is removed, the subscription uses no memory.
        """
        self.space.remove(self.name, waiter)

    def __repr__(self) -> str:
        return f"Cell({self.name!r})"


class CellObserver(Protocol):
    """An object that is told when the subscribers of a ``ReadCell`` change."""

    def on_subscribe(self, waiter: Waiter) -> None:
        """Handle a new subscription."""
        ...

    def on_unsubscribe(self, cell: ReadCell, waiter: Waiter) -> None:
        """Handle the end of a subscription."""
        ...


class ReadCell(Cell):
    """A change notification that belongs to one read, such as that of a key.

    Least-privilege advice sets ``observer`` and ``request``, to find the caches that
    store the result. That is cheaper than adding another cell to the read.
    """

    __slots__ = ("observer", "request")
    request: Any

    def __init__(self, space: CellIndex, name: str) -> None:
        self.space = space
        self.name = name
        self.observer: CellObserver | None = None

    def subscribe(self, waiter: Waiter) -> None:
        """Subscribe ``waiter`` to the next change of the watched state."""
        self.space.add(self.name, waiter)
        if self.observer is not None:
            self.observer.on_subscribe(waiter)

    def unsubscribe(self, waiter: Waiter) -> None:
        """Stop notifying ``waiter`` of changes to the watched state."""
        self.space.remove(self.name, waiter)
        if self.observer is not None:
            self.observer.on_unsubscribe(self, waiter)


class WatchSet:
    """All subscriptions to changes in one state store.

    It records which items a Raft command changes, and notifies their subscribers at
    ``commit``.
    """

    __slots__ = (
        "connect",
        "generation",
        "keys",
        "prefixes",
        "rows",
        "services",
        "tables",
        "touched",
    )

    def __init__(self) -> None:
        self.keys = CellIndex()
        self.prefixes = PrefixCellIndex()
        self.services = ServiceCellIndex()
        self.connect = ServiceCellIndex()
        self.tables = CellIndex()
        self.rows = CellIndex()
        self.touched: list[tuple[CellIndex, str]] = []
        self.generation = 0
        """The number of times that all data was replaced, as by a restore."""

    def touch_key(self, key: str) -> None:
        """Mark a KV key as changed.

        The subscribers of the key and of its prefixes are notified at the next
        ``commit``.
        """
        if key in self.keys.waiting:
            self.touched.append((self.keys, key))
        prefixes = self.prefixes
        if prefixes.waiting:
            for size in prefixes.lengths:
                prefix = key[:size]
                if len(prefix) == size and prefix in prefixes.waiting:
                    self.touched.append((prefixes, prefix))

    def touch_keys(self, parts: Iterable[list[str]]) -> None:
        """Mark many deleted KV keys as changed, to notify their subscribers at commit.

        ``parts`` holds the keys in batches, and the keys must be in sorted order.
        """
        waiting = len(self.keys.waiting) + len(self.prefixes.waiting)
        if not waiting:
            return
        keys: list[str] = []
        for part in parts:
            keys += part
        if waiting > len(keys):
            for key in keys:
                self.touch_key(key)
            return
        for space in (self.keys, self.prefixes):
            for name in space.waiting:
                at = bisect_left(keys, name)
                if at < len(keys) and space.matches(name, keys[at]):
                    self.touched.append((space, name))

    def touch(self, space: CellIndex, name: str) -> None:
        """Mark a watched item as changed, so that ``commit`` notifies its subscribers.

        ``name`` identifies the item within ``space``, which holds the subscriptions for
        one type of data.
        """
        if name in space.waiting:
            self.touched.append((space, name))

    def commit(self) -> None:
        """Notify the subscribers of all changed items, each subscriber once."""
        touched = self.touched
        if not touched:
            return
        self.touched = []
        waiters: dict[Waiter, None] = {}
        for space, name in touched:
            waiters.update(dict.fromkeys(space.pop_waiters(name)))
        for waiter in waiters:
            waiter.fire()

    def rollback(self) -> None:
        """Forget which items changed, without notifying their subscribers."""
        self.touched.clear()

    def fire_all(self) -> None:
        """Wake all blocking queries and invalidate cached reads, as after a restore."""
        self.generation += 1
        spaces = (
            self.keys,
            self.prefixes,
            self.services,
            self.connect,
            self.tables,
            self.rows,
        )
        self.touched = [(space, name) for space in spaces for name in space.waiting]
        self.commit()
