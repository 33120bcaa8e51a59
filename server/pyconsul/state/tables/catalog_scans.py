"""Dumps of the whole catalog that run in time slices, but show one Raft index.

A dump lists its rows when it takes its index. Before a later write changes a node, the
catalog lets each unfinished dump copy what it needs of that node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from pyconsul.lib.timeslice import SlicedWork, for_each
from pyconsul.state.tables.catalog_rows import Instance, NodeEntry


class Scan[S: (NodeEntry, Instance), T]:
    """Describes nodes or instances as they were when this object was created.

    ``subjects_on`` returns the subjects that a write to a node can change.
    """

    def __init__(
        self,
        describe: Callable[[S], T],
        subjects_on: Callable[[NodeEntry], Iterable[S]],
    ) -> None:
        self._describe: Callable[[S], T] = describe
        self._subjects_on: Callable[[NodeEntry], Iterable[S]] = subjects_on
        self._saved: dict[S, T] = {}
        self._saved_nodes: set[NodeEntry] = set()

    def save(self, entry: NodeEntry) -> None:
        """Keep the descriptions that a write to this node is about to outdate."""
        if entry not in self._saved_nodes:
            self._saved_nodes.add(entry)
            for subject in self._subjects_on(entry):
                self._saved[subject] = self._describe(subject)

    def run(self, subjects: Iterable[S]) -> SlicedWork[list[T]]:
        """Return the descriptions of subjects that were listed before any write."""
        found: list[T] = []
        saved, describe = self._saved, self._describe
        yield from for_each(
            subjects, lambda one: found.append(saved.get(one) or describe(one))
        )
        return found
