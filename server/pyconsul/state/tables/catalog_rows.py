"""The catalog's in-memory nodes and service instances, with cached query results.

Names and IDs are case-insensitive, and results are sorted without regard to case, as
observed in Consul 1.8. Only version 1 of the rules for applying Raft commands treats
service and check IDs as case-sensitive.

Records are immutable, so an update replaces the whole record. Some query results
(``ServiceInstance`` and ``CheckServiceNode``) combine a node, a service and checks.
Such a result is built on first read and cached until one of its records changes, so its
JSON is encoded only once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from msgspec.structs import replace

from pyconsul.lib.shared_strings import shared
from pyconsul.state.memdb.watch import InstanceKey
from pyconsul.types.catalog_keys import NodeKey, Scope, ServiceKey
from pyconsul.types.messages import Row
from pyconsul.types.records import (
    SESSION_CHECK,
    CheckServiceNode,
    HealthCheck,
    Node,
    NodeService,
    ServiceInstance,
)
from pyconsul_client.override_names import DRAIN_CHECK_PREFIX, NODE_DRAIN_CHECK

TRANSPARENT = "*"
"""The placeholder upstream name under which transparent proxies are grouped."""


class Drain(NamedTuple):
    """The content of the maintenance check that rules add to an instance or node."""

    notes: str
    output: str
    modify_index: int

    def row(self, node: str, service: NodeService | None = None) -> Row:
        """Return the row of the check for a node, or for one of its instances."""
        check = HealthCheck(
            node=node,
            check_id=DRAIN_CHECK_PREFIX + service.id if service else NODE_DRAIN_CHECK,
            name="Service Maintenance Mode" if service else "Node Maintenance Mode",
            status="critical",
            notes=self.notes,
            output=self.output,
            service_id=service.id if service else "",
            service_name=service.service if service else "",
            service_tags=service.tags if service else None,
            type="maintenance",
            create_index=self.modify_index,
            modify_index=self.modify_index,
        )
        return Row(check)


class NodeEntry:
    """A catalog node with its service instances and health checks, keyed by ID.

    The constructor argument ``fold`` is the function that converts an ID to its lookup
    key. It lowercases the ID if IDs are case-insensitive.
    """

    __slots__ = (
        "_checks_of",
        "_drain_row",
        "_own_checks",
        "checks",
        "drain",
        "fold",
        "instances",
        "key",
        "row",
        "session_checks",
    )

    def __init__(self, key: NodeKey, node: Node, fold: Callable[[str], str]) -> None:
        self.fold = fold
        self.key = key
        self.row = Row(node)
        self.instances: dict[str, Instance] = {}
        self.checks: dict[str, Row] = {}
        """The node's checks; modify them only through ``put_check``."""
        self.session_checks: tuple[str, ...] = ()
        """The keys of the node's checks of type ``session``. Few nodes have any."""
        self._checks_of: dict[str, dict[str, Row]] = {}
        self._own_checks: list[HealthCheck] | None = None
        self.drain: Drain | None = None
        """The drain of the whole node, which also gives each instance a drain."""
        self._drain_row: Row | None = None

    @property
    def node(self) -> Node:
        """The node's record."""
        return self.row.record

    def instance(self, service_id: str) -> Instance | None:
        """Return this node's service instance with the given ID, or ``None``."""
        return self.instances.get(self.fold(service_id))

    def check(self, check_id: str) -> HealthCheck | None:
        """Return this node's health check with the given ID, or ``None``."""
        row = self.checks.get(self.fold(check_id))
        return row.record if row is not None else None

    def invalidate_rows(self) -> None:
        """Discard the cached query results of this node's service instances.

        Those results include the node record, so call this after the record has
        changed.
        """
        self._drain_row = None
        for instance in self.instances.values():
            instance.invalidate_rows()

    def put_check(self, check_id: str, row: Row | None) -> None:
        """Add or replace a health check, or remove it if ``row`` is ``None``."""
        self._own_checks = None
        check_id = self.fold(check_id)
        old = self.checks.pop(check_id, None)
        if check_id in self.session_checks:
            self.session_checks = tuple(k for k in self.session_checks if k != check_id)
        if old is not None:
            service_id = self.fold(old.record.service_id)
            group = self._checks_of[service_id]
            del group[check_id]
            if not group:
                del self._checks_of[service_id]
        if row is not None:
            self.checks[check_id] = row
            if row.record.type == SESSION_CHECK:
                self.session_checks += (check_id,)
            service_id = self.fold(row.record.service_id)
            self._checks_of.setdefault(service_id, {})[check_id] = row

    def rekey_checks(self) -> None:
        """Rebuild the check lookup tables after the case sensitivity of IDs changed."""
        rows = [*self.checks.values()]
        self.checks.clear()
        self._checks_of.clear()
        self.session_checks = ()
        for row in rows:
            self.put_check(row.record.check_id, row)
        self.invalidate_rows()

    def checks_of(self, service_id: str) -> list[HealthCheck]:
        """Return the health checks of a service instance, sorted by ID.

        An empty ``service_id`` selects the node-level checks.
        """
        checks = self._checks_of.get(self.fold(service_id))
        if checks is None:
            return []
        if len(checks) == 1:
            return [row.record for row in checks.values()]
        return [checks[check_id].record for check_id in sorted(checks)]

    def checks_with(self, service_id: str) -> list[HealthCheck]:
        """Return all health checks that affect a service instance.

        The node-level checks come before the service's checks. Both groups are sorted
        by ID.
        """
        own = self._own_checks
        if own is None:
            own = self._own_checks = self.checks_of("")
        return own + self.checks_of(service_id)

    def containers(self) -> list[dict[str, Any]]:
        """Return the dicts in which this node holds its service instances and checks.

        After the node is deleted, the caller must clear them to break reference cycles.
        """
        return [self.instances, self.checks, self._checks_of]

    def sorted_checks(self) -> list[Row]:
        """Return the rows of all checks on this node, sorted by ID."""
        return [self.checks[check_id] for check_id in sorted(self.checks)]

    def has_critical(self, check_id: str, service_id: str) -> bool:
        """Return whether a stored check of an instance, or of the node, is critical."""
        check = self.check(check_id)
        return (
            check is not None
            and check.status == "critical"
            and self.fold(check.service_id) == self.fold(service_id)
        )

    def drain_row(self) -> Row | None:
        """Return the row of the node check that overrides add, even if it is hidden."""
        if self.drain and self._drain_row is None:
            self._drain_row = self.drain.row(self.node.node)
        return self._drain_row

    def shown_drain(self) -> Row | None:
        """Return ``drain_row``, unless the agent's own maintenance check hides it."""
        if self.drain is None or self.has_critical(NODE_DRAIN_CHECK, ""):
            return None
        return self.drain_row()

    def drains(self) -> list[Row]:
        """Return the shown checks that overrides add to this node and its instances."""
        owners = self, *self.instances.values()
        return [row for one in owners if one.drain and (row := one.shown_drain())]

    def all_drains(self) -> list[Row]:
        """Return the rows of ``drains``, and also the hidden ones."""
        owners = self, *self.sorted_instances()
        return [row for one in owners if (row := one.drain_row())]

    def shown_check(self, row: Row) -> Row:
        """Return the row of a stored check as readers see it."""
        instance = self.instance(row.record.service_id)
        if instance is None or not instance.is_retagged:
            return row
        return instance.retagged_checks()[self.fold(row.record.check_id)]

    def shown_checks(self) -> list[Row]:
        """Return the rows of all checks as readers see them, sorted by ID."""
        retagged: dict[str, Row] = {}
        for instance in self.instances.values():
            if instance.is_retagged:
                retagged |= instance.retagged_checks()
        checks = self.checks | retagged if retagged else self.checks
        rows = [checks[check_id] for check_id in sorted(checks)]
        if drains := self.drains():
            rows += drains
            rows.sort(key=lambda row: self.fold(row.record.check_id))
        return rows

    def sorted_instances(self) -> list[Instance]:
        """Return all service instances on this node, sorted by ID."""
        return [self.instances[service_id] for service_id in sorted(self.instances)]


class Instance:
    """A service instance in the catalog, with its node and its cached query results."""

    __slots__ = (
        "_drain_row",
        "_passing",
        "_retagged",
        "catalog_row",
        "drain",
        "health_row",
        "key",
        "node_entry",
        "registered",
        "svc",
    )

    def __init__(self, home: NodeEntry, service: NodeService) -> None:
        self.node_entry = home
        self.registered = service
        """The stored record, which writes, snapshots and anti-entropy use."""
        self.svc = service
        """The record that readers see, with the tags and weights of overrides."""
        self.drain: Drain | None = None
        self._drain_row: Row | None = None
        self._retagged: dict[str, Row] | None = None
        self.key = (home.key, home.fold(service.id))
        """The instance's unique key, which is also its sort key in results."""
        self.catalog_row: Row | None = None
        self.health_row: Row | None = None
        self._passing: bool | None = None

    def invalidate_rows(self) -> None:
        """Discard the cached query results."""
        self.catalog_row = self.health_row = self._drain_row = self._retagged = None

    def invalidate_checks(self) -> None:
        """Discard the cached results that include the instance's own checks."""
        self.health_row = self._retagged = None

    def show(self, service: NodeService, drain: Drain | None) -> None:
        """Replace what the rules derive, and discard the cached query results."""
        self.svc, self.drain = service, drain
        self.invalidate_rows()

    @property
    def is_retagged(self) -> bool:
        """Whether rules change the tags; otherwise, both records share one list."""
        return self.svc.tags is not self.registered.tags

    def retagged_checks(self) -> dict[str, Row]:
        """Return the instance's stored checks with its shown tags, sorted by key."""
        if self._retagged is None:
            home, tags = self.node_entry, self.svc.tags
            self._retagged = {
                home.fold(check.check_id): Row(replace(check, service_tags=tags))
                for check in home.checks_of(self.svc.id)
            }
        return self._retagged

    def drain_row(self) -> Row | None:
        """Return the row of the check that overrides add, even if it is hidden.

        It is not among the node's checks, where a write could replace it.
        """
        if self.drain and self._drain_row is None:
            self._drain_row = self.drain.row(self.node_entry.node.node, self.svc)
        return self._drain_row

    def shown_drain(self) -> Row | None:
        """Return ``drain_row``, unless the agent's own maintenance check hides it.

        That check has the same ID and effect.
        """
        service_id = self.svc.id
        if self.drain is None or self.node_entry.has_critical(
            DRAIN_CHECK_PREFIX + service_id, service_id
        ):
            return None
        return self.drain_row()

    def service_row(self) -> Row:
        """Return the ``ServiceInstance`` row, building and caching it if needed."""
        row = self.catalog_row
        if row is None:
            record = ServiceInstance(node=self.node_entry.node, service=self.svc)
            row = self.catalog_row = Row(record)
        return row

    def check_row(self) -> Row:
        """Return the ``CheckServiceNode`` row, building and caching it if needed."""
        row = self.health_row
        if row is None:
            home, service = self.node_entry, self.svc
            checks = home.checks_with(service.id)
            if self.drain or service is not self.registered:
                self._override_checks(checks)
            record = CheckServiceNode(
                node=home.row.record, service=service, checks=checks
            )
            row = self.health_row = Row(record)
            self._passing = None
        return row

    def _override_checks(self, checks: list[HealthCheck]) -> None:
        """Apply the rules to the result of ``NodeEntry.checks_with``."""
        if self.is_retagged and (own := self.retagged_checks()):
            checks[-len(own) :] = [row.record for row in own.values()]
        if drain := self.node_entry.shown_drain():
            checks.insert(0, drain.record)
        if drain := self.shown_drain():
            checks.append(drain.record)

    def is_passing(self) -> bool:
        """Return whether all node and service checks of this instance are passing."""
        if self.drain:
            return False
        row = self.health_row or self.check_row()
        if self._passing is None:
            checks: list[HealthCheck] = row.record.checks
            self._passing = all(check.status == "passing" for check in checks)
        return self._passing


class InstanceGroup:
    """A group of service instances, such as all instances of one service.

    The group caches the sorted order of its instances.
    """

    __slots__ = ("_first", "_ordered", "_tags", "members")

    def __init__(self) -> None:
        self.members: dict[InstanceKey, Instance] = {}
        self._first: Instance | None = None
        self._ordered: list[Instance] | None = None
        self._tags: dict[str, list[str]] | None = None

    @property
    def first(self) -> NodeService:
        """The service of the first instance in sorted order."""
        if self._first is None:
            self._first = self.members[min(self.members)]
        return self._first.svc

    @property
    def name(self) -> str:
        """The service's name, in a spelling that does not depend on earlier writes."""
        return self.first.service

    def add(self, instance: Instance) -> None:
        """Add an instance, replacing any instance with the same key."""
        self.members[instance.key] = instance
        if self._first is not None and instance.key <= self._first.key:
            self._first = instance
        self._ordered = self._tags = None

    def remove(self, instance: Instance) -> None:
        """Remove an instance from the group."""
        if self.members.pop(instance.key, None) is self._first:
            self._first = None
        self._ordered = self._tags = None

    def invalidate_tags(self) -> None:
        """Discard the cached tags, after an override has changed an instance's tags."""
        self._tags = None

    def ordered(self) -> list[Instance]:
        """Return the instances, sorted by node name and service ID."""
        ordered = self._ordered
        if ordered is None:
            ordered = [self.members[key] for key in sorted(self.members)]
            self._ordered = ordered
        return ordered

    def tags(self) -> dict[str, list[str]]:
        """Return the distinct tags of the group's instances, keyed by service name.

        Names that differ only by case, such as ``web`` and ``Web``, are separate keys.
        """
        if self._tags is None:
            self._tags = distinct_tags(self.ordered())
        return self._tags


def distinct_tags(instances: Iterable[Instance]) -> dict[str, list[str]]:
    """Return the instances' distinct tags, keyed by case-sensitive service name."""
    by_name: dict[str, dict[str, None]] = {}
    for instance in instances:
        tags = by_name.setdefault(instance.svc.service, {})
        tags.update(dict.fromkeys(instance.svc.tags or ()))
    # A service list encodes every tag, and scattered copies cause CPU cache misses.
    return {name: list(map(shared, tags)) for name, tags in by_name.items()}


def destination_keys(service: NodeService, scope: Scope) -> list[ServiceKey]:
    """Return the keys of the services for which an instance accepts mesh traffic.

    A proxy accepts traffic for its destination service. A Connect-native service
    accepts traffic for itself.
    """
    keys: list[ServiceKey] = []
    if service.kind == "connect-proxy" and service.proxy_destination:
        keys.append(scope.service_key(service.proxy_destination))
    if service.connect and service.connect.get("Native"):
        keys.append(scope.service_key(service.service))
    return keys


def upstream_keys(service: NodeService, scope: Scope) -> set[ServiceKey]:
    """Return the keys of a proxy's registered upstream services.

    A transparent proxy can reach services that it does not list. For such a proxy, the
    result also includes the key of the placeholder ``TRANSPARENT``.
    """
    if service.kind != "connect-proxy" or not service.proxy:
        return set()
    proxy = service.proxy_config
    names = [to.destination_name for to in proxy.upstreams or () if to.is_service]
    if proxy.is_transparent:
        names.append(TRANSPARENT)
    return set(map(scope.service_key, names))
