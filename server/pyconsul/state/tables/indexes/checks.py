"""The index of the catalog's checks by status.

It omits passing checks. Those are nearly all checks, so a scan lists them about as fast
as an index would, which would cost memory for each of them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from pyconsul.state.memdb.watch import InstanceKey
from pyconsul.state.tables.catalog_rows import Instance, NodeEntry
from pyconsul.types.catalog_keys import NodeKey
from pyconsul.types.messages import Row

CheckKey = tuple[NodeKey, str]
"""The lookup keys of a check's node and of its ID, which is the order of results."""


class CheckIndex:
    """The stored checks that are not passing, and the instances that rules drain."""

    __slots__ = ("by_status", "drained")

    def __init__(self) -> None:
        self.by_status: dict[str, dict[CheckKey, Row]] = {}
        self.drained: dict[InstanceKey, Instance] = {}

    def add(self, entry: NodeEntry, rows: Iterable[Row]) -> None:
        """Add stored checks of a node."""
        for status, key, row in _indexed(entry, rows):
            self.by_status.setdefault(status, {})[key] = row

    def remove(self, entry: NodeEntry, rows: Iterable[Row]) -> None:
        """Remove stored checks of a node."""
        for status, key, _ in _indexed(entry, rows):
            del self.by_status[status][key]
            if not self.by_status[status]:
                del self.by_status[status]

    def set_drained(self, instance: Instance, is_drained: bool) -> None:
        """Add an instance to the drained ones, or remove it."""
        if is_drained:
            self.drained[instance.key] = instance
        elif self.drained:
            self.drained.pop(instance.key, None)


def _indexed(
    entry: NodeEntry, rows: Iterable[Row]
) -> Iterator[tuple[str, CheckKey, Row]]:
    for row in rows:
        if (check := row.record).status != "passing":
            yield check.status, (entry.key, entry.fold(check.check_id)), row
