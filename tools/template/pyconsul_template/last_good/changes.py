"""Divide the difference between two sets of query results into separate changes.

This module does no I/O. A change is the smallest unit that can be held back:

- the keys and prefixes that one transaction has written,
- one new or modified instance of a service, or one entry of the list of services,
- all removals from such a list, so that a ``check`` cannot be passed one at a time,
- the whole result of any other query.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from msgspec import Struct

from pyconsul_client.queries import Kind, Query
from pyconsul_template.data.source import describe

Results = dict[Query, Any]
KEY_KINDS = (Kind.KV_PAIR, Kind.KV_PAIRS)
_LIST_KINDS = (Kind.SERVICE, Kind.SERVICES)


class InputChange(Struct, frozen=True):
    """Identifies a part of the inputs that is applied or held as a whole."""

    queries: tuple[Query, ...]
    item: tuple[str, ...] = ()
    """An instance's ID and node, or a service's name. Empty for a list's removals."""

    @property
    def is_of_instances(self) -> bool:
        """Whether only the instances of a service change."""
        return self.queries[0].kind is Kind.SERVICE

    def names(self) -> list[str]:
        """Describe the inputs for users, without their values."""
        item = f" [{' on '.join(self.item)}]" if self.item else ""
        return [describe(query) + item for query in self.queries]


class Difference:
    """The changes from the accepted results to the current ones.

    A query without an accepted result always has its current one. It cannot be held,
    but the change that made the template read it can.
    """

    def __init__(
        self,
        accepted: Results,
        current: Results,
        transactions: Mapping[Query, frozenset[Query]],
    ) -> None:
        """``transactions`` has, for a KV query, all that were written with it."""
        self._accepted, self._current = accepted, current
        changed = {
            query
            for query, old in accepted.items()
            if (new := current.get(query, old)) is not old and new != old
        }
        self.changes: dict[InputChange, object] = {}
        """The new value of each change, in the order in which to try them."""
        for query in sorted(changed, key=_order):
            if query.kind in _LIST_KINDS:
                self.changes.update(self._item_changes(query))
            else:
                linked = sorted(changed & transactions.get(query, {query}), key=_order)
                self.changes[InputChange(tuple(linked))] = [current[q] for q in linked]

    def _item_changes(self, query: Query) -> Iterator[tuple[InputChange, object]]:
        old, new = (_items(query, r[query]) for r in (self._accepted, self._current))
        for name, item in new.items():
            if name not in old or old[name] != item:
                yield InputChange((query,), name), item
        if old.keys() - new.keys():
            # Whether a removal is acceptable depends on the items that remain.
            yield InputChange((query,)), frozenset(new)

    def without(self, held: Iterable[InputChange]) -> Results:
        """Return the current results, with the ``held`` changes undone."""
        items: dict[Query, set[tuple[str, ...]]] = {}
        for change in held:
            for query in change.queries:
                items.setdefault(query, set()).add(change.item)
        results = self._accepted | self._current
        for query, names in items.items():
            old, is_list = self._accepted[query], query.kind in _LIST_KINDS
            results[query] = self._merged(query, names) if is_list else old
        return results

    def _merged(self, query: Query, held: set[tuple[str, ...]]) -> Any:
        old, new = (_items(query, r[query]) for r in (self._accepted, self._current))
        items = {
            name: old[name] if name in held else item
            for name, item in (old | new if () in held else new).items()
            if name in old or name not in held
        }
        if items == old:
            return self._accepted[query]  # The render caches compare by identity.
        if query.kind is Kind.SERVICES:
            return {name: tags for (name, *_), tags in items.items()}
        return [*items.values()]


def _order(query: Query) -> tuple[bool, bool, str, object]:
    # Keys go first, because a key can select the service that replaces another.
    kind = query.kind
    return kind not in KEY_KINDS, kind is Kind.SERVICE, query.path, query.params


def _items(query: Query, data: Any) -> dict[tuple[str, ...], Any]:
    if not data:
        return {}
    if query.kind is Kind.SERVICES:
        return {(name,): tags for name, tags in data.items()}
    return {(entry.service.id, entry.node.node): entry for entry in data}
