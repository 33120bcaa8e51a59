"""The overview page: failure causes, the timeline, cluster checks and servers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul.acl.permissions import BY_INSTANCE
from pyconsul.types.coordinates import Coordinate
from pyconsul.types.internal import ServiceDump
from pyconsul.types.messages import Row
from pyconsul.types.operator import AutopilotHealth
from pyconsul.types.records import HealthCheck, Node
from pyconsul.ui import diagnoses
from pyconsul.ui.kv.rollouts import halted_rollouts
from pyconsul.ui.models.check_ages import ages
from pyconsul.ui.models.cluster_problems import finding_rows, lost_servers
from pyconsul.ui.models.failure_causes import causes
from pyconsul.ui.models.headline import Problems, headline
from pyconsul.ui.models.health import Impact, outside_maintenance, services, state_of
from pyconsul.ui.models.network_map import build_network_map, coordinates_by_node
from pyconsul.ui.models.recent_changes import fold_changes, without_exec_jobs
from pyconsul.ui.models.timeline import read_timeline
from pyconsul.ui.page import Outcome, Page, PageRequest, TemplateResponse
from pyconsul.ui.pages.services import RULE

MAX_CAUSES = 12
MAX_RECENT_CHANGES = 8
_FEED_CHANGES = 500


async def show(visit: PageRequest) -> Outcome:
    """Show the health overview of a datacenter."""
    # Consul and earlier releases return all instances, and no count.
    dump: ServiceDump = await visit.read(
        "Internal.ServiceDump", rule=RULE, only_affected=True
    )
    visit.need(dump.service_count or dump.rows, RULE)
    checks: Sequence[Row] = await visit.read(
        "Health.ChecksInState", state="any", filter='Status != "passing"'
    )
    known = await ages(visit)
    no_health: AutopilotHealth | None = None
    servers = await visit.read_or(
        no_health, "Operator.ServerHealth", follow=False, allow_stale=False
    )
    no_coordinates: Sequence[Coordinate] = ()
    coordinates = await visit.read_or(
        no_coordinates, "Coordinate.ListNodes", follow=False
    )
    # The map needs the nodes' metadata.
    listed: Sequence[Row] = await visit.read("Catalog.ListNodes") if coordinates else ()
    removed = await lost_servers(visit) if servers else []
    halted = await halted_rollouts(visit)
    checked = await _cluster_checks(visit)
    timeline = await read_timeline(visit, limit=_FEED_CHANGES)
    recent = known.known.changes if timeline.problem else timeline.data.changes
    diagnosis = checked.latest if checked else None

    def make() -> Mapping[str, Any]:
        by_name = services(dump.rows)
        total = dump.service_count or len(by_name)
        failing: list[HealthCheck] = [row.record for row in checks]
        by_impact: dict[Impact, list[str]] = {impact: [] for impact in Impact}
        for service in by_name.values():
            by_impact[service.impact].append(service.name)
        findings = diagnosis and finding_rows(diagnosis)
        of_nodes = [
            check for check in outside_maintenance(failing) if not check.service_id
        ]
        problems = Problems(
            no_leader=not visit.has_leader,
            down=len(by_impact[Impact.DOWN]),
            degraded=len(by_impact[Impact.DEGRADED]),
            critical_findings=findings.critical if findings else 0,
            lost_servers=len(removed),
            unhealthy_servers=_count_unhealthy(servers),
            halted_rollouts=len(halted),
            critical_nodes=len({c.node for c in of_nodes if c.status != "warning"}),
            warned=len(by_impact[Impact.WARNING]),
            warned_nodes=len({c.node for c in of_nodes if c.status == "warning"}),
            in_maintenance=len(by_impact[Impact.MAINTENANCE]),
            warning_findings=len(findings.prominent) if findings else 0,
            unknown_parts=len(visit.missing.failed_parts),
        )
        return {
            "headline": headline(problems, total),
            "total": total,
            "down": by_impact[Impact.DOWN],
            "withdrawn": [
                name
                for name in by_impact[Impact.MAINTENANCE]
                if by_name[name].states[-1] == "maintenance"
            ],
            "degraded": by_impact[Impact.DEGRADED],
            "removed": removed,
            "halted": halted,
            "has_checks": checked is not None,
            "findings": findings,
            "causes": causes(failing, by_name),
            "shown": MAX_CAUSES,
            "ages": known,
            "feed": fold_changes(without_exec_jobs(recent or ()))[:MAX_RECENT_CHANGES],
            "timeline": timeline,
            "servers": servers,
            "nodes": len(listed),
            "map": _map(listed, failing, coordinates),
        }

    return TemplateResponse("overview.html", make)


def _count_unhealthy(health: AutopilotHealth | None) -> int:
    return sum(not server.healthy for server in health.servers) if health else 0


async def _cluster_checks(visit: PageRequest) -> diagnoses.TokenDiagnosis | None:
    """Return the results of the checks, and update the page when there are new ones."""
    # An agent can collect reports only from its own datacenter.
    if visit.diagnose is None or visit.datacenter != visit.options.datacenter:
        return None
    checked = await visit.diagnose(visit.token)
    if checked is not None and visit.version is not None:
        visit.version.watch([checked.changed])
        visit.max_age_s = diagnoses.REFRESH_S
    return checked


def _map(
    listed: Sequence[Row],
    failing: Sequence[HealthCheck],
    coordinates: Sequence[Coordinate],
) -> Any:
    nodes: list[Node] = [row.record for row in listed]
    of_node: dict[str, list[HealthCheck]] = {node.node: [] for node in nodes}
    for check in failing:
        if not check.service_id and check.node in of_node:
            of_node[check.node].append(check)
    # A node with a coordinate has an agent, and therefore a check.
    states = {
        name: state_of(some) if some else "passing" for name, some in of_node.items()
    }
    return build_network_map(
        coordinates_by_node(coordinates),
        states,
        {node.node: node.meta for node in nodes},
    )


PAGES = (Page("overview", show, menu="Overview", place=10, acl=BY_INSTANCE),)
