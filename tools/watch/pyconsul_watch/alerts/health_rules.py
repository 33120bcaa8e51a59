"""Judge a service or a node by its checks, without I/O."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from pyconsul_client.records import HealthCheck, ServiceEntry
from pyconsul_support.formats.leases import KEPT_OUTPUT

from .core import CRITICAL, Condition, Failure

OUTPUT_CHARS = 500
NO_INSTANCES = Condition(problem="no instances")
_IN_MAINTENANCE = Condition(problem="all instances are in maintenance mode")
_MAINTENANCE = ("_node_maintenance", "_service_maintenance:")


class Minimum(NamedTuple):
    """The number or percentage of healthy instances that a service needs."""

    value: int
    is_percentage: bool = False

    def __str__(self) -> str:
        return f"{self.value}{'%' if self.is_percentage else ''}"

    def is_met(self, healthy: int, total: int) -> bool:
        """Return whether ``healthy`` of ``total`` instances are enough."""
        if self.is_percentage:
            return healthy * 100 >= self.value * total
        return healthy >= self.value


def parse_minimums(words: Iterable[str]) -> dict[str, Minimum]:
    """Parse ``[SERVICE=]N[%]`` words; the name ``""`` stands for all other services."""
    minimums: dict[str, Minimum] = {}
    for word in words:
        match = re.fullmatch(r"(?:(.+)=)?([0-9]{1,9})(%?)", word)
        if not match or int(match[2]) < 1 or (match[3] and int(match[2]) > 100):
            raise ValueError(
                f'"{word}" must be a number from 1 or a percentage from 1% to 100%, '
                "such as 2, 50% or web=3"
            )
        name = match[1] or ""
        if name in minimums:
            raise ValueError(f"there are two values for {name or 'all services'}")
        minimums[name] = Minimum(int(match[2]), bool(match[3]))
    return minimums


class HealthRules(msgspec.Struct, frozen=True, kw_only=True):
    """Which services and nodes are reported. Times are in seconds."""

    services: frozenset[str] = frozenset()
    """If not empty, only these services and those in ``minimums`` are reported."""
    statuses: tuple[str, ...] = (CRITICAL, "warning")
    minimums: Mapping[str, Minimum] = {}
    forget_after: float = 0.0

    @property
    def named(self) -> frozenset[str]:
        """The services that must always exist."""
        return self.services | (self.minimums.keys() - {""})

    def selects(self, name: str) -> bool:
        """Return whether a service is reported."""
        return not self.services or name in self.services or name in self.minimums


def has_left(check: HealthCheck) -> bool:
    """Return whether a check marks a node that stays only until its leases end.

    Such a node counts as absent, as it would be without ``keep_leases``.
    """
    return check.check_id == "serfHealth" and check.output == KEPT_OUTPUT


def failing_checks(
    checks: Collection[HealthCheck],
    statuses: Collection[str],
    down_nodes: Collection[str] = (),
) -> list[HealthCheck]:
    """Return the checks with one of the statuses that are not in maintenance mode.

    Maintenance mode does not hide the node checks of ``down_nodes``.
    """
    paused = {
        (c.node, c.service_id) for c in checks if c.check_id.startswith(_MAINTENANCE)
    }
    return [
        check
        for check in checks
        if check.status in statuses
        and not check.check_id.startswith(_MAINTENANCE)
        and not has_left(check)
        and (
            paused.isdisjoint(((check.node, ""), (check.node, check.service_id)))
            or (not check.service_id and check.node in down_nodes)
        )
    ]


def judge_nodes(failing: Iterable[HealthCheck]) -> dict[str, Condition]:
    """Return the condition of each node that has a failing node check."""
    nodes: dict[str, list[Failure]] = {}
    for check in failing:
        if not check.service_id:
            nodes.setdefault(check.node, []).append(_failure(check, "", check.status))
    return {name: Condition(checks=tuple(checks)) for name, checks in nodes.items()}


def judge_service(
    name: str,
    entries: Sequence[ServiceEntry],
    rules: HealthRules,
    *,
    is_down: bool = False,
) -> Condition:
    """Return the condition of a service that has these instances.

    As in DNS, an instance with a warning counts as healthy. While a minimum is met,
    critical instances are only a warning, because the service has enough others.

    Instances in maintenance mode are left out, unless the service already ``is_down``,
    because maintenance does not end an outage.
    """
    if not entries:
        return NO_INSTANCES
    statuses = [entry.status for entry in entries]
    active = len(entries) - statuses.count("maintenance")
    if not active:
        return _IN_MAINTENANCE if is_down or name in rules.minimums else Condition()
    total = len(entries) if is_down else active
    healthy = active - statuses.count(CRITICAL)
    minimum = rules.minimums.get(name) or rules.minimums.get("")
    problem, is_tolerated = "", minimum is not None
    if minimum is not None and not minimum.is_met(healthy, total):
        problem = f"{healthy} of {total} instances healthy, minimum {minimum}"
        is_tolerated = False
    failures: list[Failure] = []
    passing: set[tuple[str, str]] = set()
    for entry, overall in zip(entries, statuses, strict=True):
        if overall == "maintenance":
            continue
        if overall not in rules.statuses:
            passing.add((entry.node.node, entry.service.id))
            continue
        for check in entry.checks or ():
            is_lowered = is_tolerated and check.status == CRITICAL
            status = "warning" if is_lowered else check.status
            if status in rules.statuses:
                failures.append(_failure(check, entry.service.id, status))
    return Condition(
        checks=tuple(failures), problem=problem, passing=frozenset(passing)
    )


def _failure(check: HealthCheck, service_id: str, status: str) -> Failure:
    output = check.output[:OUTPUT_CHARS]
    return Failure(check.node, service_id, check.check_id, status, output)
