"""The leader's duties about the cluster, started and stopped together."""

from __future__ import annotations

import logging
from typing import Protocol

from pyconsul.endpoints.context import Context, ServerOptions
from pyconsul.endpoints.leader.autopilot import Autopilot
from pyconsul.endpoints.leader.gossip_pools import (
    AreaPools,
    LonePool,
    NoAreas,
    OneSegment,
    Pool,
    Remote,
    SegmentPools,
)
from pyconsul.endpoints.leader.reconcile import MemberReconciler
from pyconsul.serf.consul import ServerTags, lan_tags
from pyconsul.serf.member import MemberEvent
from pyconsul.types.coordinates import WAN
from pyconsul.types.errors import ConsulError

_log = logging.getLogger("server")
NEW_LEADER_EVENT = "consul:new-leader"


class ClusterContext(Context, Protocol):
    """A ``Context`` for what concerns the other servers, too."""

    cluster: ClusterTasks


class ClusterTasks:
    """Members into the catalog, and autopilot; the pools they work on.

    Until ``attach`` a server is alone: its own node is all that it keeps.
    ``wan`` is ``None`` for a server without a WAN pool.
    """

    def __init__(self, server: Context) -> None:
        self._server = server
        tags = _tags(server.options)
        own, host = server.options.node_name, server.options.address
        self.lan: Pool = LonePool(own, host, tags)
        self.wan: Pool | None = LonePool(f"{own}.{tags['dc']}", host, tags)
        self.segments: SegmentPools = OneSegment(self.lan)
        self.areas: AreaPools = NoAreas()
        self.autopilot = Autopilot(server, self.lan, None)
        self.members = MemberReconciler(server, self.segments, self.autopilot)

    def attach(
        self,
        lan: Pool,
        wan: Pool | None,
        remote: Remote | None,
        segments: SegmentPools | None = None,
    ) -> None:
        """Work with these pools and, for the other servers, by ``remote``."""
        self.lan, self.wan = lan, wan
        self.members.pool = self.segments = segments or OneSegment(lan)
        self.autopilot.pool = lan
        self.autopilot.wan = wan
        self.autopilot.remote = remote

    def start(self) -> None:
        """This server leads: say so, and take the members over."""
        self.stop()
        name = self._server.options.node_name
        try:
            self.tell(NEW_LEADER_EVENT, name.encode())
        except ConsulError as error:
            _log.warning('failed to announce the leader: error="%s"', error)
        self.autopilot.start()
        self.members.start()

    def stop(self) -> None:
        """Another server leads, or this one stops."""
        self.members.stop()
        self.autopilot.stop()

    def paths(self) -> dict[str, Pool]:
        """Return the pools with other datacenters, by the area's id, or ``WAN``."""
        wan = {} if self.wan is None else {WAN: self.wan}
        return {**wan, **self.areas.pools}

    def tell(self, name: str, payload: bytes) -> None:
        """Send an event to everybody in the datacenter; ``TooLargeError``."""
        for pool in self.segments.pools.values():
            pool.user_event(name, payload)

    def on_members(self, event: MemberEvent) -> None:
        """Take an event of the LAN pool."""
        self.members.handle(event)


def _tags(options: ServerOptions) -> dict[str, str]:
    return lan_tags(
        ServerTags(
            datacenter=options.datacenter,
            node_id=options.node_id,
            version=options.version or "0.0.0",
            port=options.server_port,
        )
    )
