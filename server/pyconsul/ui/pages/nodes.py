"""The node list with its network map, and the page of a single node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from pyconsul.acl.permissions import BY_INSTANCE, BY_NODE, NO_DATA
from pyconsul.types.coordinates import Coordinate, estimate_rtt
from pyconsul.types.errors import NotFoundError
from pyconsul.types.internal import NodeInfo, ServiceDump
from pyconsul.types.messages import Row
from pyconsul.types.records import HealthCheck, Node, Session
from pyconsul.ui.filters import rank
from pyconsul.ui.models.check_ages import ages
from pyconsul.ui.models.health import PROXY, failing_checks, state_of
from pyconsul.ui.models.network_map import build_network_map, coordinates_by_node
from pyconsul.ui.models.overrides import read_overrides
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.tables import table

RULE = 'node_prefix "" { policy = "read" }'


@dataclass(frozen=True, slots=True)
class NodeRow:
    """A row of the node list. ``away`` is the RTT in seconds, infinite if unknown."""

    node: Node
    state: str
    services: int
    away: float


async def show(visit: PageRequest) -> Outcome:
    """List the nodes with their RTT from the node in ``?from``, or from this agent."""
    listed: Sequence[Row] = await visit.read("Catalog.ListNodes", rule=RULE)
    visit.need(listed, RULE)
    checks: Sequence[Row] = await visit.read("Health.ChecksInState", state="any")
    dump: ServiceDump = await visit.read("Internal.ServiceDump")
    no_coordinates: Sequence[Coordinate] = ()
    coordinates = await visit.read_or(
        no_coordinates, "Coordinate.ListNodes", follow=False
    )

    def make() -> Mapping[str, Any]:
        nodes: dict[str, Node] = {row.record.node: row.record for row in listed}
        of_node: dict[str, list[HealthCheck]] = {name: [] for name in nodes}
        for row in checks:
            check: HealthCheck = row.record
            if not check.service_id and check.node in of_node:
                of_node[check.node].append(check)
        counts = dict.fromkeys(nodes, 0)
        for row in dump.rows:
            name = row.record.node.node
            if row.record.service.kind != PROXY and name in counts:
                counts[name] += 1
        at = coordinates_by_node(coordinates)
        wanted = [visit.query.get("from"), visit.options.node_name, *sorted(at)]
        start = next((name for name in wanted if name in at and name in nodes), "")
        states = {name: state_of(some) for name, some in of_node.items()}
        rows = [
            NodeRow(
                node,
                states[name],
                counts[name],
                0.0
                if name == start
                else estimate_rtt(at[start], at[name])
                if start and name in at
                else float("inf"),
            )
            for name, node in nodes.items()
        ]
        shown = table(
            rows,
            visit.query,
            names=lambda summary: (summary.node.node, summary.node.address),
            sorts={
                "away": lambda summary: (summary.away, summary.node.node),
                "name": lambda summary: summary.node.node,
                "state": lambda summary: (rank(summary.state), summary.node.node),
                "services": lambda summary: (summary.services, summary.node.node),
            },
            meta=lambda summary: (summary.node.meta or {}).items(),
            state=lambda summary: summary.state,
            priority=None if visit.query.get("sort") else _failing_first,
        )
        finite = [summary.away for summary in rows if summary.away != float("inf")]
        metas = {name: node.meta for name, node in nodes.items()}
        return {
            "table": shown,
            "start": start,
            "farthest": max(finite, default=0.0) or 1.0,
            "map": build_network_map(at, states, metas, start),
        }

    return TemplateResponse("nodes.html", make)


def _failing_first(row: NodeRow) -> int:
    return min(rank(row.state), rank("passing"))


async def one_node(visit: PageRequest) -> Outcome:
    """Show a node's checks, service instances, sessions and nearest nodes."""
    name = visit.names[0]
    found: Sequence[NodeInfo] = await visit.read(
        "Internal.NodeInfo", rule=f'node "{name}" {{ policy = "read" }}', node=name
    )
    if not found:
        raise NotFoundError(
            f'Node "{name}" does not exist, or you lack permission to see it'
        )
    info = found[0]
    node_checks = [check for check in info.checks if not check.service_id]
    overrides = await read_overrides(visit, node=info.node, checks=node_checks)
    nothing: Sequence[Session] = ()
    sessions = await visit.read_or(nothing, "Session.NodeSessions", node=name)
    known = await ages(visit, info.checks)
    no_coordinates: Sequence[Coordinate] = ()
    coordinates = await visit.read_or(
        no_coordinates, "Coordinate.ListNodes", follow=False
    )

    def make() -> Mapping[str, Any]:
        at = coordinates_by_node(coordinates)
        start = at.get(info.node)
        near = sorted(
            (estimate_rtt(start, there), other)
            for other, there in at.items()
            if start is not None and other != info.node
        )
        of_service: dict[str, list[HealthCheck]] = {}
        for check in info.checks:
            of_service.setdefault(check.service_id, []).append(check)
        own = of_service.get("", [])
        instances = [
            (
                state_of([*own, *of_service.get(service.id, ())]),
                service,
                of_service.get(service.id, []),
            )
            for service in info.services
        ]
        instances.sort(key=lambda pair: (rank(pair[0]), pair[1].id))
        return {
            "info": info,
            "overrides": overrides,
            "state": state_of(own),
            "checks": sorted(own, key=lambda entry: (rank(entry.status), entry.name)),
            "instances": instances,
            "bad": failing_checks,
            "sessions": sessions,
            "near": near[:8],
            "ages": known,
        }

    return TemplateResponse("node.html", make)


async def tab(visit: PageRequest) -> Outcome:
    """Redirect the URL of a node tab in Consul's UI to the matching page section."""
    part = {"health-checks": "checks", "service-instances": "instances"}
    part |= {"lock-sessions": "locks", "metadata": "meta", "rtt": "near"}
    part |= {"round-trip-time": "near", "meta-data": "meta", "services": "instances"}
    anchor = part.get(visit.names[1].split("/")[0], "")
    return Redirect(visit.link("nodes", visit.names[0]) + (anchor and f"#{anchor}"))


PAGES = (
    Page("nodes", show, menu="Nodes", place=30, acl=BY_NODE),
    Page("nodes/{}", one_node, acl=BY_INSTANCE),
    Page("nodes/{}/*", tab, acl=NO_DATA),
)
