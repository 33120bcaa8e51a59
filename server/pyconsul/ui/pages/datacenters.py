"""The datacenters page: health, RTT and replication status of each datacenter."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from pyconsul.acl.permissions import BY_INSTANCE
from pyconsul.types.coordinates import Coord, DatacenterMap, estimate_rtt
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Row
from pyconsul.types.operator import ReplicationStatus
from pyconsul.ui.models.health import outside_maintenance
from pyconsul.ui.models.network_map import build_network_map, coordinates_by_node
from pyconsul.ui.page import (
    Outcome,
    Page,
    PageRequest,
    TemplateResponse,
)


@dataclass(frozen=True, slots=True)
class Datacenter:
    """The health and replication status of a datacenter.

    ``failing`` holds the names of its critical services and nodes, or is ``None`` if
    the datacenter is unreachable.
    """

    name: str
    failing: Sequence[str] | None
    error: str
    copies: ReplicationStatus | None
    bad_nodes: frozenset[str] = frozenset()
    """Nodes with a critical node check. Service checks do not count."""
    warned: Sequence[str] = ()
    """The names of its services and nodes that have a warning."""

    @property
    def state(self) -> str:
        """The datacenter's overall health: ``passing``, ``warning`` or ``critical``."""
        if self.failing is None or self.failing:
            return "critical"
        copies = self.copies.copies if self.copies else ()
        is_behind = not all(copy.up_to_date for copy in copies or ())
        return "warning" if self.warned or is_behind else "passing"

    def state_of(self, server: str) -> str:
        """Return the health state of one server, based only on its node checks."""
        if self.failing is None:
            return "critical"
        return "critical" if server in self.bad_nodes else "passing"


async def show(visit: PageRequest) -> Outcome:
    """Show all datacenters, querying them concurrently with a short timeout."""
    names: Sequence[str] = await visit.read("Catalog.ListDatacenters", follow=False)
    statuses = await asyncio.gather(*(_fetch_status(visit, name) for name in names))
    no_maps: list[DatacenterMap] = []
    maps = await visit.read_or(no_maps, "Coordinate.ListDatacenters", follow=False)

    def make() -> Mapping[str, Any]:
        # Each gossip pool has its own coordinate space, so draw only the largest.
        pools: dict[str, list[DatacenterMap]] = {}
        for entry in maps:
            pools.setdefault(entry.area_id, []).append(entry)
        pool = max(pools.values(), key=len) if pools else []
        servers = {
            member.datacenter: coordinates_by_node(member.coordinates)
            for member in pool
        }
        own = visit.datacenter
        primaries = {
            status.copies.primary_datacenter for status in statuses if status.copies
        }
        every = {
            f"{dc}/{n}": at for dc, some in servers.items() for n, at in some.items()
        }
        states = dict.fromkeys(every, "unknown")
        for entry in statuses:
            for server in servers.get(entry.name, ()):
                states[f"{entry.name}/{server}"] = entry.state_of(server)
        metas = {name: {"zone": name.partition("/")[0]} for name in every}
        return {
            "found": statuses,
            "own": own,
            "primaries": len(primaries),
            "servers": servers,
            "away": {name: _median_rtt(servers, own, name) for name in servers},
            "map": build_network_map(
                every,
                states,
                metas,
                next((name for name in every if name.startswith(f"{own}/")), ""),
            ),
        }

    return TemplateResponse("datacenters.html", make)


async def _fetch_status(visit: PageRequest, name: str) -> Datacenter:
    try:
        async with asyncio.timeout(visit.optional_timeout_s(name)):
            rows: Sequence[Row] = await visit.read(
                "Health.ChecksInState", state="critical", datacenter=name
            )
            warnings: Sequence[Row] = await visit.read(
                "Health.ChecksInState", state="warning", datacenter=name
            )
    except TimeoutError:
        return Datacenter(name, None, "The request timed out", None)
    except ConsulError as error:
        return Datacenter(name, None, str(error), None)
    checks = outside_maintenance(row.record for row in rows)
    failing = {check.service_name or check.node for check in checks}
    bad = frozenset(check.node for check in checks if not check.service_id)
    nothing: ReplicationStatus | None = None
    copies = await visit.read_or(
        nothing,
        "Operator.ReplicationStatus",
        datacenter=name,
        allow_stale=False,  # only the leader replicates
        follow=False,
    )
    warned = {row.record.service_name or row.record.node for row in warnings}
    return Datacenter(name, sorted(failing), "", copies, bad, sorted(warned))


def _median_rtt(
    servers: Mapping[str, Mapping[str, Coord]], start: str, end: str
) -> float:
    """Return the median RTT between the servers of the datacenters ``start`` and
    ``end``.

    The result is in seconds. It is infinite if there are no coordinates to compare or
    if both datacenters are the same.
    """
    trips = [
        estimate_rtt(coordinate, other)
        for coordinate in servers.get(start, {}).values()
        for other in servers[end].values()
    ]
    return median(trips) if trips and start != end else math.inf


PAGES = (Page("cluster/datacenters", show, acl=BY_INSTANCE),)
