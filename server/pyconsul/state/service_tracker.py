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
from pyconsul.types.catalog_keys import ServiceKey
from pyconsul.types.records import CheckServiceNode


class InstanceChanges(NamedTuple):
    """The instances of a service that might have changed, as of one Raft index."""

    raft_index: int
    instances: Mapping[InstanceKey, CheckServiceNode | None]
    """The current records. ``None`` means that the service has no such instance."""
    is_complete: bool
    """Whether ``instances`` lists the whole service, so that all others are deleted."""


class ServiceTracker:
    """Tracks which instances of one service, or their health checks, have changed.

    The tracked data is the result of ``StateStore.check_service_nodes``. The callback
    ``on_change`` signals that the ``changes`` method might return new data. The
    callback can run in the middle of a Raft command, so it must not read the state
    store.
    """

    def __init__(
        self,
        state: StateStore,
        service: ServiceKey,
        connect: bool,
        on_change: Callable[[], None],
    ) -> None:
        self._state = state
        self._service = service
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
        """Record that the service instance identified by ``key`` was written.

        The write is not committed yet, so it might still be rolled back.
        """
        self._keys[key] = None
        self._on_change()

    def changes(self) -> InstanceChanges:
        """Return the service instances that might have changed since the previous call.

        The first call returns all instances. So does the first call after a snapshot
        restore or after a change to the service's terminating gateways.
        """
        read = self._state.instance_groups(self._service, self._connect)
        groups: Sequence[WatchedGroup] = read.value
        generation = self._state.watch.generation
        is_complete = generation != self._generation or (
            [group[:2] for group in groups] != [group[:2] for group in self._groups]
        )
        self.close()
        # A subscriber's index must not fall behind that of a plain read.
        self._cells = read.cells + read.index_cells
        self._generation, self._groups = generation, groups
        for cell in self._cells:
            cell.subscribe(self)
        keys, self._keys = self._keys, {}
        instances: dict[InstanceKey, CheckServiceNode | None] = {}
        if not is_complete:
            instances = dict.fromkeys(keys)
        for space, service, members in groups:
            space.add_tracker(service, self)
            for key in members if is_complete else keys:
                if (instance := members.get(key)) is not None:
                    instances[key] = instance.check_row().record
        return InstanceChanges(read.index, instances, is_complete)

    def close(self) -> None:
        """Stop tracking."""
        for cell in self._cells:
            cell.unsubscribe(self)
        for space, service, _ in self._groups:
            space.remove_tracker(service, self)
