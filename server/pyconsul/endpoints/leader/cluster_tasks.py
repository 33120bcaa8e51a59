"""The leader's cluster membership routines, which start and stop together."""

from __future__ import annotations

import logging
from typing import Protocol

from pyconsul.endpoints.context import Context
from pyconsul.endpoints.leader.autopilot import Autopilot
from pyconsul.endpoints.leader.gossip_pools import (
    Pool,
    Remote,
    ServerPools,
)
from pyconsul.endpoints.leader.reconcile import MemberReconciler
from pyconsul.serf.consul import NEW_LEADER_EVENT
from pyconsul.serf.member import MemberEvent
from pyconsul.types.coordinates import WAN
from pyconsul.types.errors import ConsulError

_log = logging.getLogger("server")


class ClusterContext(Context, Protocol):
    """A server context with access to the gossip pools and the other servers."""

    cluster: ClusterTasks


class ClusterTasks:
    """Runs the leader's member reconciliation and autopilot.

    This object also holds the server's gossip pools. ``wan`` is ``None`` for a server
    without a WAN pool.
    """

    def __init__(self, server: Context, pools: ServerPools) -> None:
        self._server = server
        self.lan, self.wan = pools.lan, pools.wan
        self.segments, self.areas = pools.segments, pools.areas
        self.wan_remote: Remote | None = None
        """Calls the members of the WAN pools. The agent assigns it."""
        self.autopilot = Autopilot(server, self.lan, pools.remote)
        self.autopilot.wan_pools = self.wan_pools
        self.kept_nodes = self.autopilot.kept_nodes
        self.members = MemberReconciler(server, self.segments, self.autopilot)

    def start(self) -> None:
        """Announce the new leader, then start autopilot and member reconciliation."""
        self.stop()
        name = self._server.options.node_name
        try:
            self.broadcast_event(NEW_LEADER_EVENT, name.encode())
        except ConsulError as error:
            _log.warning('failed to announce the leader: error="%s"', error)
        self.kept_nodes.start()
        self.autopilot.start()
        self.members.start()

    def stop(self) -> None:
        """Stop member reconciliation and autopilot."""
        self.members.stop()
        self.autopilot.stop()
        self.kept_nodes.stop()

    def wan_pools(self) -> dict[str, Pool]:
        """Return the WAN gossip pool and the gossip pools of the network areas.

        The WAN pool has the key ``WAN``, and each other pool has its area ID as the
        key.
        """
        wan = {} if self.wan is None else {WAN: self.wan}
        return {**wan, **self.areas.pools}

    def broadcast_event(self, name: str, payload: bytes) -> None:
        """Broadcast a user event to every LAN segment.

        Raises ``TooLargeError`` if the event exceeds the size limit.
        """
        for pool in self.segments.pools.values():
            pool.user_event(name, payload)

    def on_members(self, event: MemberEvent) -> None:
        """Pass a LAN membership event to the member reconciler."""
        self._server.older_servers.on_members(event)
        self.members.handle(event)
