"""A client agent's half: it answers everything by asking servers."""

from __future__ import annotations

import contextlib
import math
from asyncio import Future
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from pyconsul.acl.authorizer import Authorizer
from pyconsul.agent.metrics.collectors import Collectors
from pyconsul.agent.metrics.registry import Metrics
from pyconsul.agent.tls_files import AgentTls
from pyconsul.calls.acl_cache import AclCacheSettings, CachingAclResolver
from pyconsul.calls.forwarding import RpcTimeouts
from pyconsul.config.model import AgentConfig
from pyconsul.endpoints.leader.gossip_pools import server_of
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.net.rpc.client_caller import ClientCaller
from pyconsul.net.rpc.pool import RpcPool
from pyconsul.net.rpc.snapshots import SnapshotClient
from pyconsul.net.snapshot_routing import ClientSnapshots
from pyconsul.serf.member import MemberEvent, Status
from pyconsul.types.durations import SECOND
from pyconsul.types.messages import Caller

if TYPE_CHECKING:
    from pyconsul.agent.cluster.pools import Pools


def call_times(config: AgentConfig) -> RpcTimeouts:
    """Return how long this agent waits for answers of servers."""
    return RpcTimeouts(
        config.default_query_time / SECOND,
        config.max_query_time / SECOND,
        config.limits.rpc_client_timeout / SECOND,
    )


def _rate(config: AgentConfig) -> float:
    rate = config.limits.rpc_rate
    return rate if rate >= 0 else math.inf


def asked_settings(config: AgentConfig) -> AclCacheSettings:
    """Return what ``acl`` says of rights that other servers know."""
    return AclCacheSettings(
        opens=config.acl_default_policy == "allow",
        down_policy=config.acl_down_policy,
        token_ttl_s=config.acl_token_ttl / SECOND,
    )


class ClientDelegate:
    """``Side`` of a client agent."""

    def __init__(self, config: AgentConfig, pools: Pools, own: AgentTls) -> None:
        self._datacenter = config.datacenter
        tls = own.outgoing()
        self.rpc_pool = RpcPool(datacenter=config.datacenter, tls=tls)
        own.on_change.append(self.rpc_pool.renew)
        self.caller = ClientCaller(
            self.rpc_pool,
            hold_s=config.performance.rpc_hold_timeout / SECOND,
            rate=_rate(config),
            burst=config.limits.rpc_max_burst,
            nodes=pools.alive,
            times=call_times(config),
            datacenter=config.datacenter,
        )
        self.snapshots = ClientSnapshots(
            self.caller.servers, SnapshotClient(datacenter=config.datacenter, tls=tls)
        )
        settings = asked_settings(config)
        self._rights = CachingAclResolver(self.caller, config.datacenter, settings)
        self.on_server = self.caller.on_server
        self.on_leader_change: list[Callable[[bool], None]] = []
        self.signs_agents = False

    def rights(self, token: str) -> Authorizer | Future[Authorizer]:
        """Return what a token may do; raises ``PermissionDeniedError``."""
        return self._rights.rights(token)

    def copy_with(self, secret: str) -> None:
        """Servers copy."""

    def use_known(self, known: Mapping[str, Authorizer]) -> None:
        """Take tokens whose rights are known here, whatever servers say."""
        self._rights.known = known

    def server_addresses(self) -> Sequence[str]:
        """Return the servers it asks."""
        return self.caller.servers.addresses

    def leads(self) -> bool:
        """Whether it leads: never."""
        return False

    def may_keep(self) -> bool:
        """Whether answers may be given again: servers alone know that."""
        return False

    def kept_contact_ms(self) -> int:
        """Age of stale answers that may be given again: none may."""
        return -1

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        """Return what it adds to the groups of ``info``."""
        return {"consul": {"known_servers": str(len(self.caller.servers))}}

    def measured(self, rooms: Collectors) -> Caller:
        """Measure how many servers could be asked."""

        def collect(metrics: Metrics) -> None:
            metrics.gauge("client.known_servers", len(self.caller.servers))

        rooms.collectors.append(collect)
        return rooms.metered(self.caller, "client.rpc")

    def reconfigure(self, config: AgentConfig) -> None:
        """Take new limits (reload)."""
        limits = config.limits
        self.caller.reconfigure(rate=_rate(config), burst=limits.rpc_max_burst)
        self.caller.times.answer_s = limits.rpc_client_timeout / SECOND

    async def hand_over(self) -> None:
        """Do nothing: it leads nobody."""

    async def drain(self) -> None:
        """Do nothing: nobody asks it."""

    async def listen(self, closing: contextlib.AsyncExitStack) -> None:
        """Do nothing: it has no RPC port."""

    async def start(self, closing: contextlib.AsyncExitStack) -> None:
        """Begin to rebalance."""
        self.caller.start()
        closing.push_async_callback(self.rpc_pool.close)
        closing.callback(self.caller.stop)

    def on_datacenters(self, event: MemberEvent) -> None:
        """A client is in no WAN pool."""

    def area_pools(self) -> Iterable[GossipPool]:
        """A client is in no network area."""
        return ()

    def on_members(self, event: MemberEvent) -> None:
        """Members of the LAN pool changed."""
        for member in event.members:
            server = server_of(member, self._datacenter)
            if server is None:
                continue
            if member.status is Status.ALIVE and event.kind in ("join", "update"):
                self.caller.add_server(server.name, server.address)
            elif event.kind in ("leave", "failed", "reap"):
                self.caller.remove_server(server.name)
