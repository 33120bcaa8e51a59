"""The memory that the imported services of one peer can use."""

from __future__ import annotations

from pyconsul.lib.timeslice import SlicedWork
from pyconsul.peering import sizes
from pyconsul.state.tables.catalog import Catalog
from pyconsul.types.catalog_keys import NodeKey, Scope, ServiceKey
from pyconsul.types.records import CheckServiceNode


class ImportBudget:
    """Counts each service and each node, because a node can outlive a service."""

    def __init__(self, scope: Scope, limit: int) -> None:
        self._limit = limit
        self.size = 0
        self._scope = scope
        self._services: dict[ServiceKey, int] = {}
        self._nodes: dict[NodeKey, int] = {}

    def load(self, catalog: Catalog) -> SlicedWork[None]:
        """Count the stored records, which an earlier leader might have imported."""
        for key, entry in [*catalog.nodes.items()]:
            self._nodes[key] = sizes.node_bytes(entry.node)
            yield
        for key, group in [*catalog.groups.items()]:
            self._services[key] = sizes.SERVICE_BYTES
            for stored in [*group.members.values()]:
                self._services[key] += sizes.instance_bytes(stored.svc)
                yield
        self.size = sum(self._nodes.values()) + sum(self._services.values())

    def reserve(self, name: str, instances: list[CheckServiceNode]) -> SlicedWork[None]:
        """Count the new instances of a service, or raise ``ValueError``."""
        key = self._scope.service_key(name)
        size = sizes.SERVICE_BYTES if instances else 0
        nodes: dict[NodeKey, int] = {}
        for instance in instances:
            size += sizes.instance_bytes(instance.service)
            node_key = self._scope.node_key(instance.node.node)
            nodes[node_key] = sizes.node_bytes(instance.node)
            yield
        growth = size - self._services.get(key, 0)
        growth += sum(new - self._nodes.get(node, 0) for node, new in nodes.items())
        if growth > 0:
            sizes.check_total(self.size + growth, self._limit)
        self.size += growth
        self._nodes |= nodes
        self._services[key] = size
        if not size:
            del self._services[key]

    def release_service(self, key: ServiceKey) -> None:
        """Stop counting a service that is being removed."""
        self.size -= self._services.pop(key, 0)

    def release_node(self, key: NodeKey) -> None:
        """Stop counting a node that is being removed."""
        self.size -= self._nodes.pop(key, 0)
