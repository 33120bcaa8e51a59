"""Coordinate: where nodes are on the network.

Updates are gathered and written in batches, so that a large cluster costs few
log entries: the latest of each node and segment, up to ``_PER_PERIOD`` a period.
"""

from __future__ import annotations

import asyncio
import logging
import math
from asyncio import Future
from typing import Protocol

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.endpoints.leader.gossip_pools import server_of
from pyconsul.serf.member import Status
from pyconsul.state import commands
from pyconsul.state.memdb.watch import Read
from pyconsul.types.coordinates import (
    DIMENSIONS,
    Coord,
    Coordinate,
    CoordinateUpdateRequest,
    DatacenterMap,
    MeasuredTrips,
    RoundTripsRequest,
    origin,
)
from pyconsul.types.errors import (
    BadRequestError,
    ConsulError,
    NotFoundError,
    PermissionDeniedError,
)
from pyconsul.types.messages import (
    DCSpecificRequest,
    EmptyRequest,
    NodeSpecificRequest,
    Reply,
)
from pyconsul_client.limits import Limit

_log = logging.getLogger("server.coordinate")
BATCH = 128
_PER_PERIOD = 5 * BATCH
_ASK_S = 5.0
_LIMIT = Limit(1 << 16, "coordinate_updates")
"""Nodes whose coordinates wait for the next write; those of further nodes are dropped
until then."""


class _Server(ClusterContext, Protocol):
    coordinates: CoordinateBatches


class CoordinateBatches:
    """Updates waiting for the next write, and its timer."""

    def __init__(self, server: Context) -> None:
        self._server = server
        self._waiting: dict[tuple[str, str], Coordinate] = {}
        self._timer: asyncio.TimerHandle | None = None

    def add(self, update: Coordinate) -> None:
        """Take an update; it replaces an older one of the node and segment."""
        key = (update.node.lower(), update.segment)
        if key in self._waiting or not _LIMIT.is_full(len(self._waiting)):
            self._waiting[key] = update
        if self._timer is None:
            period = self._server.options.coordinate_period_s
            self._timer = asyncio.get_running_loop().call_later(period, self._flush)

    def _flush(self) -> None:
        self._timer = None
        updates, self._waiting = list(self._waiting.values()), {}
        if len(updates) > _PER_PERIOD:
            dropped = len(updates) - _PER_PERIOD
            _log.warning("Discarded coordinate updates: number_discarded=%d", dropped)
        for at in range(0, min(len(updates), _PER_PERIOD), BATCH):
            batch = updates[at : min(at + BATCH, _PER_PERIOD)]
            command = commands.encode_coordinates(batch)
            self._server.log.propose(command).add_done_callback(_written)

    def stop(self) -> None:
        """Forget what waits: this server no longer leads."""
        self._waiting.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def _written(done: Future[object]) -> None:
    if done.cancelled():
        return
    error = done.exception()
    if error is not None:
        _log.warning('Batch update failed: error="%s"', error)


def update(server: _Server, args: CoordinateUpdateRequest, who: Authorizer) -> Reply:
    """``Coordinate.Update``: ``True`` at once, written with the next batch."""
    coord = args.coord
    if coord is None:
        raise BadRequestError("Must provide Coord")
    if len(coord.vec) != DIMENSIONS:
        raise ConsulError("incompatible coordinate")
    if not all(map(math.isfinite, _numbers(coord))):
        raise ConsulError("invalid coordinate")
    if not who.node_write(args.node):
        raise PermissionDeniedError
    server.coordinates.add(
        Coordinate(node=args.node, segment=args.segment, coord=coord)
    )
    return Reply(True)


def _numbers(coord: Coord) -> list[float]:
    return [*coord.vec, coord.error, coord.adjustment, coord.height]


def _visible(read: Read, who: Authorizer) -> Read:
    if not who.allows_all:
        read.value = [found for found in read.value if who.node_read(found.node)]
    return read


def list_nodes(server: Context, args: DCSpecificRequest, who: Authorizer) -> Read:
    """``Coordinate.ListNodes``: ``list[Coordinate]`` by node, then segment."""
    return _visible(server.state.coordinates(), who)


def node(server: Context, args: NodeSpecificRequest, who: Authorizer) -> Read:
    """``Coordinate.Node``: ``list[Coordinate]``, one a segment."""
    if not who.node_read(args.node):
        raise PermissionDeniedError
    return _visible(server.state.coordinates(args.node), who)


def list_datacenters(
    server: ClusterContext, args: EmptyRequest, who: Authorizer
) -> Reply:
    """``Coordinate.ListDatacenters``: ``list[DatacenterMap]``, those of the WAN first.

    The servers that were measured, by name; a server without other datacenters is
    alone, at the origin.
    """
    found: list[DatacenterMap] = []
    for area_id, pool in server.cluster.paths().items():
        places: dict[str, list[Coordinate]] = {}
        for member in sorted(pool.members(), key=lambda member: member.name):
            coord = pool.coordinate_of(member.name)
            if coord is None or member.status is not Status.ALIVE:
                continue
            datacenter = member.tags.get("dc", "")
            short = member.name.removesuffix(f".{datacenter}")
            servers = places.setdefault(datacenter, [])
            servers.append(Coordinate(node=short, coord=coord))
        found += [
            DatacenterMap(datacenter=name, area_id=area_id, coordinates=servers)
            for name, servers in sorted(places.items())
        ]
    if not server.cluster.paths():
        options = server.options
        alone = Coordinate(node=options.node_name, coord=origin())
        found.append(DatacenterMap(datacenter=options.datacenter, coordinates=[alone]))
    return Reply(found)


def round_trips(
    server: ClusterContext, args: RoundTripsRequest, who: Authorizer
) -> Reply | Future[Reply]:
    """``Coordinate.RoundTrips``: ``MeasuredTrips`` of a server of this datacenter.

    Ours alone: a server of Consul answers that it does not know the method.
    """
    options, cluster = server.options, server.cluster
    name, _, datacenter = args.node.rpartition(".")
    if name.lower() != options.node_name.lower():
        remote = cluster.autopilot.remote
        for member in cluster.lan.members():
            found = server_of(member, datacenter)
            if remote and found and found.name.lower() == name.lower():
                address, method = found.address, "Coordinate.RoundTrips"
                return remote.call(address, method, args, timeout_s=_ASK_S)
        raise NotFoundError(f'No server "{args.node}" in the WAN pool')
    pools = cluster.paths().values()
    trips = sorted(trip for pool in pools for trip in pool.round_trips_to(args.peer))
    if not trips:
        return Reply(MeasuredTrips())
    return Reply(
        MeasuredTrips(
            samples=len(trips),
            median=trips[len(trips) // 2],
            p99=trips[math.ceil(len(trips) * 0.99) - 1],
        )
    )


READS = {
    "Coordinate.ListNodes": list_nodes,
    "Coordinate.Node": node,
}
WRITES = {"Coordinate.Update": update}
LOCAL = {
    "Coordinate.ListDatacenters": list_datacenters,
    "Coordinate.RoundTrips": round_trips,
}
