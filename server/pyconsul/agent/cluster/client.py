"""The client role of an agent, which forwards all RPC calls to servers."""

from __future__ import annotations

import contextlib
from asyncio import Future
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.resolver import AllowAllResolver
from pyconsul.agent.cluster.partitions import watch_partitions
from pyconsul.agent.metrics.calls import MeteredCaller
from pyconsul.agent.metrics.collectors import Collectors
from pyconsul.agent.metrics.registry import Metrics
from pyconsul.agent.tls_files import AgentTls
from pyconsul.calls.acl_cache import AclCacheSettings, CachingAclResolver
from pyconsul.calls.forwarding import RPC_TIMEOUT_S, RpcTimeouts
from pyconsul.calls.views.reads import ViewReads
from pyconsul.calls.views.registry import ViewRegistry
from pyconsul.config.model import AgentConfig
from pyconsul.endpoints.leader.gossip_pools import server_of
from pyconsul.lib.tasks import Tasks
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.net.rpc.client_caller import RATE, ClientCaller
from pyconsul.net.rpc.client_snapshots import ClientSnapshots
from pyconsul.net.rpc.pool import RpcPool
from pyconsul.net.rpc.snapshots import SnapshotClient
from pyconsul.net.rpc.subscriber import Subscriber
from pyconsul.serf.consul import PYCONSUL_TAG, build_version
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.types.durations import SECOND
from pyconsul.types.messages import Caller, EmptyRequest

if TYPE_CHECKING:
    from pyconsul.agent.cluster.pools import Pools


def rpc_timeouts(config: AgentConfig) -> RpcTimeouts:
    """Return the RPC timeouts from the agent configuration."""
    reply_s = config.limits.rpc_client_timeout / SECOND
    return RpcTimeouts(
        config.default_query_time / SECOND,
        config.max_query_time / SECOND,
        # A configured limit is a total, whereas the default lets a reply finish.
        reply_s if config.limits.is_rpc_client_timeout_set else RPC_TIMEOUT_S,
    )


def acl_cache_settings(config: AgentConfig) -> AclCacheSettings:
    """Return the settings for an agent's cache of ACL tokens that it looks up by RPC.

    The settings are the cache TTL, the default ACL policy, and the ``down_policy`` that
    applies while no server responds.
    """
    return AclCacheSettings(
        default_allow=config.acl_default_policy == "allow",
        down_policy=config.acl_down_policy,
        token_ttl_s=config.acl_token_ttl / SECOND,
    )


def _serves_subscriptions(member: Member) -> bool:
    """Return whether a server supports streaming subscriptions.

    All pyconsul servers do, and so does Consul 1.10 or later.
    """
    build = build_version(member.tags.get("build", "")) or (0, 0, 0)
    return PYCONSUL_TAG in member.tags or build >= (1, 10, 0)


class ClientDelegate:
    """The client-specific part of an agent, which forwards RPC calls to the servers.

    This class implements the ``AgentDelegate`` interface.
    """

    def __init__(self, config: AgentConfig, pools: Pools, own: AgentTls) -> None:
        self._datacenter = config.datacenter
        tls = own.outgoing()
        self.rpc_pool = RpcPool(datacenter=config.datacenter, tls=tls)
        self.rpc_pool.is_consul = pools.is_consul_server
        own.on_change.append(self.rpc_pool.retire_connections)
        self.caller = ClientCaller(
            self.rpc_pool,
            hold_s=config.performance.rpc_hold_timeout / SECOND,
            rate=config.limits.rpc_rate,
            burst=config.limits.rpc_max_burst,
            nodes=pools.alive,
            times=rpc_timeouts(config),
            datacenter=config.datacenter,
            has_received=self.rpc_pool.has_received,
        )
        own.on_change.append(self.caller.retry_servers)
        self.snapshots = ClientSnapshots(
            self.caller.servers,
            SnapshotClient(
                datacenter=config.datacenter, tls=tls, is_consul=pools.is_consul_server
            ),
        )
        settings = acl_cache_settings(config)
        self._resolver = CachingAclResolver(self.caller, config.datacenter, settings)
        self.resolver = self._resolver if config.acl_enabled else AllowAllResolver()
        self._subscriber = Subscriber(
            self.caller.servers, self.rpc_pool, tls, config.datacenter
        )
        own.on_change.append(self._subscriber.reconnect)
        self.caller.on_move.append(self._subscriber.reconnect)
        self._lan = pools.lan
        self._servers: dict[str, Member] = {}
        self._registry = ViewRegistry(self._subscriber, self.resolver)
        self.views: ViewReads | None = None
        if config.use_streaming_backend:
            self.views = ViewReads(
                self.caller,
                self._registry,
                self._subscriber,
                config.datacenter,
                self.caller.times,
            )
        self.on_server = self.caller.on_server
        self.on_failure: list[Callable[[], None]] = []
        self.on_leader_change: list[Callable[[bool], None]] = []
        self.signs_agents = False

    def _on_partition_end(self) -> None:
        for address in self.caller.servers.addresses:
            self.rpc_pool.check_connection(address)
        self.caller.retry_servers()
        self._subscriber.reconnect()
        for callback in self.on_server:
            callback()

    def get_authorizer(self, token: str) -> Authorizer | Future[Authorizer]:
        """Resolve a token to its authorizer; raises ``PermissionDeniedError``."""
        return self._resolver.get_authorizer(token)

    def set_replication_token(self, secret: str) -> None:
        """Do nothing, because only servers use the replication token."""

    def set_local_tokens(self, known: Mapping[str, Authorizer]) -> None:
        """Set the ACL tokens that this agent resolves without asking a server."""
        self._resolver.local_tokens = known

    @property
    def has_tokens(self) -> bool:
        """Whether the agent caches ACL tokens that a server has resolved."""
        return self._resolver.has_tokens

    @property
    def has_views(self) -> bool:
        """Whether the agent has streamed copies of service health."""
        return self._registry.has_data

    def server_addresses(self) -> Sequence[str]:
        """Return the RPC addresses of the known servers."""
        return self.caller.servers.addresses

    async def ping_server(self, timeout_s: float) -> None:
        """Ping the preferred server once; raises ``ConsulError`` without a retry."""
        if address := self.caller.servers.first:
            args = EmptyRequest()
            await self.rpc_pool.call(address, "Status.Ping", args, timeout_s=timeout_s)

    def recent_elections(self, window_s: float) -> int:
        """Return 0, because a client agent takes no part in elections."""
        return 0

    def is_leader(self) -> bool:
        """Return ``False``, because a client agent is never the leader."""
        return False

    def can_serve_cached(self) -> bool:
        """Return ``False``: a client agent does not serve cached default-mode reads.

        In the default consistency mode, only the leader can tell whether a cached HTTP
        response is still current.
        """
        return False

    def cached_contact_ms(self) -> int:
        """Return the ``X-Consul-LastContact`` value, in ms, for cached stale reads.

        A client agent builds cached HTTP responses from its streamed copies of service
        health. A result of -1 means that stale reads must not use these cached
        responses at the moment.
        """
        return -1 if self.views is None else self.views.contact_ms()

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        """Return the client's additions to the ``pyconsul info`` sections."""
        return {"consul": {"known_servers": str(len(self.caller.servers))}}

    def register_metrics(self, collectors: Collectors) -> tuple[Caller, MeteredCaller]:
        """Register the metrics that only client agents report.

        Return the agent's RPC caller, and the wrapper that counts its calls. Queries
        that are answered from a streamed copy of service health are not counted.
        """

        def collect(metrics: Metrics) -> None:
            metrics.gauge("client.known_servers", len(self.caller.servers))
            metrics.gauge("client.views", len(self._registry))
            metrics.gauge("client.view_bytes", self._registry.size_bytes)

        collectors.collectors.append(collect)
        collectors.add_total("client.rpc.exceeded", lambda: RATE.times)
        collectors.add_resolver(self._resolver.meters)
        metered = collectors.metered(self.caller, "client.rpc", all_failures=True)
        if self.views is None:
            return metered, metered
        self.views.servers = metered
        return self.views, metered

    def reconfigure(self, config: AgentConfig) -> None:
        """Apply reloaded RPC rate limits and timeouts."""
        limits = config.limits
        self.caller.reconfigure(rate=limits.rpc_rate, burst=limits.rpc_max_burst)
        self.caller.times.reply_s = rpc_timeouts(config).reply_s

    async def prepare_to_stop(self) -> None:
        """Do nothing, because a client agent is never the leader."""

    async def prepare_to_leave(self) -> None:
        """Do nothing, because a client agent has no leadership to transfer."""

    async def drain(self) -> None:
        """Do nothing, because a client agent serves no RPC requests."""

    async def listen(self, closing: contextlib.AsyncExitStack) -> None:
        """Do nothing, because a client agent has no RPC port."""

    async def start(self, closing: contextlib.AsyncExitStack) -> None:
        """Start rebalancing this client agent's RPC connections across the servers.

        The rebalancing stops when the exit stack ``closing`` exits.
        """
        self.caller.start()
        closing.push_async_callback(self.rpc_pool.close)
        closing.callback(self.caller.stop)
        closing.callback(self._registry.close_all)
        closing.push_async_callback(self._subscriber.stop)
        tasks = Tasks()
        tasks.start(watch_partitions(self._lan, self._servers, self._on_partition_end))
        closing.push_async_callback(tasks.stop)

    def on_datacenters(self, event: MemberEvent) -> None:
        """Do nothing, because a client agent is not in the WAN pool."""

    def area_pools(self) -> Iterable[GossipPool]:
        """Return no pools, because a client agent is not in any network area."""
        return ()

    def on_members(self, event: MemberEvent) -> None:
        """Update the server list from a LAN membership event."""
        self.caller.older_servers.on_members(event)
        for member in event.members:
            server = server_of(member, self._datacenter)
            if server is None:
                continue
            if member.status is Status.ALIVE and event.kind in ("join", "update"):
                self._servers[server.name] = member
                self.caller.add_server(
                    server.name, server.address, is_replica=server.read_replica
                )
                if _serves_subscriptions(member):
                    self._subscriber.add_server(server.address)
                else:
                    self._subscriber.remove_server(server.address)
            elif event.kind in ("leave", "failed", "reap"):
                self._subscriber.remove_server(server.address)
                self._servers.pop(server.name, None)
                self.caller.remove_server(server.name)
                self.rpc_pool.retire_connection(server.address)
