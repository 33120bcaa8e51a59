"""The servers to which agentless proxies can connect, and each server's share."""

from __future__ import annotations

import math

from pyconsul.agent.cluster.pools import Pools
from pyconsul.agent.dataplane.messages import ListedServer
from pyconsul.calls.cache import Signal
from pyconsul.serf.consul import server_info, wan_name
from pyconsul.serf.member import Status
from pyconsul.state.store import StateStore

_MARGIN_PERCENT = 10
"""How far a server can exceed an equal share, so that proxies do not keep moving."""


class GrpcServers:
    """The live servers of this datacenter that have a gRPC port.

    The list comes from gossip, so it also changes while there is no leader.
    """

    def __init__(self, pools: Pools, state: StateStore) -> None:
        self._pools = pools
        self._state = state
        self._listed: dict[bool, list[ListedServer]] = {}
        self.version = Signal()
        """Fires when the list might have changed, and is then replaced."""

    def on_members(self) -> None:
        """Handle a membership event about a server."""
        self._listed.clear()
        outdated, self.version = self.version, Signal()
        outdated.fire()

    def listed(self, *, wan: bool = False) -> list[ListedServer]:
        """Return the servers by ID, with their LAN or WAN addresses."""
        if wan not in self._listed:
            self._listed[wan] = sorted(self._find(wan))
        return self._listed[wan]

    def _find(self, wan: bool) -> list[ListedServer]:
        servers: list[ListedServer] = []
        wan_pool = self._pools.wan if wan else None
        for member in self._pools.lan.servers():
            info = server_info(member)
            has_port = "grpc_port" in member.tags or "grpc_tls_port" in member.tags
            if info is None or info.status is not Status.ALIVE or not has_port:
                continue
            remote = wan_pool and wan_pool.member(wan_name(info.name, info.datacenter))
            version = ".".join(map(str, info.build))
            servers.append(ListedServer(info.id, (remote or member).host, version))
        return servers

    def share(self) -> float:
        """Return how many xDS streams of agentless proxies this server should keep."""
        servers = len(self.listed())
        if servers < 2:
            return math.inf
        proxies = self._state.agentless_proxies()
        return max(1, math.ceil(proxies * (100 + _MARGIN_PERCENT) / (100 * servers)))
