"""The server role of an agent: Raft, the state store, endpoints and the RPC port.

``ServerDelegate`` is created before the gossip pools start, because it receives their
events. The RPC port opens first, so that agents that discover this server can reach it.
Raft starts after the pools.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import importlib
import logging
from asyncio import Future
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING

import msgspec

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.resolver import is_authenticated
from pyconsul.agent.cluster import older_recovery, session_snapshots, way_back
from pyconsul.agent.cluster.area_records import AreaRecords
from pyconsul.agent.cluster.areas import Areas
from pyconsul.agent.cluster.auto_config import auto_config_options
from pyconsul.agent.cluster.bootstrap_guard import (
    announce_cluster,
    find_existing_cluster,
)
from pyconsul.agent.cluster.client import acl_cache_settings, rpc_timeouts
from pyconsul.agent.cluster.dropped_records import report_dropped
from pyconsul.agent.cluster.first_tokens import first_tokens
from pyconsul.agent.cluster.history_file import HistoryFile
from pyconsul.agent.cluster.log_rules import LogRules
from pyconsul.agent.cluster.partitions import watch_partitions
from pyconsul.agent.metrics.calls import MeteredCaller
from pyconsul.agent.metrics.chart_sampler import ChartSampler
from pyconsul.agent.metrics.collectors import Collectors
from pyconsul.agent.metrics.peering_gauges import report_peerings
from pyconsul.agent.metrics.raft_gauges import RaftGauges
from pyconsul.agent.metrics.registry import Metrics
from pyconsul.agent.metrics.state_gauges import report_usage
from pyconsul.agent.metrics.telemetry import report_limit
from pyconsul.agent.tls_files import AgentTls
from pyconsul.calls.acl_cache import CachingAclResolver
from pyconsul.calls.rate_limit import RATE, RequestLimits
from pyconsul.config.addresses import ANY
from pyconsul.config.model import AgentConfig, Limits
from pyconsul.config.tls import issues_agent_certificates
from pyconsul.config.virtual_ips import virtual_cidr
from pyconsul.endpoints.acl.resolver import TokenResolver
from pyconsul.endpoints.acl.secondary import SecondaryAclResolver
from pyconsul.endpoints.clock_watch import watch_clocks
from pyconsul.endpoints.context import AclOptions, ConnectOptions, ServerOptions
from pyconsul.endpoints.federation.datacenters import known_datacenters
from pyconsul.endpoints.leader.bootstrap import Bootstrap
from pyconsul.endpoints.leader.gossip_pools import (
    ServerPools,
    join_host_port,
    server_of,
)
from pyconsul.endpoints.leader.lost_servers import lost_servers
from pyconsul.endpoints.server import Server
from pyconsul.lib.pem_expiry import Certificate, earliest_expiry
from pyconsul.lib.system_clock import SystemClock
from pyconsul.lib.tasks import Tasks
from pyconsul.mesh.virtual_range import parse_range
from pyconsul.net.disk.store import LogStore, MemoryStore
from pyconsul.net.disk.writer import DiskStore
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.net.peering.dialer import dial
from pyconsul.net.raft.driver import RaftDriver
from pyconsul.net.raft.hand_over import hand_over
from pyconsul.net.raft.recovery import PEERS_FILE
from pyconsul.net.raft.snapshots import SnapshotLimits
from pyconsul.net.raft.transport import RaftTransport
from pyconsul.net.rpc.forwarder import ConsulLeaderCalls, LeaderForwarder
from pyconsul.net.rpc.pool import RpcPool, RpcPoolLimits
from pyconsul.net.rpc.server import GatewayIngress, RpcServer, RpcServerLimits
from pyconsul.net.rpc.snapshots import SnapshotClient, serve_snapshots
from pyconsul.net.rpc.streaming import agent_calls, subscribe
from pyconsul.net.rpc.wan_caller import GATEWAY_LIMITS, WAN_LIMITS, WanCaller
from pyconsul.net.snapshot_routing import ServerSnapshots
from pyconsul.net.tls import OutgoingTls
from pyconsul.raft.messages import Settings
from pyconsul.serf.consul import server_info
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.state.store import StateStore
from pyconsul.state.tables.peerings import PEERINGS
from pyconsul.types.coordinates import WAN
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Caller

if TYPE_CHECKING:
    from pyconsul.agent.cluster.pools import Pools

log = logging.getLogger("server")
RESET_FILE = "acl-bootstrap-reset"
LEAVE_RAFT_S = 5.0
"""Seconds that a leaving server waits to be removed from the Raft configuration."""
_LEAVE_POLL_S = 0.05
HAND_OVER_S = 1.5
"""Seconds that a stopping leader waits for another server to take over."""
FINISH_WRITES_S = 0.9
"""Seconds that a stopping server waits for writes that are running or in transit."""
_LEADER_STOP_S = 2.8
"""The limit for a successful transfer and the wait for writes together."""


def request_limits(limits: Limits) -> RequestLimits:
    """Return the server rate limits from ``limits.request_limits``."""
    return RequestLimits(
        limits.request_limits_mode,
        limits.request_limits_read_rate,
        limits.request_limits_write_rate,
    )


def snapshot_limits(config: AgentConfig) -> SnapshotLimits:
    """Return the Raft snapshot settings of the configuration."""
    return SnapshotLimits(
        threshold=config.raft_snapshot_threshold,
        interval_s=config.raft_snapshot_interval / SECOND,
        trailing_logs=config.raft_trailing_logs,
    )


def acl_options(config: AgentConfig) -> AclOptions:
    """Return the server's ACL options from the ``acl`` configuration."""
    return AclOptions(
        enabled=config.acl_enabled,
        cache=acl_cache_settings(config),
        default_allow=config.acl_default_policy == "allow",
        default_intention=config.default_intention,
        replicates_tokens=config.acl_copies_tokens,
        key_list_policy=config.acl_key_lists,
        initial_management=config.acl_tokens.get("initial_management", ""),
        initial_tokens=tuple(first_tokens(config)),
        reset_file=str(Path(config.data_dir) / RESET_FILE) if config.data_dir else "",
    )


def connect_options(
    config: AgentConfig, server_cas: Callable[[], list[str]] = list[str]
) -> ConnectOptions:
    """Return the server's mesh options from the ``connect`` configuration."""
    connect = config.raw.get("connect", {})
    return ConnectOptions(
        enabled=config.connect_enabled,
        by_default=not (
            "enabled" in connect
            or config.dev_mode
            or issues_agent_certificates(config.raw)
        ),
        provider=connect.get("ca_provider") or ConnectOptions().provider,
        ca_config=connect.get("ca_config") or {},
        auto_encrypt_tls=issues_agent_certificates(config.raw),
        server_cas=server_cas,
        dns_domain=config.domain,
        verify_server_hostname=bool(config.raw.get("verify_server_hostname")),
    )


class ServerDelegate:
    """The server-specific part of an agent: Raft, the state store and the RPC server.

    This class implements the ``AgentDelegate`` interface.
    """

    def __init__(
        self,
        config: AgentConfig,
        pools: Pools,
        own: AgentTls,
        clock: SystemClock | None = None,
    ) -> None:
        self._config = config
        self._tls = own
        self.views = None
        self.signs_agents = issues_agent_certificates(config.raw)
        self._pools = pools
        self._peers: dict[str, Member] = {}
        """The other servers of this datacenter, including failed ones."""
        self._requests = request_limits(config.limits)
        scale = config.performance.raft_multiplier
        hold_s = config.performance.rpc_hold_timeout / SECOND
        address = join_host_port(config.advertise_addr, config.ports.server)
        tls = own.outgoing()
        acl = self._create_raft(address, scale, tls)
        self._create_endpoints(acl, scale, hold_s, tls, clock)
        everywhere = self._create_wan_caller()
        self._subscribe_to_raft()
        folder = self._create_snapshots(tls, everywhere, hold_s)
        self._create_rpc_server(folder)
        self._bootstrap = Bootstrap(
            self.driver,
            pools.lan,
            self.rpc_pool,
            datacenter=config.datacenter,
            node_id=config.node_id,
            expect=config.bootstrap_expect,
        )

    def _create_raft(self, address: str, scale: float, tls: OutgoingTls) -> AclOptions:
        """Create the state store and Raft, and return the ACL options."""
        config = self._config
        self.transport = RaftTransport(
            config.node_id, address, timeout_s=max(1.0 * scale, 1.0), tls=tls
        )
        self.state = StateStore()
        self.state.virtual_ips.range = parse_range(virtual_cidr(config))
        self.state.on_dropped = partial(report_dropped, config.data_dir)
        self._bootstraps = bool(
            config.bootstrap or config.raw.get("bootstrap", config.dev_mode)
        )
        acl = acl_options(config)  # It must see whether the Raft directory is new.
        store: LogStore = MemoryStore()
        peers_file: Path | None = None
        if config.data_dir:
            folder = Path(config.data_dir) / "raft"
            folder.mkdir(parents=True, exist_ok=True)
            store = DiskStore(
                folder, realtime=config.performance.raft_realtime_priority
            )
            peers_file = folder / PEERS_FILE
        self.driver = RaftDriver(
            store,
            self.state,
            config.node_id,
            address,
            bootstrap=self._bootstraps,
            peers_file=peers_file,
            transport=self.transport,
            settings=Settings(
                election_timeout=1.0 * scale,
                founding_spread=0.25 * scale,
                heartbeat_interval=0.15 * scale,
                lease_timeout=0.5 * scale,
            ),
            snapshot_limits=snapshot_limits(config),
        )
        return acl

    def _create_endpoints(
        self,
        acl: AclOptions,
        scale: float,
        hold_s: float,
        tls: OutgoingTls,
        clock: SystemClock | None,
    ) -> None:
        """Create the RPC methods, their connection pool and the leader's routines."""
        config, pools, own = self._config, self._pools, self._tls
        times = self._times = rpc_timeouts(config)
        self.rpc_pool = RpcPool(
            RpcPoolLimits(idle_streams=64), datacenter=config.datacenter, tls=tls
        )
        self.rpc_pool.is_consul = pools.is_consul_server
        self.areas = Areas(
            config, self.state, pools.lan.servers, self._on_other_servers, own
        )
        pools.area_pools = self.area_pools
        pools.retrying_area_pools = self.areas.retrying_pools
        self.server = Server(
            self.driver,
            self.state,
            ServerOptions(
                datacenter=config.datacenter,
                primary_datacenter=config.primary_datacenter,
                node_name=config.node_name,
                node_id=config.node_id,
                address=config.advertise_addr,
                server_port=config.ports.server,
                peering_enabled=config.peering_enabled,
                peering_import_bytes=config.limits.peering_import_bytes,
                grpc_tls_port=config.ports.grpc_tls,
                grpc_tls_is_local=all(
                    host.startswith("127.") or host.strip("[]") == "::1"
                    for host in config.grpc_tls_addrs
                ),
                version=config.version,
                acl=acl,
                connect=connect_options(config, own.server_cas),
                auto_config=auto_config_options(config, pools),
                keep_leases=config.keep_leases,
                session_ttl_min_s=config.session_ttl_min / SECOND,
                federation_sync_s=(
                    config.federation_state_anti_entropy_sync_interval / SECOND
                ),
                default_query_time_s=config.default_query_time / SECOND,
                max_query_time_s=config.max_query_time / SECOND,
                coordinate_period_s=0.1 if config.dev_mode else 5.0,
                rpc_hold_timeout_s=hold_s,
                heartbeat_s=0.15 * scale,
                autopilot=config.autopilot,
                request_limits=request_limits(config.limits),
            ),
            ServerPools(
                pools.lan, pools.wan, pools.segments, self.areas, self.rpc_pool
            ),
            forwarder=LeaderForwarder(
                self.rpc_pool,
                hold_s,
                times,
                ConsulLeaderCalls(self._tls.outgoing(), pools.is_consul_server),
            ),
            times=times,
            clock=clock,
        )
        self.server.peering.dial = dial
        self._log_rules = LogRules(
            self.driver, self.state, pools.lan, self.rpc_pool, config.datacenter
        )
        self.server.leader_routines.append(self._log_rules)
        self.server.leader_routines.append(AreaRecords(self.server, self.areas))

    def _create_wan_caller(self) -> OutgoingTls:
        """Create the caller for other datacenters, and return its TLS settings."""
        own, times = self._tls, self._times
        gateways = self._pools.gateways
        everywhere = msgspec.structs.replace(
            own.outgoing(self._names_at), gateways=gateways and gateways.dialer
        )
        self._wan_pool = RpcPool(
            GATEWAY_LIMITS if gateways else WAN_LIMITS, tls=everywhere
        )
        self.wan = self.server.wan = WanCaller(self._wan_pool, Random(), times)
        self.server.cluster.wan_remote = self._wan_pool
        self._wan_pool.on_silent = self.wan.suspect
        return everywhere

    def _subscribe_to_raft(self) -> None:
        self.driver.on_restored.extend((self.server.on_restored, _freeze))
        self.driver.on_leader_change.append(_freeze)
        # The check must precede the calls to a new leader, which can be slow at first.
        self.driver.on_leader_known.insert(0, self._on_leader_known)
        self.caller: Caller = self.server
        self.on_leader_change = self.driver.on_leader_change
        self.on_failure = self.driver.on_failure
        self.on_server: list[Callable[[], None]] = []

    def _create_snapshots(
        self, tls: OutgoingTls, everywhere: OutgoingTls, hold_s: float
    ) -> Path | None:
        """Create the routing of snapshots, and return the directory for their files."""
        config, pools = self._config, self._pools
        folder = Path(config.data_dir) if config.data_dir else None
        self.snapshots = ServerSnapshots(
            self.server,
            self.driver,
            SnapshotClient(
                datacenter=config.datacenter, tls=tls, is_consul=pools.is_consul_server
            ),
            folder=folder,
            hold_s=hold_s,
        )
        self.snapshots.remote_server = self.wan.address_in
        self.snapshots.remote_client = SnapshotClient(
            tls=everywhere, is_consul=pools.is_remote_consul_server
        )
        return folder

    def _create_rpc_server(self, folder: Path | None) -> None:
        config, own, gateways = self._config, self._tls, self._pools.gateways
        self.rpc_server = RpcServer(
            self.server,
            raft=self.transport,
            gossip=self.areas,
            snapshot=partial(
                serve_snapshots,
                self.snapshots,
                folder,
                admit_upload=self.snapshots.admit_upload,
            ),
            tls=own,
            raft_names=self._raft_names(),
            limits=RpcServerLimits(
                max_conns_per_client=config.limits.rpc_max_conns_per_client,
                handshake_timeout_s=config.limits.rpc_handshake_timeout / SECOND,
            ),
        )
        if gateways is not None:
            gateways.directory = self.server.gateways.directory
            self.rpc_server.gateways = GatewayIngress(
                own.gateway_server_context,
                config.domain.strip(".").lower(),
                gateways.transport.accept,
            )
        self.subscriptions = subscribe.Subscriptions(self.server)
        self.rpc_server.grpc_methods[subscribe.PATH] = self.subscriptions.subscribe
        self.rpc_server.grpc_methods |= agent_calls.methods(self.server)
        self.rpc_server.service.is_authenticated = partial(
            is_authenticated, self.server.resolver
        )
        self.rpc_server.is_server = self._is_server
        self.rpc_server.service.cache.has_lease = self.can_serve_cached
        self.rpc_server.service.cache.contact_ms = self.cached_contact_ms
        own.on_change.append(self._renew_tls)

    def _is_server(self, ip: str) -> bool:
        """Return whether a server of any datacenter has the IP address ``ip``."""
        peers = (peer.address for peer in self.driver.configuration.servers)
        prefix = join_host_port(ip, 0).removesuffix("0")
        return any(
            address.startswith(prefix)
            for address in (*self.driver.addresses.values(), *peers)
        ) or any(member.host == ip for member in self._pools.federated_members())

    def _raft_names(self) -> Sequence[str]:
        """Return the names that Raft peers must present in their certificates."""
        return (self._tls.names() or ()) if self._tls.verify_incoming else ()

    def _renew_tls(self) -> None:
        """Make new RPC connections use the reloaded TLS certificates.

        Calls in progress continue on their existing connections.
        """
        self.rpc_server.raft_names = self._raft_names()
        self.rpc_pool.retire_connections()
        self._wan_pool.retire_connections()

    def _advertise_tls(self) -> None:
        """Update the ``use_tls`` gossip tag to match this server's TLS configuration.

        Consul agents read the tag to decide whether to use TLS for gRPC.
        """
        wanted = {"use_tls": "1"} if self._tls.complete else {}
        for pool in (*self._pools.all(), *self.area_pools()):
            tags = pool.local_member().tags
            if ("use_tls" in tags) != self._tls.complete:
                others = {key: value for key, value in tags.items() if key != "use_tls"}
                pool.set_tags(others | wanted)

    def _names_at(self, host: str, port: int) -> Sequence[str] | None:
        """Return the certificate names to accept from another datacenter's server.

        An empty result means that the name is not verified. ``None`` means that
        outgoing connections do not use TLS.
        """
        if names := self.areas.names_at(host, port):
            return names
        if self._pools.gateways and self._pools.gateways.dialer.routes(host):
            return (host,)
        for member in self._pools.federated_members():
            info = server_info(member)
            if info is None or info.datacenter == self._config.datacenter:
                continue
            if (info.host, info.port) == (host, port):
                return self._tls.names(info.datacenter)
        return self._tls.names()

    async def listen(self, closing: contextlib.AsyncExitStack) -> None:
        """Open the server's RPC port, or raise ``StartError`` if it cannot be opened.

        The port is closed when the exit stack ``closing`` exits.
        """
        closing.push_async_callback(self.rpc_pool.close)
        if existing := await find_existing_cluster(self._config, self.rpc_pool):
            self._bootstraps = False
            self.driver.disable_bootstrap()
            self._pools.found_servers = existing
        # Other servers can ask for the log rules as soon as the port is open.
        data_dir = self._config.data_dir
        self._log_rules.open(
            Path(data_dir, "raft") if data_dir else None, bootstrap=self._bootstraps
        )
        closing.callback(self._log_rules.close)
        closing.push_async_callback(self._wan_pool.close)
        closing.callback(self.wan.stop)
        closing.push_async_callback(self.transport.close)
        if self._config.ports.server > 0:
            config = self._config
            more = {segment.bind for segment in config.segments if segment.rpc_listener}
            if config.bind_addr in ANY:
                more.clear()
            await self.rpc_server.start(
                config.bind_addr, config.ports.server, *(more - {config.bind_addr})
            )
            closing.push_async_callback(self.rpc_server.stop)

    async def start(self, closing: contextlib.AsyncExitStack) -> None:
        """Start Raft, bootstrapping and network areas; raises ``StartError``."""
        self._tls.on_change.append(self._advertise_tls)
        history_file = None
        directory = Path(self._config.data_dir, "raft")
        older_servers = self.server.older_servers
        if self._config.data_dir:
            history_file = HistoryFile(self.server, directory)
            await history_file.load()
            older_servers.expects_consul = way_back.has_consul_backup(directory)
        await self.driver.start()
        self._log_rules.on_log_loaded()
        datacenter = self._config.datacenter
        older_recovery.match_members(self.driver, self._peers.values(), datacenter)
        _freeze()
        if self._config.data_dir:
            closing.push_async_callback(way_back.save_applied, directory, self.driver)
        closing.push_async_callback(self.driver.stop)
        state = self.server.state
        closing.push_async_callback(
            session_snapshots.snapshot_at_stop, state, self.driver
        )
        closing.callback(self.server.stop)
        closing.callback(self._bootstrap.stop)
        self._bootstrap.start()
        tasks = Tasks()
        tasks.start(older_recovery.match_peers(self.driver, self.rpc_pool, datacenter))
        tasks.start(self.areas.run())
        tasks.start(watch_partitions(self._pools.lan, self._peers, self._rejoin))
        tasks.start(
            announce_cluster(
                self._config, self.rpc_pool, self._pools.lan.members, self.is_leader
            )
        )
        tasks.start(self.server.history_copies.run())
        tasks.start(watch_clocks(self.server))
        tasks.start(session_snapshots.discard_after_switch(state, self.driver))
        if self._config.connect_enabled:
            tasks.start(_import_certificates())
        if older_servers.expects_consul:
            tasks.start(way_back.watch_backup(directory, older_servers))
        if history_file is not None:
            tasks.start(history_file.run())
            closing.push_async_callback(history_file.save)
        closing.push_async_callback(tasks.stop)

    def get_authorizer(self, token: str) -> Authorizer | Future[Authorizer]:
        """Resolve a token to its authorizer; raises ``PermissionDeniedError``."""
        resolver = self.server.resolver
        return resolver.prepare(token) or resolver.resolve(token)

    def set_replication_token(self, secret: str) -> None:
        """Set the ACL token for replication from the primary datacenter."""
        self.server.replication.use_token(secret)
        self.server.gateways.token = secret

    def set_local_tokens(self, known: Mapping[str, Authorizer]) -> None:
        """Set the ACL tokens that are resolved without reading the state store.

        An example is the agent recovery token.
        """
        resolver = self.server.resolver
        if isinstance(
            resolver, TokenResolver | CachingAclResolver | SecondaryAclResolver
        ):
            resolver.local_tokens = known

    def server_addresses(self) -> Sequence[str]:
        """Return no addresses, because a server finds its peers by Raft and gossip."""
        return ()

    async def ping_server(self, timeout_s: float) -> None:
        """Do nothing, because a server handles its own calls."""

    def recent_elections(self, window_s: float) -> int:
        """Return the number of unplanned leader elections in the last seconds."""
        return self.driver.recent_elections(window_s)

    def is_leader(self) -> bool:
        """Return whether this server is the leader of its datacenter."""
        return self.driver.is_leader

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        """Return the server's additions to the ``pyconsul info`` sections."""
        return {
            "consul": {
                "bootstrap": str(self._config.bootstrap).lower(),
                "known_datacenters": str(len(known_datacenters(self.server))),
                "leader": str(self.driver.is_leader).lower(),
                "leader_addr": self.driver.leader_address,
            },
            "raft": self.driver.stats(),
        }

    def register_metrics(self, collectors: Collectors) -> tuple[Caller, MeteredCaller]:
        """Register the metrics that only servers report.

        Return the RPC caller for this agent's own calls, and the wrapper that counts
        them. On a server, they are the same object.
        """
        driver, server = self.driver, self.server
        collectors.collectors.append(
            RaftGauges(collectors.metrics, driver, self._config.data_dir)
        )
        collectors.on_interval.append(ChartSampler(server.samples))
        self._register_meters(collectors)
        service = self.rpc_server.service
        service.caller = collectors.metered(service.caller, "rpc.request")

        def collect(metrics: Metrics) -> None:
            gauge = metrics.gauge
            report_usage(metrics, self.state, server.options.datacenter)
            peerings = self.state.table(PEERINGS).all()
            report_peerings(metrics, map(server.peering.describe, peerings))
            gauge("session_ttl.active", len(server.session_timers))
            gauge(
                "rpc.queries_blocking",
                server.blocking.waiters + collectors.subscribers(),
            )
            gauge("rpc.query_groups", len(server.blocking))
            gauge("rpc.subscriptions", self.subscriptions.count)
            gauge("rpc.subscription_feeds", self.subscriptions.feed_count)
            gauge("rpc.calls_waiting", service.running)
            gauge("rpc.connections", self.rpc_server.connections)
            gauge("rpc.handshakes_waiting", self.rpc_server.waiting_handshakes)
            gauge("area.connections.outgoing", self.areas.connections)
            most = self.rpc_server.limits.max_conns_per_client
            used = self.rpc_server.max_client_connections
            report_limit(metrics, "rpc_conns_per_client", used, most)
            lost = lost_servers(server, server.cluster.autopilot.servers())
            gauge("autopilot.lost_servers", len(lost))
            if (health := server.cluster.autopilot.summary()) is not None:
                gauge("autopilot.healthy", int(health.healthy))
                gauge("autopilot.failure_tolerance", health.failure_tolerance)

        collectors.collectors.append(collect)
        metered = collectors.metered(server, "rpc.local")
        return metered, metered

    def _register_meters(self, collectors: Collectors) -> None:
        """Connect the components that count and time their own work."""
        server, service = self.server, self.rpc_server.service
        self.transport.meters = metrics = collectors.metrics
        server.cluster.members.pass_times = metrics.samples("leader.reconcile")
        server.cluster.members.member_times = metrics.samples("leader.reconcileMember")
        if isinstance(
            server.resolver, TokenResolver | CachingAclResolver | SecondaryAclResolver
        ):
            collectors.add_resolver(server.resolver.meters)
        add_total = collectors.add_total
        add_total("client.rpc", metrics.counter("rpc.local").lifetime_count)
        add_total("raft.apply", lambda: self.driver.meters.proposed)
        add_total("rpc.accept_conn", lambda: self.rpc_server.accepted)
        add_total("rpc.cross-dc", lambda: self.wan.calls)
        add_total("rpc.query", lambda: server.queries + service.cache_hits)
        add_total("rpc.rate_limit.exceeded", lambda: RATE.times)
        add_total("rpc.request", lambda: service.cache_hits)
        add_total("rpc.request_error", lambda: service.rejected)

    def ca_certificates(self) -> Iterator[Certificate]:
        """Yield the mesh CA's root and signing certificate, if this is the leader."""
        if not self.driver.is_leader:
            return
        # The mesh might be disabled, or its CA not initialized yet.
        with contextlib.suppress(ConsulError, ValueError):
            root = self.server.ca.active_root()
            yield Certificate("root", root.id, earliest_expiry(root.root_cert.encode()))
            end = earliest_expiry(self.server.ca.signer().certificate.encode())
            # An intermediate is renewed at half its life, long before its last week.
            is_root = end == root.not_after // SECOND
            yield Certificate(
                "signing", root.id, end, 0 if is_root else end - 7 * 86400
            )

    def reconfigure(self, config: AgentConfig) -> None:
        """Apply reloaded RPC limits, Raft snapshot settings, areas and gateways."""
        limits = config.limits
        self._times.reply_s = rpc_timeouts(config).reply_s
        requests = request_limits(limits)
        if requests != self._requests:
            self._requests = requests
            self.server.limiter.configure(requests)
        self.rpc_server.limits = msgspec.structs.replace(
            self.rpc_server.limits,
            max_conns_per_client=limits.rpc_max_conns_per_client,
        )
        self.driver.limit_snapshots(snapshot_limits(config))
        self.areas.reconfigure(config)
        if self._pools.gateways is not None:
            self._pools.gateways.reconfigure(config)

    def can_serve_cached(self) -> bool:
        """Return whether the HTTP API can reuse cached responses without a new read.

        This is true only while this server holds the leader lease. It is false if a
        read rate limit is configured, because every read must count against the limit.
        """
        return not self.server.limiter.limits_reads and self.driver.has_lease()

    def cached_contact_ms(self) -> int:
        """Return the ``X-Consul-LastContact`` value, in ms, for cached stale reads.

        Return -1 if stale reads must not use cached HTTP responses, because there is no
        leader or reads are rate limited.
        """
        return (
            -1 if self.server.limiter.limits_reads else self.server.stale_contact_ms()
        )

    def on_members(self, event: MemberEvent) -> None:
        """Handle a membership event of the LAN pool."""
        for member in event.members:
            server = server_of(member, self._config.datacenter)
            if server is None or event.kind in ("leave", "reap"):
                self._peers.pop(member.name, None)
            elif member.name != self._config.node_name:
                self._peers[member.name] = member
            if server is not None and server.status is Status.ALIVE:
                self.driver.addresses[server.id] = server.address
                if event.kind == "join":
                    self.areas.look_for_neighbours()
                    self.rpc_pool.check_connection(server.address)
            elif server is not None and event.kind == "failed":
                self.rpc_pool.retire_connection(server.address)
        self.server.cluster.on_members(event)
        self._bootstrap.on_members()
        older_recovery.match_members(
            self.driver, event.members, self._config.datacenter
        )

    def on_datacenters(self, event: MemberEvent) -> None:
        """Handle a membership event of the WAN pool."""
        self._on_other_servers(WAN, event)

    def area_pools(self) -> Iterable[GossipPool]:
        """Return the pools of network areas."""
        return self.areas.pools.values()

    def _on_other_servers(self, path: str, event: MemberEvent) -> None:
        """Update the list of other datacenters' servers from a membership event.

        ``path`` identifies the WAN pool or network area that reported the event. A
        server is listed once per pool, so it stays reachable while it is a member of
        any pool.
        """
        own = self._config.datacenter
        self._pools.report_datacenters()
        if event.kind == "join" and path != WAN:
            self._wan_pool.retire_connections()  # the area might require TLS
        for member in event.members:
            server = server_info(member)
            if server is None or server.datacenter == own:
                continue
            where = server.datacenter, f"{path}/{member.name}"
            if event.kind in ("leave", "reap"):
                self.wan.remove_server(*where)
            elif event.kind == "failed":
                self.wan.deprioritize_server(*where)
            elif server.status is Status.ALIVE:
                address = join_host_port(server.host, server.port)
                if path == WAN:
                    address = self._pools.wan_address(server)
                self.wan.add_server(*where, address)
                if server.datacenter == self._config.primary_datacenter:
                    self._on_primary()

    def _rejoin(self) -> None:
        """Return to gossip, because autopilot might have removed this server."""
        for name in list(self._peers):
            self._pools.lan.reconnect(name)
        for address in self.driver.addresses.values():
            self.rpc_pool.check_connection(address)

    def _on_leader_known(self, address: str) -> None:
        self.rpc_pool.check_connection(address)

    def _on_primary(self) -> None:
        """Retry replication and ACL resolution now that the primary is reachable."""
        if isinstance(self.server.resolver, CachingAclResolver | SecondaryAclResolver):
            self.server.resolver.expire_all()
        self.server.replication.retry_now()
        for callback in self.on_server:
            callback()

    async def prepare_to_leave(self) -> None:
        """Leave the network areas and transfer leadership before this server leaves."""
        await self.areas.leave()
        await hand_over(self.driver, LEAVE_RAFT_S)
        if not self.driver.is_leader:
            # Once it is removed from Raft, it could not finish a call.
            self.rpc_server.reject_calls()

    async def prepare_to_stop(self) -> None:
        """Send new calls elsewhere, transfer leadership, and finish the writes."""
        # Calls then wait for the new leader on servers that do not have to exit.
        self.rpc_server.reject_calls()
        now = asyncio.get_running_loop().time
        began, was_leader = now(), self.driver.is_leader
        if await hand_over(self.driver, HAND_OVER_S):
            timeout_s = began + _LEADER_STOP_S - now()
        else:
            timeout_s = FINISH_WRITES_S - (0.0 if was_leader else now() - began)
        await self._finish_writes(timeout_s)

    async def _finish_writes(self, timeout_s: float) -> None:
        """Wait for the writes of other agents, and for those of this agent's API."""
        draining = asyncio.ensure_future(self.rpc_server.drain(timeout_s))
        if own := self.server.forwarded_calls.writes():
            await asyncio.wait(own, timeout=timeout_s)
        await draining

    async def drain(self) -> None:
        """After leaving, wait for ``leave_drain_time`` and then for removal from Raft.

        The first wait lets client agents switch to other servers.
        """
        await asyncio.sleep(self._config.performance.leave_drain_time / SECOND)
        await self._wait_for_removal()
        await self._finish_writes(FINISH_WRITES_S)

    async def _wait_for_removal(self) -> None:
        if len(self.driver.configuration.servers) < 2:
            return
        for _ in range(int(LEAVE_RAFT_S / _LEAVE_POLL_S)):
            if self.driver.configuration.get(self._config.node_id) is None:
                return
            await asyncio.sleep(_LEAVE_POLL_S)
        log.warning("failed to leave raft configuration gracefully, timeout")


async def _import_certificates() -> None:
    """Import the CA's library after the start, and before a request has to wait for it.

    The import takes 60 ms, and pip can replace the files of a server that runs.
    """
    await asyncio.sleep(1)
    await asyncio.to_thread(importlib.import_module, "pyconsul.mesh.certificates")


def _freeze(leads: bool = True) -> None:
    """Exclude all existing Python objects from cyclic garbage collection.

    Scanning the state store's long-lived objects would stall the event loop. Reference
    counting still frees them.

    The function is also a callback for leadership changes. ``leads`` is true if this
    server is now the leader. If ``leads`` is false, the function does nothing.
    """
    if leads:
        gc.freeze()
