"""Grouping of failing health checks by cause, for the overview page.

For example, one failing disk check on a node that runs four services is shown as one
cause.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from pyconsul.types.records import HealthCheck
from pyconsul.ui.filters import check_state
from pyconsul.ui.models.health import SERF, Impact, Service, outside_maintenance


@dataclass(frozen=True, slots=True)
class Cause:
    """One cause of failure, shown as a row of the overview page.

    A cause is either one failing node check, or a group of failing checks that belong
    to the same service and have the same status.
    """

    state: str
    what: str
    where: str
    """The location to display: ``node``, ``on app-1`` or ``4 instances``."""
    service: str
    """The failing service, or ``""`` for a node check."""
    node: str
    says: str
    touches: Sequence[str]
    """The affected services, worst first."""
    checks: Sequence[HealthCheck]
    impact: Impact
    """The worst effect on a service; ``NONE`` if no service is affected."""


def causes(
    failing: Iterable[HealthCheck], services: Mapping[str, Service]
) -> list[Cause]:
    """Group failing checks by cause. Causes of outages come first, maintenance last."""
    of_nodes: dict[str, list[HealthCheck]] = {}
    of_services: dict[tuple[str, str], list[HealthCheck]] = {}
    real = _services_by_sidecar(services)
    every = list(failing)
    checks = outside_maintenance(every)
    dead = {
        other.node for other in checks if other.check_id == SERF and _is_critical(other)
    }
    checks += (check for check in every if check_state(check) == "maintenance")
    for check in checks:
        if check.node in dead and check.check_id != SERF:
            continue  # the node's agent is down, so this result is stale
        if not check.service_id:
            of_nodes.setdefault(check.node, []).append(check)
            continue
        name = real.get((check.node, check.service_id), check.service_name)
        of_services.setdefault((name, check_state(check)), []).append(check)
    result = [
        _service_cause(name, some, services) for (name, _), some in of_services.items()
    ]
    if of_nodes:
        # The inner dicts are ordered sets of service names.
        on_nodes: dict[str, dict[str, None]] = {node: {} for node in of_nodes}
        for service in services.values():
            for instance in service.instances:
                if (names := on_nodes.get(instance.row.node.node)) is not None:
                    names[service.name] = None
        for node, some in of_nodes.items():
            affected = sorted(on_nodes[node], key=lambda name: services[name].impact)
            result += [_node_cause(check, affected, services) for check in some]
    result.sort(
        key=lambda cause: (
            cause.state == "maintenance",
            cause.state == "warning",
            cause.impact,
            -len(cause.touches),
            cause.what,
        )
    )
    return result


def check_summary(check: HealthCheck) -> str:
    """Return a check's output or notes as one line, or its name if both are empty."""
    return " ".join((check.output or check.notes).split())[:300] or check.name


def _is_critical(check: HealthCheck) -> bool:
    return check.status not in ("passing", "warning")


def _services_by_sidecar(services: Mapping[str, Service]) -> dict[tuple[str, str], str]:
    return {
        (instance.sidecar.node.node, instance.sidecar.service.id): service.name
        for service in services.values()
        for instance in service.instances
        if instance.sidecar is not None
    }


def _impact(check: HealthCheck, service: Service | None) -> Impact:
    """Return the effect of a failing check on a service that it belongs to."""
    if check_state(check) == "maintenance":
        return Impact.MAINTENANCE
    if not _is_critical(check):
        return Impact.WARNING
    # The two are read separately, so the service might not be critical yet.
    return Impact.DEGRADED if service is None else min(service.impact, Impact.DEGRADED)


def _service_cause(
    name: str, checks: list[HealthCheck], services: Mapping[str, Service]
) -> Cause:
    first = checks[0]
    instances = {(check.node, check.service_id) for check in checks}
    alone = len(instances) == 1
    what = first.service_id if alone else name
    where = f"on {first.node}" if alone else f"{len(instances)} instances"
    says, impact = check_summary(first), _impact(first, services.get(name))
    return Cause(
        check_state(first), what, where, name, "", says, (name,), checks, impact
    )


def _node_cause(
    check: HealthCheck, affected: Sequence[str], services: Mapping[str, Service]
) -> Cause:
    node, says = check.node, check_summary(check)
    impact = _impact(check, services[affected[0]]) if affected else Impact.NONE
    return Cause(
        check_state(check), node, "node", "", node, says, affected, (check,), impact
    )
