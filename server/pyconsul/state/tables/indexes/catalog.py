"""The indexes and counts that spare the catalog's reads a scan.

They are derived from the rows, so snapshots do not contain them, and no Raft command
reads them.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping
from typing import cast

from pyconsul.lib.ip_addresses import canonical_address
from pyconsul.state.tables.catalog_rows import Instance, NodeEntry
from pyconsul.types.catalog_keys import ServiceKey
from pyconsul.types.records import NodeService


class _MultiMap[K: Hashable, V: (NodeEntry, Instance)]:
    """Maps a key to a set of rows. Most keys have one row, which needs no container."""

    __slots__ = ("rows",)

    def __init__(self) -> None:
        self.rows: dict[K, V | dict[V, None]] = {}

    def get(self, key: K) -> Collection[V]:
        found = self.rows.get(key)
        if isinstance(found, dict):
            return found
        return () if found is None else (found,)

    def add(self, key: K, row: V) -> None:
        found = self.rows.setdefault(key, row)
        if isinstance(found, dict):
            found[row] = None
        elif found is not row:
            self.rows[key] = {found: None, row: None}

    def discard(self, key: K, row: V) -> None:
        found = self.rows.get(key)
        if isinstance(found, dict):
            found.pop(row, None)
            if not found:
                del self.rows[key]
        elif found is row:
            del self.rows[key]


class CatalogIndex:
    """Finds nodes by address or metadata, and instances by address or kind."""

    __slots__ = (
        "_instances_at",
        "_nodes_at",
        "_nodes_with",
        "kind_counts",
        "name_counts",
        "native_count",
        "services_of_kind",
    )

    def __init__(self) -> None:
        self._nodes_at = _MultiMap[str, NodeEntry]()
        self._nodes_with = _MultiMap[tuple[str, str], NodeEntry]()
        self._instances_at = _MultiMap[str, Instance]()
        self.services_of_kind: dict[str, dict[ServiceKey, int]] = {}
        """The services that have instances of a kind, with the number of those."""
        self.kind_counts: dict[str, int] = {}
        self.name_counts: dict[str, int] = {}
        """The number of instances for each spelling of a service's name."""
        self.native_count = 0

    def nodes_at(self, address: str) -> Collection[NodeEntry]:
        """Return the nodes with an address, in any order."""
        return self._nodes_at.get(canonical_address(address))

    def instances_at(self, address: str) -> Collection[Instance]:
        """Return the instances with a service or tagged address, in any order."""
        return self._instances_at.get(canonical_address(address))

    def candidates(self, meta: Mapping[str, str]) -> Collection[NodeEntry]:
        """Return the nodes with the rarest pair of ``meta``, in any order."""
        return min(map(self._nodes_with.get, meta.items()), key=len)

    def add_node(self, entry: NodeEntry) -> None:
        """Add a node under its current record."""
        node = entry.node
        self._nodes_at.add(canonical_address(node.address), entry)
        for pair in (node.meta or {}).items():
            self._nodes_with.add(pair, entry)

    def remove_node(self, entry: NodeEntry) -> None:
        """Remove a node, before its record is replaced."""
        node = entry.node
        self._nodes_at.discard(canonical_address(node.address), entry)
        for pair in (node.meta or {}).items():
            self._nodes_with.discard(pair, entry)

    def add_instance(self, key: ServiceKey, instance: Instance) -> None:
        """Add an instance of the service ``key``."""
        for address in _addresses(instance.registered):
            self._instances_at.add(canonical_address(address), instance)
        self._count(key, instance.registered, 1)

    def remove_instance(self, key: ServiceKey, instance: Instance) -> None:
        """Remove an instance of the service ``key``."""
        for address in _addresses(instance.registered):
            self._instances_at.discard(canonical_address(address), instance)
        self._count(key, instance.registered, -1)

    def _count(self, key: ServiceKey, service: NodeService, change: int) -> None:
        kind = service.kind
        _add(self.name_counts, service.service, change)
        _add(self.services_of_kind.setdefault(kind, {}), key, change)
        if not _add(self.kind_counts, kind, change):
            del self.services_of_kind[kind]
        if service.connect and service.connect.get("Native"):
            self.native_count += change

    def containers(self) -> list[dict[object, object]]:
        """Return the dicts that refer to rows, so that the catalog can free them."""
        maps = self._nodes_at, self._nodes_with, self._instances_at
        return [cast("dict[object, object]", one.rows) for one in maps]


def _add[K: Hashable](counts: dict[K, int], key: K, change: int) -> int:
    if count := counts.get(key, 0) + change:
        counts[key] = count
    else:
        del counts[key]
    return count


def _addresses(service: NodeService) -> Collection[str]:
    if not service.tagged_addresses:
        return (service.address,) if service.address else ()
    tagged = (one.address for one in service.tagged_addresses.values())
    return {service.address, *tagged} - {""}
