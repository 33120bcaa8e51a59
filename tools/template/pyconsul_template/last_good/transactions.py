"""Recognize the keys that one transaction has written. This module does no I/O.

All writes of a transaction have the same Raft index. Its keys stay linked until they
are applied, so that a second bad value for one of them does not release the others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from pyconsul_client.queries import Query
from pyconsul_client.records import KVPair

Writes = dict[Query, set[int]]
"""The Raft indexes of the writes to each KV query that have not been applied."""


def datacenter_of(query: Query) -> str:
    """Return the datacenter that a query names, or ``""``."""
    return dict(query.params).get("dc", "")


def compare(old: Any, new: Any) -> tuple[set[int], list[str]]:
    """Return the indexes of the writes between two KV results, and the deleted keys."""
    before = {pair.key: pair.modify_index for pair in _pairs(old)}
    written = {
        pair.modify_index
        for pair in _pairs(new)
        if before.pop(pair.key, None) != pair.modify_index
    }
    return written, [*before]


def with_writes(known: Writes, new: Writes) -> Writes:
    """Add newer writes, and drop the overwritten ones that link no queries."""
    merged = known | {q: indexes | known.get(q, set()) for q, indexes in new.items()}
    counts = Counter(index for indexes in merged.values() for index in indexes)
    for query, indexes in new.items():
        merged[query] = indexes | {i for i in merged[query] if counts[i] > 1}
    return merged


def linked(writes: Writes) -> Mapping[Query, frozenset[Query]]:
    """Return, for each query, all queries with which transactions connect it."""
    # The index alone decides, because a query can name the local datacenter or not.
    by_index: dict[int, list[Query]] = {}
    for query, indexes in writes.items():
        for index in indexes:
            by_index.setdefault(index, []).append(query)
    groups = {query: frozenset([query]) for query in writes}
    for queries in by_index.values():
        if len(parts := {groups[query] for query in queries}) > 1:
            group = frozenset[Query]().union(*parts)
            groups.update(dict.fromkeys(group, group))
    return groups


def _pairs(data: Any) -> list[KVPair]:
    return [data] if isinstance(data, KVPair) else data or []
