"""Datacenters as the WAN pool and the network areas show them, the nearest first."""

from __future__ import annotations

import math
from statistics import median
from typing import Protocol

from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.endpoints.leader.gossip_pools import Pool
from pyconsul.serf.consul import wan_name
from pyconsul.serf.member import Status
from pyconsul.types.coordinates import WAN, round_trip
from pyconsul.types.messages import Caller


class FederationContext(ClusterContext, Caller, Protocol):
    """A server that asks other datacenters, too."""


def known_datacenters(server: ClusterContext, *, areas: bool = True) -> list[str]:
    """Return the own datacenter, then the others by median round trip and name.

    One whose servers have all failed stays: they may be seen by others, and come
    back. One that left is gone. What a pool measured is compared with the results
    of other pools, never their coordinates: each has its own space.
    """
    own, cluster = server.options.datacenter, server.cluster
    nearest: dict[str, float] = {}
    for area_id, pool in cluster.paths().items():
        if area_id != WAN and not areas:
            continue
        start = wan_name(server.options.node_name, own)
        for name, seconds in _datacenters(pool, start).items():
            if name != own:
                nearest[name] = min(seconds, nearest.get(name, math.inf))
    return [own, *sorted(nearest, key=lambda name: (nearest[name], name))]


def _datacenters(pool: Pool, start: str) -> dict[str, float]:
    """Return the median round trip to each datacenter of a pool."""
    trips: dict[str, list[float]] = {}
    for member in pool.members():
        datacenter = member.tags.get("dc", "")
        if datacenter and member.status is not Status.LEFT:
            trip = trip_between(pool, start, member.name)
            trips.setdefault(datacenter, []).append(trip)
    return {name: median(found) for name, found in trips.items()}


def trip_between(pool: Pool, start: str, end: str) -> float:
    """Return the seconds there and back; infinite if one was not measured."""
    first, last = pool.coordinate_of(start), pool.coordinate_of(end)
    if first is None or last is None:
        return math.inf
    return round_trip(first, last)
