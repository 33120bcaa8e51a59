"""Reports which instances of a service have changed, for subscriptions.

A blocking query reads the whole service after each change. A tracker instead collects
the keys of the instances that each write touches, so reading a change takes time in
proportion to the change.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from pyconsul.state.memdb.watch import Cell, InstanceKey
from pyconsul.state.store import StateStore
from pyconsul.state.tables.catalog_reads import WatchedGroup
from pyconsul.types.records import CheckServiceNode


class InstanceChanges(NamedTuple):
    """The instances of a service that might have changed, as of one Raft index."""

    raft_index: int
    instances: Mapping[InstanceKey, CheckServiceNode | None]
    """The current records. ``None`` means that the service has no such instance."""
    is_complete: bool
    """Whether ``instances`` lists the whole service, so that all others are deleted."""


class ServiceTracker:
    """Tracks the result of ``StateStore.check_service_nodes`` for one service.

    ``on_change`` is called when ``changes`` might have something new. It can be called
    in the middle of a Raft command, so it must not read the state.
    """

    def __init__(
        self, state: StateStore, name: str, connect: bool, on_change: Callable[[], None]
    ) -> None:
        self._state = state
        self._name = name
        self._connect = connect
        self._on_change = on_change
        self._generation = -1
        self._groups: Sequence[WatchedGroup] = ()
        self._cells: Sequence[Cell] = ()
        self._keys: dict[InstanceKey, None] = {}

    def fire(self) -> None:
        """Handle a change notification for the service or its gateways."""
        self._on_change()

    def on_instance_written(self, key: InstanceKey) -> None:
        """Record a write to an instance, which might still be rolled back."""
        self._keys[key] = None
        self._on_change()

    def changes(self) -> InstanceChanges:
        """Return the changes since the previous call.

        The whole service is returned by the first call, after a snapshot restore, and
        when the service's terminating gateways change.
        """
        read = self._state.instance_groups(self._name, self._connect)
        groups: Sequence[WatchedGroup] = read.value
        generation = self._state.watch.generation
        is_complete = generation != self._generation or (
            [one[:2] for one in groups] != [one[:2] for one in self._groups]
        )
        self.close()
        self._generation, self._groups, self._cells = generation, groups, read.cells
        for cell in read.cells:
            cell.subscribe(self)
        keys, self._keys = self._keys, {}
        found: dict[InstanceKey, CheckServiceNode | None] = {}
        if not is_complete:
            found = dict.fromkeys(keys)
        for space, name, members in groups:
            space.add_tracker(name, self)
            for key in members if is_complete else keys:
                if (instance := members.get(key)) is not None:
                    found[key] = instance.check_row().record
        return InstanceChanges(read.index, found, is_complete)

    def close(self) -> None:
        """Stop tracking."""
        for cell in self._cells:
            cell.unsubscribe(self)
        for space, name, _ in self._groups:
            space.remove_tracker(name, self)
