"""The overview page: failure causes, recent changes, servers and the network map."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul.acl.permissions import (
    BY_INSTANCE,
)
from pyconsul.types.coordinates import Coordinate
from pyconsul.types.internal import ServiceDump
from pyconsul.types.messages import ChecksInStateRequest, Row
from pyconsul.types.operator import AutopilotHealth
from pyconsul.types.records import HealthCheck, Node
from pyconsul.ui.models.check_ages import ages
from pyconsul.ui.models.failure_causes import causes
from pyconsul.ui.models.health import services, state_of
from pyconsul.ui.models.network_map import build_network_map, coordinates_by_node
from pyconsul.ui.models.recent_changes import fold_changes
from pyconsul.ui.page import Outcome, Page, PageRequest, TemplateResponse
from pyconsul.ui.pages.services import RULE

MAX_CAUSES = 12
MAX_RECENT_CHANGES = 8


async def view(visit: PageRequest) -> Outcome:
    """Show the health overview of a datacenter."""
    dump: ServiceDump = await visit.read("Internal.ServiceDump", rule=RULE)
    visit.need(dump.rows, RULE)
    checks: Sequence[Row] = await visit.read(
        "Health.ChecksInState", ChecksInStateRequest, state="any"
    )
    listed: Sequence[Row] = await visit.read("Catalog.ListNodes")
    known = await ages(visit)
    no_health: AutopilotHealth | None = None
    servers = await visit.read_or(
        no_health, "Operator.ServerHealth", follow=False, allow_stale=False
    )
    no_coordinates: Sequence[Coordinate] = ()
    coordinates = await visit.read_or(
        no_coordinates, "Coordinate.ListNodes", follow=False
    )

    def make() -> Mapping[str, Any]:
        found = services(dump.rows)
        every: list[HealthCheck] = [row.record for row in checks]
        failing = [check for check in every if check.status != "passing"]
        counts = {"critical": 0, "warning": 0, "passing": 0, "unknown": 0}
        for one in found.values():
            counts[one.state] += 1
        return {
            "services": found,
            "counts": counts,
            "causes": causes(failing, found),
            "shown": MAX_CAUSES,
            "ages": known,
            "feed": fold_changes(known.known.changes)[:MAX_RECENT_CHANGES],
            "servers": servers,
            "nodes": len(listed),
            "map": _map(listed, every, coordinates),
        }

    return TemplateResponse("overview.html", make)


def _map(
    listed: Sequence[Row], checks: Sequence[HealthCheck], found: Sequence[Coordinate]
) -> Any:
    nodes: list[Node] = [row.record for row in listed]
    of_node: dict[str, list[HealthCheck]] = {node.node: [] for node in nodes}
    for check in checks:
        if not check.service_id and check.node in of_node:
            of_node[check.node].append(check)
    states = {name: state_of(some) for name, some in of_node.items()}
    return build_network_map(
        coordinates_by_node(found), states, {node.node: node.meta for node in nodes}
    )


PAGES = (Page("overview", view, menu="Overview", place=10, acl=BY_INSTANCE),)
