"""Combine the accepted and the current items of one list. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from pyconsul_client.queries import Kind, Query

Name = tuple[str, ...]
"""An instance's ID and node, or the name of a service or node."""
Items = dict[Name, Any]
REMOVALS: Name = ()
"""The name under which all removals from a list are held."""


class ListDifference:
    """The changes of one list of instances, nodes or services."""

    def __init__(
        self,
        query: Query,
        accepted: Any,
        current: Any,
        status_filters: Collection[frozenset[str]],
        *,
        is_below_min: bool,
    ) -> None:
        """``status_filters`` are the statuses that lookups select from the result."""
        self._kind, self._accepted = query.kind, accepted
        self._status_filters, self._is_below_min = status_filters, is_below_min
        self._old, self._new = self._items(accepted), self._items(current)

    def changes(self) -> Iterator[tuple[Name, object]]:
        """Yield the name and the new value of each change."""
        old, new = self._old, self._new
        for name, item in new.items():
            if name not in old or old[name] != item:
                yield name, item
        if old.keys() - new.keys():
            # Whether a removal is acceptable depends on the items that remain.
            yield REMOVALS, frozenset(new)

    def without(self, held: Collection[Name | None]) -> Any:
        """Return the current result, with the ``held`` changes undone."""
        old, new = self._old, self._new
        items = {
            name: old[name] if name in held else item
            for name, item in (old | new if REMOVALS in held else new).items()
            if name in old or name not in held
        }
        if self._is_below_min:  # Each new instance replaces one that has left.
            departed = [name for name in items if name not in new]
            for name in departed[: max(len(items) - len(old), 0)]:
                del items[name]
        if items == old or self._is_emptied_by_holding(items):
            return self._accepted  # The render caches compare by identity.
        if self._kind is Kind.SERVICES:
            return {name: tags for (name, *_), tags in items.items()}
        return [*items.values()]

    def _is_emptied_by_holding(self, items: Items) -> bool:
        return self._kind is Kind.SERVICE and any(
            old and new and not shown for old, new, shown in self._lookups(items)
        )

    @property
    def is_replaced(self) -> bool:
        """Whether a lookup has only new items now, and had others before."""
        lookups = self._lookups({})
        return any(old and new and old.isdisjoint(new) for old, new, _ in lookups)

    def is_emptied(self, result: Any) -> bool:
        """Return whether a lookup loses its last item with ``result``."""
        lookups = self._lookups(self._items(result))
        return any(old and not shown for old, _, shown in lookups)

    def lacks_all(self, result: Any) -> bool:
        """Return whether ``result`` gives a lookup none of its current items."""
        lookups = self._lookups(self._items(result))
        return any(new and new.isdisjoint(shown) for _, new, shown in lookups)

    def lacks_any(self, result: Any) -> bool:
        """Return whether a current item is absent from ``result``, or outdated."""
        shown = self._items(result)
        return any(shown.get(name) != item for name, item in self._new.items())

    def _lookups(self, shown: Items) -> Iterator[list[set[Name]]]:
        """Yield what each lookup selects from the old, new and ``shown`` items."""
        versions = self._old, self._new, shown
        yield [set(items) for items in versions]
        for statuses in self._status_filters:
            yield [
                {name for name, entry in items.items() if entry.status in statuses}
                for items in versions
            ]

    def _items(self, result: Any) -> Items:
        if not result:
            return {}
        if self._kind is Kind.SERVICES:
            return {(name,): tags for name, tags in result.items()}
        if self._kind is Kind.NODES:
            return {(node.node,): node for node in result}
        return {(entry.service.id, entry.node.node): entry for entry in result}
