"""List the datacenters in the WAN pool and the network areas, sorted by RTT."""

from __future__ import annotations

import math
from asyncio import Future
from statistics import median
from typing import Any, Protocol

from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.endpoints.leader.gossip_pools import Pool
from pyconsul.serf.consul import wan_name
from pyconsul.serf.member import Status
from pyconsul.types.coordinates import WAN, estimate_rtt
from pyconsul.types.messages import Caller, Reply


class FederationContext(ClusterContext, Caller, Protocol):
    """A server context that can also call other datacenters."""

    def forward_to_datacenter(self, method: str, args: Any) -> Reply | Future[Reply]:
        """Send a call to a server of the datacenter that it names."""
        ...


def known_datacenters(server: ClusterContext, *, areas: bool = True) -> list[str]:
    """Return the names of all known datacenters, starting with the local datacenter.

    The other datacenters are sorted by median RTT and then by name. A datacenter whose
    servers have all failed stays listed, because it might recover or be reachable from
    other servers. A datacenter whose servers have all left is omitted. Each gossip pool
    has its own coordinate space, so RTTs are estimated within each pool and then
    compared.
    """
    own, cluster = server.options.datacenter, server.cluster
    nearest: dict[str, float] = {}
    for area_id, pool in cluster.wan_pools().items():
        if area_id != WAN and not areas:
            continue
        start = wan_name(server.options.node_name, own)
        for name, seconds in _datacenters(pool, start).items():
            if name != own:
                nearest[name] = min(seconds, nearest.get(name, math.inf))
    return [own, *sorted(nearest, key=lambda name: (nearest[name], name))]


def _datacenters(pool: Pool, start: str) -> dict[str, float]:
    """Return the median RTT in seconds to each datacenter in a gossip pool.

    The RTTs are estimated from the member named ``start`` to the servers of each
    datacenter.
    """
    trips: dict[str, list[float]] = {}
    for member in pool.members():
        datacenter = member.tags.get("dc", "")
        if datacenter and member.status is not Status.LEFT:
            trip = rtt_between(pool, start, member.name)
            trips.setdefault(datacenter, []).append(trip)
    return {name: median(times) for name, times in trips.items()}


def rtt_between(pool: Pool, start: str, end: str) -> float:
    """Estimate the RTT between two members in seconds; return infinity if unknown."""
    first, last = pool.coordinate_of(start), pool.coordinate_of(end)
    if first is None or last is None:
        return math.inf
    return estimate_rtt(first, last)
