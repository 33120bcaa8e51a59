"""Nodes and service instances as the catalog holds them, with kept rows.

Names and ids that differ by case only are one, and case does not count in the
order of answers (observed: Consul 1.8).

The records inside are immutable and replaced as a whole; the composite rows
(``ServiceInstance``, ``CheckServiceNode``) are made at their first read and
dropped when a part changes, so that their JSON is encoded once.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from pyconsul.types.messages import Row
from pyconsul.types.records import (
    CheckServiceNode,
    HealthCheck,
    Node,
    NodeService,
    ServiceInstance,
)

TRANSPARENT = "*"
"""Whom transparent proxies reach, among the names of upstreams."""


class NodeEntry:
    """A node with its instances and checks, each by its id in lower case."""

    __slots__ = ("_checks_of", "_own_checks", "checks", "instances", "key", "row")

    def __init__(self, node: Node) -> None:
        self.key = node.node.lower()
        self.row = Row(node)
        self.instances: dict[str, Instance] = {}
        self.checks: dict[str, Row] = {}
        """Written by ``put_check`` alone."""
        self._checks_of: dict[str, dict[str, Row]] = {}
        self._own_checks: list[HealthCheck] | None = None

    @property
    def node(self) -> Node:
        """The node's record."""
        return self.row.record

    def instance(self, service_id: str) -> Instance | None:
        """Return an instance by its id."""
        return self.instances.get(service_id.lower())

    def check(self, check_id: str) -> HealthCheck | None:
        """Return a check by its id."""
        row = self.checks.get(check_id.lower())
        return row.record if row is not None else None

    def stale(self) -> None:
        """The node changed, and so the rows of its instances."""
        for instance in self.instances.values():
            instance.catalog_row = instance.health_row = None

    def put_check(self, check_id: str, row: Row | None) -> None:
        """Replace a check, or remove it (``None``)."""
        self._own_checks = None
        check_id = check_id.lower()
        old = self.checks.pop(check_id, None)
        if old is not None:
            service_id = old.record.service_id.lower()
            group = self._checks_of[service_id]
            del group[check_id]
            if not group:
                del self._checks_of[service_id]
        if row is not None:
            self.checks[check_id] = row
            service_id = row.record.service_id.lower()
            self._checks_of.setdefault(service_id, {})[check_id] = row

    def checks_of(self, service_id: str) -> list[HealthCheck]:
        """Return the checks of a service, or the node's own (""), by id."""
        checks = self._checks_of.get(service_id.lower())
        if checks is None:
            return []
        if len(checks) == 1:
            return [row.record for row in checks.values()]
        return [checks[check_id].record for check_id in sorted(checks)]

    def checks_with(self, service_id: str) -> list[HealthCheck]:
        """Return the node's own checks, then those of a service, each by id."""
        own = self._own_checks
        if own is None:
            own = self._own_checks = self.checks_of("")
        return own + self.checks_of(service_id)

    def parts(self) -> list[dict[str, Any]]:
        """Return what to empty once the node is gone: its instances know it."""
        return [self.instances, self.checks, self._checks_of]

    def sorted_checks(self) -> list[Row]:
        """Return all checks by id."""
        return [self.checks[check_id] for check_id in sorted(self.checks)]

    def sorted_instances(self) -> list[Instance]:
        """Return all instances by id."""
        return [self.instances[service_id] for service_id in sorted(self.instances)]


class Instance:
    """A service instance on its node."""

    __slots__ = ("_passing", "catalog_row", "health_row", "home", "key", "svc")

    def __init__(self, home: NodeEntry, service: NodeService) -> None:
        self.home = home
        self.svc = service
        self.key = (home.key, service.id.lower())
        """Where the instance is, and its place in answers."""
        self.catalog_row: Row | None = None
        self.health_row: Row | None = None
        self._passing: bool | None = None

    def service_row(self) -> Row:
        """Return the kept ``ServiceInstance`` row."""
        row = self.catalog_row
        if row is None:
            record = ServiceInstance(node=self.home.node, service=self.svc)
            row = self.catalog_row = Row(record)
        return row

    def check_row(self) -> Row:
        """Return the kept ``CheckServiceNode`` row."""
        row = self.health_row
        if row is None:
            home, service = self.home, self.svc
            checks = home.checks_with(service.id)
            record = CheckServiceNode(
                node=home.row.record, service=service, checks=checks
            )
            row = self.health_row = Row(record)
            self._passing = None
        return row

    def is_passing(self) -> bool:
        """Tell whether all checks pass."""
        row = self.check_row()
        if self._passing is None:
            checks: list[HealthCheck] = row.record.checks
            self._passing = all(check.status == "passing" for check in checks)
        return self._passing


class Group:
    """The instances under one name, in the order of answers."""

    __slots__ = ("_ordered", "_tags", "members", "name")

    def __init__(self, name: str) -> None:
        self.name = name
        self.members: dict[tuple[str, str], Instance] = {}
        self._ordered: list[Instance] | None = None
        self._tags: dict[str, list[str]] | None = None

    def add(self, instance: Instance) -> None:
        """Put an instance, replacing the one at the same place."""
        self.members[instance.key] = instance
        self._ordered = self._tags = None

    def remove(self, instance: Instance) -> None:
        """Take an instance out."""
        self.members.pop(instance.key, None)
        self._ordered = self._tags = None

    def ordered(self) -> list[Instance]:
        """Return the instances by node name and service id."""
        ordered = self._ordered
        if ordered is None:
            ordered = [self.members[key] for key in sorted(self.members)]
            self._ordered = ordered
        return ordered

    def tags(self) -> dict[str, list[str]]:
        """Return the distinct tags under each spelling of the name."""
        if self._tags is None:
            self._tags = distinct_tags(self.ordered())
        return self._tags


def distinct_tags(instances: Iterable[Instance]) -> dict[str, list[str]]:
    """Return the names of instances as they spell them, with their tags."""
    found: dict[str, dict[str, None]] = {}
    for instance in instances:
        tags = found.setdefault(instance.svc.service, {})
        tags.update(dict.fromkeys(instance.svc.tags or ()))
    return {name: list(tags) for name, tags in found.items()}


def connect_names(service: NodeService) -> list[str]:
    """Return the lower-case names an instance answers for on Connect."""
    names: list[str] = []
    if service.kind == "connect-proxy" and service.proxy:
        destination = service.proxy.get("DestinationServiceName")
        if isinstance(destination, str) and destination:
            names.append(destination.lower())
    if service.connect and service.connect.get("Native"):
        names.append(service.service.lower())
    return names


def upstream_names(service: NodeService) -> set[str]:
    """Return the lower-case names of services that a proxy is registered to reach.

    A transparent proxy reaches whom it may: ``TRANSPARENT`` stands for them.
    """
    if service.kind != "connect-proxy" or not service.proxy:
        return set()
    names = {TRANSPARENT} if service.proxy.get("Mode") == "transparent" else set[str]()
    for upstream in service.proxy.get("Upstreams") or ():
        if (upstream.get("DestinationType") or "service") == "service":
            names.add(str(upstream.get("DestinationName") or "").lower())
    return names
