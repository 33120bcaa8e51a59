"""The ``Coordinate`` endpoints, which store and serve network coordinates.

The leader writes coordinate updates in periodic batches, so that a large cluster needs
few Raft log entries. Only the latest update for each node and segment is written. At
most ``_PER_PERIOD`` updates are written in one period.
"""

from __future__ import annotations

import logging
import math
from asyncio import Future
from typing import TYPE_CHECKING

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.record_writes import RecordWrites
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.endpoints.leader.gossip_pools import server_of
from pyconsul.lib.futures import log_failure
from pyconsul.lib.tasks import Timer
from pyconsul.serf.member import Status
from pyconsul.state import commands
from pyconsul.state.memdb.watch import Read
from pyconsul.types.catalog_keys import NodeKey, node_key
from pyconsul.types.coordinates import (
    DIMENSIONS,
    Coord,
    Coordinate,
    CoordinateUpdateRequest,
    DatacenterMap,
    RoundTripsRequest,
    RttStats,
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
from pyconsul_support.limits import Limit

if TYPE_CHECKING:
    from pyconsul.endpoints.server import Server

_log = logging.getLogger("server.coordinate")
BATCH = 128
_PER_PERIOD = 5 * BATCH
_RPC_TIMEOUT_S = 5.0
_LIMIT = Limit(1 << 16, "coordinate_updates")
"""Coordinate updates queued for the next batch write; updates from additional nodes are
dropped until then.
"""


class CoordinateBatches:
    """Queues coordinate updates on the leader and writes them in periodic batches."""

    def __init__(self, server: Context) -> None:
        self._server = server
        self._waiting: dict[tuple[NodeKey, str], Coordinate] = {}
        self._timer = Timer()

    def add(self, update: Coordinate) -> None:
        """Queue a coordinate update for the next batch write.

        It replaces any queued update for the same node and segment.
        """
        key = (node_key(update.node), update.segment)
        if key in self._waiting or not _LIMIT.is_full(len(self._waiting)):
            self._waiting[key] = update
        if not self._timer.is_pending:
            period = self._server.options.coordinate_period_s
            self._timer.start(period, self._flush)

    def _flush(self) -> None:
        updates, self._waiting = list(self._waiting.values()), {}
        if len(updates) > _PER_PERIOD:
            dropped = len(updates) - _PER_PERIOD
            _log.warning("Discarded coordinate updates: number_discarded=%d", dropped)
        for at in range(0, min(len(updates), _PER_PERIOD), BATCH):
            batch = updates[at : min(at + BATCH, _PER_PERIOD)]
            command = commands.encode_coordinates(batch)
            proposal = self._server.log.propose(command)
            log_failure(proposal, _log.warning, "Batch update failed")

    def stop(self) -> None:
        """Discard the queued coordinate updates and cancel the next batch write."""
        self._waiting.clear()
        self._timer.cancel()


def update(server: Server, args: CoordinateUpdateRequest, authz: Authorizer) -> Reply:
    """``Coordinate.Update``: queue a coordinate for the next batch write."""
    coord = args.coord
    if coord is None:
        raise BadRequestError("Must provide Coord")
    if len(coord.vec) != DIMENSIONS:
        raise ConsulError("incompatible coordinate")
    if not all(map(math.isfinite, _numbers(coord))):
        raise ConsulError("invalid coordinate")
    if not RecordWrites(authz, server.pending).node(args.node):
        raise PermissionDeniedError
    server.coordinates.add(
        Coordinate(node=args.node, segment=args.segment, coord=coord)
    )
    return Reply(True)


def _numbers(coord: Coord) -> list[float]:
    return [*coord.vec, coord.error, coord.adjustment, coord.height]


def _visible(read: Read, authz: Authorizer) -> Read:
    if not authz.allows_all:
        read.value = [
            coordinate for coordinate in read.value if authz.node_read(coordinate.node)
        ]
    return read


def list_nodes(server: Context, args: DCSpecificRequest, authz: Authorizer) -> Read:
    """``Coordinate.ListNodes``: return all readable coordinates, sorted by node."""
    if args.only_nodes is None:
        return _visible(server.state.coordinates(), authz)
    nodes = sorted({*map(node_key, args.only_nodes)})
    return _visible(server.state.coordinates_among(nodes), authz)


def node(server: Context, args: NodeSpecificRequest, authz: Authorizer) -> Read:
    """``Coordinate.Node``: return a node's coordinates, one per network segment."""
    if not authz.node_read(args.node):
        raise PermissionDeniedError
    return _visible(server.state.coordinates(node_key(args.node)), authz)


def list_datacenters(
    server: ClusterContext, args: EmptyRequest, authz: Authorizer
) -> Reply:
    """``Coordinate.ListDatacenters``: return the servers' coordinates by datacenter.

    The result lists the datacenters of the WAN pool first, and then the datacenters of
    the network areas. Servers are sorted by name. A server with neither a WAN pool nor
    a network area reports only itself, with a coordinate at the origin.
    """
    maps: list[DatacenterMap] = []
    for area_id, pool in server.cluster.wan_pools().items():
        places: dict[str, list[Coordinate]] = {}
        for member in sorted(pool.members(), key=lambda member: member.name):
            coord = pool.coordinate_of(member.name)
            if coord is None or member.status is not Status.ALIVE:
                continue
            datacenter = member.tags.get("dc", "")
            short = member.name.removesuffix(f".{datacenter}")
            servers = places.setdefault(datacenter, [])
            servers.append(Coordinate(node=short, coord=coord))
        maps += [
            DatacenterMap(datacenter=name, area_id=area_id, coordinates=servers)
            for name, servers in sorted(places.items())
        ]
    if not server.cluster.wan_pools():
        options = server.options
        only_self = Coordinate(node=options.node_name, coord=origin())
        maps.append(
            DatacenterMap(datacenter=options.datacenter, coordinates=[only_self])
        )
    return Reply(maps)


def round_trips(
    server: ClusterContext, args: RoundTripsRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``Coordinate.RoundTrips``: return RTT statistics between two servers.

    The server ``args.node`` measured the RTTs to the server ``args.peer``, and must be
    in this datacenter. This method is a pyconsul extension, which Consul's servers
    reject as unknown.
    """
    options, cluster = server.options, server.cluster
    name, _, datacenter = args.node.rpartition(".")
    if name.lower() != options.node_name.lower():
        remote = cluster.autopilot.remote
        for member in cluster.lan.servers():
            info = server_of(member, datacenter)
            if remote and info and info.name.lower() == name.lower():
                address, method = info.address, "Coordinate.RoundTrips"
                return remote.call(address, method, args, timeout_s=_RPC_TIMEOUT_S)
        raise NotFoundError(f'No server "{args.node}" in the WAN pool')
    pools = cluster.wan_pools().values()
    trips = sorted(trip for pool in pools for trip in pool.round_trips_to(args.peer))
    if not trips:
        return Reply(RttStats())
    return Reply(
        RttStats(
            samples=len(trips),
            median=trips[len(trips) // 2],
            p99=trips[math.ceil(len(trips) * 0.99) - 1],
        )
    )


HANDLERS = {
    "Coordinate.ListDatacenters": list_datacenters,
    "Coordinate.ListNodes": list_nodes,
    "Coordinate.Node": node,
    "Coordinate.RoundTrips": round_trips,
    "Coordinate.Update": update,
}
