"""Aggregated health states of service instances and services."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum

from pyconsul.types.messages import Row
from pyconsul.types.records import CheckServiceNode, HealthCheck, NodeService
from pyconsul.ui.filters import check_state, host_port, rank

PROXY = "connect-proxy"
SERF = "serfHealth"


class Impact(IntEnum):
    """How badly a service is affected, worst first."""

    DOWN = 0
    """Every instance is critical or in maintenance, and at least one is critical."""
    DEGRADED = 1
    """Some instances are critical."""
    WARNING = 2
    MAINTENANCE = 3
    """Some or all instances are in maintenance mode, and the others pass."""
    NONE = 4


def state_of(checks: Iterable[HealthCheck]) -> str:
    """Return the worst status among the checks, or ``unknown`` if there are none.

    Maintenance mode overrides failures, because it is the time to stop a service.
    """
    worst = "unknown"
    for check in checks:
        if check.status == "passing":
            if worst == "unknown":
                worst = "passing"
        elif (state := check_state(check)) == "maintenance":
            return state
        elif worst != "critical":
            worst = "warning" if state == "warning" else "critical"
    return worst


def failing_checks(checks: Iterable[HealthCheck]) -> list[HealthCheck]:
    """Return the checks that do not pass: maintenance mode, and then the worst."""
    failing = [check for check in checks if check.status != "passing"]
    return sorted(
        failing, key=lambda c: (check_state(c) != "maintenance", rank(c.status))
    )


def outside_maintenance(checks: Iterable[HealthCheck]) -> list[HealthCheck]:
    """Return the checks whose node and instance are not in maintenance mode."""
    every = list(checks)
    places = {(c.node, c.service_id) for c in every if check_state(c) == "maintenance"}
    # A sidecar's alias check fails together with its instance.
    places |= {(node, f"{service}-sidecar-proxy") for node, service in places}
    return [
        c for c in every if places.isdisjoint(((c.node, ""), (c.node, c.service_id)))
    ]


def proxied_id(service: NodeService) -> str:
    """Return the ID of the service instance that the sidecar proxy ``service`` serves.

    Return ``""`` if ``service`` is not a sidecar proxy.
    """
    if service.kind != PROXY:
        return ""
    return service.proxy_config.destination_service_id


class Instance:
    """A service instance with its sidecar and all checks that affect it.

    Its state is the worst of its own checks, its node's checks and its sidecar's
    checks.
    """

    __slots__ = ("checks", "row", "sidecar", "state")

    def __init__(
        self, row: CheckServiceNode, sidecar: CheckServiceNode | None = None
    ) -> None:
        self.row = row
        self.sidecar = sidecar
        self.checks: Sequence[HealthCheck] = row.checks
        if sidecar is not None:
            own = [check for check in sidecar.checks if check.service_id]
            self.checks = [*row.checks, *own]
        self.state = state_of(self.checks)

    @property
    def address(self) -> str:
        """The address at which clients reach the instance."""
        service = self.row.service
        host = service.address or self.row.node.address
        return service.socket_path or host_port(host, service.default_port)


class Service:
    """A service and its instances, as the UI displays them."""

    __slots__ = ("instances", "kind", "name", "state", "states")

    def __init__(self, name: str, instances: Sequence[Instance]) -> None:
        self.name = name
        self.instances = instances
        self.kind = instances[0].row.service.kind
        self.states = [instance.state for instance in instances]
        """The state of each instance, worst first."""
        if len(self.states) > 1:
            self.states.sort(key=rank)
        self.state = self.states[0]

    @property
    def impact(self) -> Impact:
        """How the states of the instances affect the service."""
        if self.state == "critical":
            is_down = {*self.states} <= {"critical", "maintenance"}
            return Impact.DOWN if is_down else Impact.DEGRADED
        if self.state == "maintenance":
            return Impact.MAINTENANCE
        return Impact.WARNING if self.state == "warning" else Impact.NONE

    @property
    def worst_checks(self) -> list[HealthCheck]:
        """The checks of the instances that have the service's state."""
        worst = (each for each in self.instances if each.state == self.state)
        return [check for instance in worst for check in instance.checks]

    @property
    def tags(self) -> list[str]:
        """The sorted union of all instances' tags."""
        tags = [instance.row.service.tags for instance in self.instances]
        return sorted({tag for some in tags if some for tag in some})

    @property
    def nodes(self) -> list[str]:
        """The names of the nodes that run an instance of the service."""
        return sorted({instance.row.node.node for instance in self.instances})

    @property
    def checks(self) -> Iterable[HealthCheck]:
        """The checks of all instances."""
        return (check for instance in self.instances for check in instance.checks)


def services(rows: Sequence[Row]) -> dict[str, Service]:
    """Group ``Internal.ServiceDump`` rows by service, attaching sidecars to instances.

    A sidecar is listed as an ordinary service if its instance is missing, or belongs
    to a service other than its destination.
    """
    records: list[CheckServiceNode] = [row.record for row in rows]
    sidecars: dict[tuple[str, str], list[CheckServiceNode]] = {}
    for record in reversed(records):
        if record.service.kind == PROXY:
            place = record.node.node, proxied_id(record.service)
            sidecars.setdefault(place, []).append(record)
    by_name: dict[str, list[Instance]] = {}
    placed: set[int] = set()
    for record in records:
        service = record.service
        if service.kind == PROXY:
            continue
        sidecar = None
        if sidecars:
            named = sidecars.get((record.node.node, service.id), ())
            own = (one for one in named if one.service.is_proxy_for(service.service))
            sidecar = next(own, None)
            placed.add(id(sidecar))
        by_name.setdefault(service.service, []).append(Instance(record, sidecar))
    for record in records:
        if record.service.kind == PROXY and id(record) not in placed:
            by_name.setdefault(record.service.service, []).append(Instance(record))
    return {name: Service(name, by_name[name]) for name in sorted(by_name)}


def upstreams_by_service(all_services: Mapping[str, Service]) -> dict[str, list[str]]:
    """Return each service's upstream services, as declared by its sidecars."""
    by_name: dict[str, list[str]] = {}
    for name, service in all_services.items():
        called: set[str] = set()
        for instance in service.instances:
            if instance.sidecar:
                upstreams = instance.sidecar.service.proxy_config.upstreams or ()
                called.update(to.destination_name for to in upstreams if to.is_service)
        if called:
            by_name[name] = sorted(called)
    return by_name
