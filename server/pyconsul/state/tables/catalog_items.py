"""The items of the catalog, which are the parts that blocking queries watch.

A read passes the items that it used to ``Journal.narrow``. A write reports each record
that it changes to ``CatalogItems``, in both its old and its new version.
"""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul.state.memdb.journal import Journal
from pyconsul.state.tables.catalog_rows import Instance, NodeEntry, destination_keys
from pyconsul.types.catalog_keys import Scope
from pyconsul.types.records import HealthCheck, Node

# A node's key follows these prefixes.
NODE = "node "
SERVICES_ON = "services on "
CHECKS_ON = "checks on "
DRAINS_ON = "drains on "

# A service's key follows these prefixes. An instance includes its node, but no checks.
INSTANCES_OF = "instances of "
PROXIES_OF = "proxies of "
CHECKS_OF = "checks of "

# The lowercase name of an override follows this prefix.
RULE = "rule "


class CatalogItems:
    """Names the watched items of one scope, and marks those that a write changes."""

    __slots__ = ("_mark", "_scope", "node_meta", "not_passing", "proxies")

    def __init__(self, journal: Journal, scope: Scope) -> None:
        self._mark = journal.mark
        self._scope = scope
        self.node_meta = scope.prefix + "metadata of nodes"
        """The metadata of all nodes, other than that of a new or deleted node."""
        self.not_passing = scope.prefix + "not passing"
        """The checks with any other status than ``passing``."""
        self.proxies = scope.prefix + "all proxies"
        """The proxies and Connect-native instances of all services."""

    def status(self, status: str) -> str:
        """Return the item of the checks with a status."""
        return f"{self._scope.prefix}status {status}"

    def node_ids(self, start: str) -> str:
        """Return the item of the node IDs that share two digits with ``start``.

        A request can name a node by any prefix of its ID that has two digits or more.
        """
        return f"{self._scope.prefix}ID {start.replace('-', '')[:2].lower()}"

    def node_changed(
        self, index: int, entry: NodeEntry, old: Node | None, new: Node | None
    ) -> None:
        """Mark a node that was created, changed or deleted, and its instances."""
        self._mark(NODE + entry.key, index)
        for node_id in {old and old.id} ^ {new and new.id}:
            if node_id:
                self._mark(self.node_ids(node_id), index)
        if old and new and old.meta != new.meta:
            self._mark(self.node_meta, index)
        self.instances_changed(index, entry.instances.values())

    def instances_changed(self, index: int, instances: Iterable[Instance]) -> None:
        """Mark instances that were added, replaced or removed."""
        scope = self._scope
        items: dict[str, None] = {}
        for instance in instances:
            items[SERVICES_ON + instance.key[0]] = None
            items[INSTANCES_OF + scope.service_key(instance.svc.service)] = None
            for destination in destination_keys(instance.svc, scope):
                items[PROXIES_OF + destination] = items[self.proxies] = None
        for item in items:
            self._mark(item, index)

    def checks_changed(
        self, index: int, entry: NodeEntry, checks: Iterable[HealthCheck]
    ) -> None:
        """Mark checks of a node that were added, replaced or removed."""
        service_key = self._scope.service_key
        items: dict[str, None] = {}
        for check in checks:
            items[CHECKS_ON + entry.key] = items[self.status(check.status)] = None
            if check.status != "passing":
                items[self.not_passing] = None
            if check.service_name:
                items[CHECKS_OF + service_key(check.service_name)] = None
            # A check can hide the drain of an instance that now has another name.
            if (instance := entry.instance(check.service_id)) and instance.drain:
                items[CHECKS_OF + service_key(instance.svc.service)] = None
        for item in items:
            self._mark(item, index)

    def drain_changed(self, index: int, entry: NodeEntry, service: str = "") -> None:
        """Mark a drain of a node, or of its instance of ``service``."""
        critical = self.status("critical"), self.not_passing
        for item in (DRAINS_ON + entry.key, CHECKS_ON + entry.key, *critical):
            self._mark(item, index)
        if service:
            self._mark(CHECKS_OF + self._scope.service_key(service), index)

    def derived_changed(self, index: int, instance: Instance) -> None:
        """Mark the checks that rules add to an instance, or whose tags they change."""
        entry = instance.node_entry
        if instance.drain:
            self.drain_changed(index, entry, instance.svc.service)
        if instance.is_retagged:
            self.checks_changed(index, entry, entry.checks_of(instance.svc.id))
