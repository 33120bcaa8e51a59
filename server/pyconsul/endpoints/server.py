"""The server's RPC dispatcher, which serves each RPC call or forwards it.

Every request passes these checks in order:

1. The method exists.
2. The request is for the local datacenter.
3. There is a leader, or the request allows stale reads.
4. The ACL token resolves.

A blocking query then waits for its data to change. A request that this server cannot
serve is forwarded to the leader, or held until a leader is known;
``calls/forwarding.py`` implements that. ``Server.forward_to_datacenter`` sends all
requests for other datacenters.

Forwarding cannot loop between two servers that each consider the other the leader. Each
would have to know a leader from a later term than the other, so every hop would need an
election. A server never forwards to itself.

``docs/design/calls.md`` describes the RPC interface.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
from asyncio import Future
from collections.abc import AsyncGenerator, Callable
from functools import partial
from random import Random
from typing import Any, Protocol, cast

import msgspec

from pyconsul.acl import denial_log
from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.denials import describe_denial, names_in
from pyconsul.acl.resolver import (
    AllowAllResolver,
    Resolver,
    is_anonymous,
    permissions_digest,
)
from pyconsul.calls.acl_cache import CachingAclResolver
from pyconsul.calls.blocking import BlockingQueries
from pyconsul.calls.coalescing import ReadCoalescer
from pyconsul.calls.forwarding import ForwardedCall, ForwardedCalls, RpcTimeouts
from pyconsul.calls.method_spec import Flag, Kind
from pyconsul.calls.methods import (
    LEADER_ONLY_READS,
    METHODS,
    READ_METHODS,
    method_names,
)
from pyconsul.calls.rate_limit import RequestLimiter
from pyconsul.calls.read_index import ReadIndexBatcher
from pyconsul.endpoints import (
    auto_config,
    catalog,
    coordinate,
    disabled,
    health,
    internal,
    kvs,
    operator,
    prepared_query,
    proxy_reads,
    session,
    status,
    topology,
    txn,
)
from pyconsul.endpoints.acl import auth_methods as acl_methods
from pyconsul.endpoints.acl import authorize as acl_authorize
from pyconsul.endpoints.acl import bootstrap as acl_bootstrap
from pyconsul.endpoints.acl import legacy as acl_legacy
from pyconsul.endpoints.acl import login as acl_logins
from pyconsul.endpoints.acl import oidc_login
from pyconsul.endpoints.acl import policies as acl_policies
from pyconsul.endpoints.acl import replication_status as acl_replication_status
from pyconsul.endpoints.acl import secondary as acl_secondary
from pyconsul.endpoints.acl import tokens as acl_tokens
from pyconsul.endpoints.acl.expiry import TokenReaper
from pyconsul.endpoints.acl.leader_lookup import LeaderTokenLookup
from pyconsul.endpoints.acl.replication import (
    PolicyReplicator,
    RoleReplicator,
    TokenReplicator,
)
from pyconsul.endpoints.acl.resolver import TokenResolver
from pyconsul.endpoints.advice import handlers as advice
from pyconsul.endpoints.advice.recording import Recording
from pyconsul.endpoints.authmethod.jwks import JwksCache
from pyconsul.endpoints.authmethod.oidc_provider import OidcProviders
from pyconsul.endpoints.connect import (
    ca,
    config_entry,
    discovery_chain,
    intention,
    intention_apply,
    manual_virtual_ips,
    service_config,
)
from pyconsul.endpoints.connect.api_gateway_status import APIGatewayStatus
from pyconsul.endpoints.connect.ca_manager import CAManager
from pyconsul.endpoints.connect.ca_secondary import CAReplicator
from pyconsul.endpoints.connect.ca_signer import LeafSigner
from pyconsul.endpoints.connect.intention_migration import IntentionMigration
from pyconsul.endpoints.connect.rebuilt_primary import reject_rebuilt_primary
from pyconsul.endpoints.context import Log, ServerOptions
from pyconsul.endpoints.coordinate import CoordinateBatches
from pyconsul.endpoints.federation import areas, federation_state, identities, keyring
from pyconsul.endpoints.federation.gateway_sync import GatewaySync
from pyconsul.endpoints.federation.replication import Replication, Replicator
from pyconsul.endpoints.history import charts
from pyconsul.endpoints.history import copies as history_copies
from pyconsul.endpoints.history import reads as history_reads
from pyconsul.endpoints.kv import history as kv_history
from pyconsul.endpoints.kv.expiry import KeyExpiry
from pyconsul.endpoints.leader.cluster_tasks import ClusterTasks
from pyconsul.endpoints.leader.datacenter_id import DatacenterIdInitializer
from pyconsul.endpoints.leader.gossip_pools import ServerPools
from pyconsul.endpoints.leader.session_ttl import SessionTimers
from pyconsul.endpoints.leader.tombstone_gc import TombstoneReaper
from pyconsul.endpoints.lock_delay import LockDelays
from pyconsul.endpoints.newer_fields import check_call
from pyconsul.endpoints.overrides import handlers as overrides
from pyconsul.endpoints.peering import handlers as peering
from pyconsul.endpoints.peering.manager import PeeringManager
from pyconsul.endpoints.pending_writes import PendingWrites
from pyconsul.endpoints.server_features import OlderServers
from pyconsul.endpoints.virtual_ip_allocator import VirtualIPAllocator
from pyconsul.lib.cluster_clock import ClusterClock
from pyconsul.lib.futures import then, then_shielded
from pyconsul.lib.operations import OperationGroup
from pyconsul.lib.request_queue import request_queue
from pyconsul.lib.system_clock import SystemClock
from pyconsul.lib.timeslice import LazyFilter, LazyValue, run_sliced
from pyconsul.state.memdb.watch import Read
from pyconsul.state.store import StateStore
from pyconsul.timeline.history import ChangeHistory
from pyconsul.timeline.samples import Samples
from pyconsul.types.durations import MILLISECOND, SECOND
from pyconsul.types.errors import (
    UNKNOWN_METHOD_PREFIX,
    ConsulError,
    NoLeaderError,
    NoPathToDatacenterError,
    PermissionDeniedError,
    is_unknown_method,
)
from pyconsul.types.messages import Caller, QueryOptions, Reply
from pyconsul_support.formats.host_port import join_host_port


class Forwarder(Protocol):
    """The interface for forwarding RPC calls to another server.

    ``net/rpc/forwarder.py`` implements it.
    """

    def forward(self, method: str, args: Any, address: str) -> Future[Reply]:
        """Send one call to the server at ``ip:port``, without retries.

        A connection error has a ``sent`` attribute, which is true if the server may
        have received the request. Cancelling the future abandons the request.
        """
        ...


class LeaderRoutine(Protocol):
    """A background task that runs only while this server is the Raft leader.

    It is safe to call ``start`` or ``stop`` more than once.
    """

    def start(self) -> None:
        """Start the routine after this server becomes leader."""
        ...

    def stop(self) -> None:
        """Stop the routine when this server loses leadership or shuts down."""
        ...


type Handler[T] = Callable[[Server, Any, Authorizer], T]
ReadHandler = Callable[["Server", Any, Authorizer], Read]
QueryHandler = Callable[["Server", Any, Authorizer], "Reply | Future[Reply]"]
WriteHandler = Callable[["Server", Any, Authorizer], "Reply | Future[Reply]"]

_HANDLERS: dict[str, Any] = {
    **acl_authorize.HANDLERS,
    **acl_bootstrap.HANDLERS,
    **acl_legacy.HANDLERS,
    **acl_logins.HANDLERS,
    **oidc_login.HANDLERS,
    **acl_methods.HANDLERS,
    **acl_policies.HANDLERS,
    **acl_replication_status.HANDLERS,
    **acl_tokens.HANDLERS,
    **advice.HANDLERS,
    **areas.HANDLERS,
    **keyring.HANDLERS,
    **auto_config.HANDLERS,
    **ca.HANDLERS,
    **catalog.HANDLERS,
    **history_reads.HANDLERS,
    **charts.HANDLERS,
    **identities.HANDLERS,
    **config_entry.HANDLERS,
    **coordinate.HANDLERS,
    **disabled.HANDLERS,
    **discovery_chain.HANDLERS,
    **federation_state.HANDLERS,
    **health.HANDLERS,
    **history_copies.HANDLERS,
    **intention.HANDLERS,
    **intention_apply.HANDLERS,
    **internal.HANDLERS,
    **kv_history.HANDLERS,
    **kvs.HANDLERS,
    **manual_virtual_ips.HANDLERS,
    **operator.HANDLERS,
    **overrides.HANDLERS,
    **peering.HANDLERS,
    **prepared_query.HANDLERS,
    **service_config.HANDLERS,
    **session.HANDLERS,
    **status.HANDLERS,
    **topology.HANDLERS,
    **proxy_reads.HANDLERS,
    **txn.HANDLERS,
}
assert _HANDLERS.keys() == METHODS.keys(), _HANDLERS.keys() ^ METHODS.keys()


def _handlers(names: frozenset[str]) -> dict[str, Any]:
    return {name: _HANDLERS[name] for name in names}


_LOCAL_METHODS = method_names(flag=Flag.LOCAL)
_NON_BLOCKING = method_names(flag=Flag.NON_BLOCKING)
LOCAL: dict[str, WriteHandler] = _handlers(_LOCAL_METHODS)
QUERIES: dict[str, QueryHandler] = _handlers(_NON_BLOCKING)
READS: dict[str, ReadHandler] = _handlers(READ_METHODS - _LOCAL_METHODS - _NON_BLOCKING)
WRITES: dict[str, WriteHandler] = _handlers(method_names(Kind.WRITE) - _LOCAL_METHODS)
PRIMARY_ONLY = method_names(flag=Flag.PRIMARY)
_LAZY_READS = method_names(flag=Flag.LAZY)
_STATE_READS = READ_METHODS - method_names(flag=Flag.LEADER)
"""The names of the read methods that an up-to-date follower can serve."""
_TOKEN_IGNORED = method_names(flag=Flag.IGNORES_TOKEN)
_NEEDS_TOKEN = method_names(flag=Flag.READS_TOKEN)
_REPLICA_READS = READ_METHODS & {*peering.HANDLERS, *history_reads.HANDLERS}
"""The reads that a follower serves itself if its leader, such as Consul, lacks them."""

MISSED_RESTORE_WAIT = SECOND
"""The longest wait of a blocking query whose client seems to have missed a restore.

Such a query has an index from before the restore that is higher than its result's
index. The wait is not zero, so that a client that never lowers its index does not spin.
"""


class Server:
    """A ``Caller`` that serves RPC methods from this server's Raft log and state."""

    def __init__(
        self,
        log: Log,
        state: StateStore,
        options: ServerOptions,
        pools: ServerPools,
        *,
        random: Random | None = None,
        resolver: Resolver | None = None,
        forwarder: Forwarder | None = None,
        times: RpcTimeouts | None = None,
        clock: SystemClock | None = None,
    ) -> None:
        random = random or Random()
        self.clock = ClusterClock(clock or SystemClock())
        self.log = log
        self.state = state
        self.options = options
        self._primary = options.primary_datacenter or options.datacenter
        self._is_secondary = self._primary != options.datacenter
        self.stored_tokens: TokenResolver | None = None
        """Resolves the tokens in this server's own state, if it has any."""
        self.resolver: Resolver = resolver or self._resolver()
        self.blocking = BlockingQueries(
            random,
            default_query_time_s=options.default_query_time_s,
            max_query_time_s=options.max_query_time_s,
            on_timeout=self._with_current_staleness,
        )
        self.forwarder = forwarder
        """The RPC client that forwards calls to the leader.

        It can be assigned after the server was created.
        """
        self.wan: Caller | None = None
        """The RPC client that forwards calls to other datacenters.

        It can be assigned after the server was created.
        """
        self.address = join_host_port(options.address, options.server_port)
        hold_s = options.rpc_hold_timeout_s
        times = times or RpcTimeouts(
            options.default_query_time_s, options.max_query_time_s
        )
        self.forwarded_calls = ForwardedCalls(
            _LeaderTarget(self), random, hold_s, times, options.datacenter
        )
        self.limiter = RequestLimiter(options.request_limits)
        self.queries = 0
        self.read_coalescer = ReadCoalescer(self._start_read, random, hold_s, times)
        self.follower_reads = ReadIndexBatcher(
            self.call_leader,
            self._serve_confirmed,
            self.read_coalescer.call,
            lambda: log.applied_index,
        )
        self.advice: Recording | None = None
        """Records the permissions that ACL tokens use.

        The agent sets this attribute if least-privilege advice is enabled.
        """
        self.pending = PendingWrites(state)
        self.lock_delays = LockDelays(self.now)
        self.jwks_cache = JwksCache()
        self.logins = OperationGroup(
            "login", "a login failed", "auth_method", reveals="acl", lifetime="idle"
        )
        self.oidc_providers = OidcProviders()
        self.session_timers = SessionTimers(self)
        self.tombstones = TombstoneReaper(self)
        self.cluster = ClusterTasks(self, pools)
        self.older_servers = OlderServers(
            lambda: (
                member
                for pool in self.cluster.wan_pools().values()
                for member in pool.members()
            )
        )
        self.virtual_ips = VirtualIPAllocator(log, state, self.older_servers, self.now)
        self.coordinates = CoordinateBatches(self)
        self.ca = CAManager(self)
        self.leaf_signer = LeafSigner(self, self.ca)
        self.intentions = IntentionMigration(self)
        mesh = (CAReplicator(self.ca), federation_state.FederationStateReplicator())
        self.replication = Replication(
            self,
            self._replicators(),
            mesh,
            partial(reject_rebuilt_primary, self, self.ca),
        )
        self.gateways = GatewaySync(self)
        self.peering = PeeringManager(self)
        self.kv_history = kv_history.HistoryTasks(self)
        self.leader_routines: list[LeaderRoutine] = [
            DatacenterIdInitializer(self),  # It must be the first to write.
            self.tombstones,
            KeyExpiry(self),
            self.kv_history,
            self.cluster,
            self.replication,
            acl_bootstrap.AclInitializer(self),
            TokenReaper(self),
            self.ca,
            self.intentions,
            self.gateways,
            self.peering,
            APIGatewayStatus(self),
            *([self.virtual_ips] if options.connect.enabled else ()),
        ]
        """The background tasks that run while this server is the leader.

        More tasks can be added before the Raft log starts.
        """
        self.history = ChangeHistory(
            state, self.clock.now_ns, self._staleness, lambda: self.clock.is_settled
        )
        self.clock.on_jump.append(self.history.on_clock_jump)
        self.history.on_started_behind = self.clock.started_behind
        self.history_copies = history_copies.HistoryCopies(self)
        self.samples = Samples()
        state.on_changes = self.history.record
        state.on_session_invalidated = self._on_session_invalidated
        state.run_deferred = run_sliced
        log.on_leader_change.append(self._on_leader_change)
        log.on_leader_known.append(self._on_leader_known)
        log.on_lag_change.append(self.blocking.release_stale_queries)

    def _resolver(self) -> Resolver:
        acl, datacenter = self.options.acl, self.options.datacenter
        if not acl.enabled:
            return AllowAllResolver()
        if self._primary != datacenter:
            settings = msgspec.structs.replace(
                acl.cache, default_allow=acl.default_allow
            )
            remote = CachingAclResolver(self, datacenter, settings, self._primary)
            if not acl.replicates_tokens:
                return remote
            own = TokenResolver(
                self.state,
                datacenter,
                default_allow=acl.default_allow,
                now=self.clock.now_s,
            )
            self.stored_tokens = own
            return acl_secondary.SecondaryAclResolver(
                self.state, own, remote, lambda: self.log.has_leader_contact
            )
        resolver = TokenResolver(
            self.state,
            datacenter,
            default_allow=acl.default_allow,
            is_primary=True,
            now=self.clock.now_s,
        )
        resolver.lookup_remote = LeaderTokenLookup(
            self.state, resolver, self.call_leader, lambda: self.log.has_leader_contact
        ).find
        self.stored_tokens = resolver
        return resolver

    def _replicators(self) -> list[list[Replicator]]:
        """Return the replicators that copy data from the primary to a secondary
        datacenter.

        They are grouped by type of data: config entries and ACLs.
        """
        acl = self.options.acl
        groups: list[list[Replicator]] = [
            [config_entry.ConfigEntryReplicator(self.intentions)]
        ]
        if acl.enabled:
            with_tokens = acl.replicates_tokens
            groups.append([PolicyReplicator(with_tokens), RoleReplicator(with_tokens)])
            if with_tokens:
                groups[-1].append(TokenReplicator())
        return groups

    def now(self) -> float:
        """Return the event loop's monotonic time in seconds."""
        return asyncio.get_running_loop().time()

    def call(self, method: str, args: Any) -> Reply | Future[Reply]:
        """Serve or forward an RPC call; return its reply or a future of the reply."""
        if args.token and method in _TOKEN_IGNORED:
            args = msgspec.structs.replace(args, token="")
        if method in PRIMARY_ONLY:
            args = msgspec.structs.replace(args, datacenter=self._primary)
        is_remote = args.datacenter and args.datacenter != self.options.datacenter
        if is_remote and not keyring.has_arrived(args):
            return self.forward_to_datacenter(method, args)
        if self._is_secondary and self.options.acl.enabled:
            reads_locally = acl_secondary.READS.get(method)
            if reads_locally is not None and not reads_locally(self, args):
                # A server that has just started must not relay "ACL not found".
                is_early = self.stored_tokens and not self.log.has_leader_contact
                lookup = self.resolver.prepare(args.token) if is_early else None
                return then(lookup, lambda _: self._forward_to_primary(method, args))
        log = self.log
        # A restarted server can still lack the token, but it forwards the call anyway.
        needs_token = log.has_leader_contact or self._is_secondary or method in LOCAL
        if needs_token and (lookup := self.resolver.prepare(args.token)) is not None:
            return then(lookup, lambda _: self.call(method, args))
        if self.limiter.active and method not in LOCAL:
            self.limiter.check(
                method, self.now(), writes=method in WRITES, leads=log.is_leader
            )
        if method in READS or method in QUERIES:
            self.queries += 1
            if args.allow_stale:
                if method in LEADER_ONLY_READS and self._follows_a_leader():
                    args = msgspec.structs.replace(args, allow_stale=False)
                elif log.has_leader_contact and not (
                    log.is_lagging and self._leader_must_serve(args)
                ):
                    return self._serve_read(method, args)
            elif not args.require_consistent:
                if log.has_lease():
                    return self._serve_read(method, args)
                if not args.min_query_index and method in _STATE_READS:
                    return self.follower_reads.call(method, args)
            elif log.is_leader:
                confirmed = log.verify_leader()
                if confirmed.done() and confirmed.exception() is None:
                    return self._serve_read(method, args)
                first = then(confirmed, lambda _: self._serve_confirmed(method, args))
                return self.forwarded_calls.start(
                    method, args, repeats=True, first=first
                )
            return self.read_coalescer.call(method, args)
        write = WRITES.get(method)
        if write is not None:
            # Unlike ``is_leader``, a lease also means that no step-down is in progress.
            if log.has_lease():
                return self._write(method, write, args)
            return self.forwarded_calls.start(method, args)
        local = LOCAL.get(method)
        if local is None:
            raise ConsulError(f"{UNKNOWN_METHOD_PREFIX}{method}")
        return self._call_authorized(method, local, args, args.token)

    def _call_authorized[T](
        self, method: str, handler: Handler[T], args: Any, token: str
    ) -> T:
        """Call a handler with the token's authorizer, and log any permission denial."""
        authz = self.resolver.resolve(token)
        authz.last_denied, authz.read_denied = None, False
        try:
            if self.advice is None:
                result: T = handler(self, args, authz)
            else:
                result = self.advice.calls[method](handler, self, args, authz, token)
        except PermissionDeniedError as error:
            accessor = self.resolver.accessor_id(token)
            denial_log.log_denial(authz, f"method={method}", accessor)
            describe_denial(error, authz, self.resolver, token, names_in(args))
            raise
        if authz.read_denied and isinstance(result, Read | Reply):
            result.filtered = not is_anonymous(token)
        return result

    def stale_contact_ms(self) -> int:
        """Return the ``LastContact`` of stale reads, or -1 if they have no leader."""
        return self.log.staleness_ms() if self._follows_leader() else -1

    def _staleness(self) -> int | None:
        log = self.log
        return log.staleness_ms() * MILLISECOND if log.has_leader_contact else None

    def _follows_leader(self) -> bool:
        """Return the ``KnownLeader`` of stale reads, which is false while lagging."""
        return bool(self.log.leader_address) and not self.log.is_lagging

    def _follows_a_leader(self) -> bool:
        log = self.log
        return bool(log.leader_address) and not (log.is_leader or log.is_lagging)

    def _leader_must_serve(self, args: QueryOptions) -> bool:
        """Return whether a leader is known and the state exceeds ``max_stale``."""
        return bool(self.log.leader_address) and (
            0 < args.max_stale_duration < self.log.staleness_ms() * MILLISECOND
        )

    def forward_to_datacenter(self, method: str, args: Any) -> Reply | Future[Reply]:
        """Forward a call to another datacenter; fail if there is no WAN connection."""
        if self.wan is None:
            raise NoPathToDatacenterError
        check_call(self.older_servers, method, args, args.datacenter)
        return self.wan.call(method, args)

    def _forward_to_primary(self, method: str, args: Any) -> Reply | Future[Reply]:
        args = msgspec.structs.replace(args, datacenter=self._primary)
        return self.forward_to_datacenter(method, args)

    def serve_as_leader(self, method: str, args: Any) -> Reply | Future[Reply]:
        """Serve a call as the leader, first confirming leadership if there is no lease.

        A leader that was paused may have been replaced, and would otherwise decide on
        locks and session renewals from stale state.
        """
        write = WRITES.get(method)
        if write is not None:
            if self.log.has_lease():
                return self._write(method, write, args)
            confirmed = self.log.verify_leader()
            return then_shielded(confirmed, lambda _: self._write(method, write, args))
        if args.min_query_index:
            # If the query is forwarded again, it must not join its own request.
            self.read_coalescer.close_group(method, args)
        if args.require_consistent or not self.log.has_lease():
            confirmed = self.log.verify_leader()
            return then(confirmed, lambda _: self._serve_confirmed(method, args))
        return self._serve_read(method, args)

    def _start_read(self, method: str, args: Any) -> Future[Reply]:
        return self.forwarded_calls.start(method, args, repeats=True)

    def call_leader(self, method: str, args: Any) -> Future[Reply] | None:
        """Send a call to the leader; return ``None`` if no other server is leader."""
        address = self.log.leader_address
        if self.forwarder is None or not address or address == self.address:
            return None
        check_call(self.older_servers, method, args)
        reply = self.forwarder.forward(method, args, address)
        if method in _REPLICA_READS:
            return _or_locally(reply, lambda: self._serve_replica(method, args))
        return reply

    def _serve_replica(self, method: str, args: QueryOptions) -> Reply | Future[Reply]:
        stale = msgspec.structs.replace(
            args, allow_stale=True, require_consistent=False
        )
        return self._serve_read(method, stale)

    def _write(
        self, method: str, write: WriteHandler, args: Any
    ) -> Reply | Future[Reply]:
        if self._is_secondary and self.options.acl.enabled:
            writes_locally = acl_secondary.WRITES.get(method)
            if writes_locally is not None and not writes_locally(self, args):
                return self._forward_to_primary(method, args)
        check_call(self.older_servers, method, args)
        token = args.token
        if token and method not in _NEEDS_TOKEN:
            # The token authorizes the write but must not enter the Raft log.
            args = msgspec.structs.replace(args, token="")
        return self._call_authorized(method, write, args, token)

    # -- reads

    def _serve_confirmed(
        self, method: str, args: QueryOptions
    ) -> Reply | Future[Reply]:
        """Serve a read request after Raft leadership has been confirmed for it.

        Many reads can wait for the same confirmation. Serving them all together would
        block the event loop, so each read goes through the request queue again. The
        delay is safe, because it only makes the result more recent.
        """

        def serve() -> Reply | Future[Reply]:
            if args.min_query_index and not self.log.is_leader:
                # The other blocking queries have been forwarded; retry this one too.
                raise NoLeaderError
            return self._serve_read(method, args)

        return request_queue(asyncio.get_running_loop()).call(serve)

    def _serve_read(self, method: str, args: QueryOptions) -> Reply | Future[Reply]:
        read = READS.get(method)
        if read is not None:
            return self._read(method, read, args)
        reply = self._call_authorized(method, QUERIES[method], args, args.token)
        return then(reply, lambda reply: self._set_consistency(reply, args))

    def _read(
        self, method: str, read: ReadHandler, args: QueryOptions
    ) -> Reply | Future[Reply]:
        reply = self.evaluate(method, read, args, blocks=args.min_query_index > 0)
        is_due = not args.min_query_index or reply.is_newer_than(args.min_query_index)
        if is_due or reply.has_other_permissions(args):
            return _resolve_lazy(reply)
        untimed = msgspec.structs.replace(args, min_query_index=0, max_query_time=0)
        key = method.encode() + b"\0" + msgspec.msgpack.encode(untimed)
        query = _BlockingRead(self, method, read, untimed)
        wait = args.max_query_time
        if reply.index < args.min_query_index < self.log.restored_index:
            wait = min(wait or MISSED_RESTORE_WAIT, MISSED_RESTORE_WAIT)
        later = self.blocking.wait(
            key,
            query.evaluate,
            reply,
            args.min_query_index,
            wait,
            None if args.allow_stale else query,
            query.prepare if self.stored_tokens else None,
        )
        # A filter can become lazy when the result grows.
        is_lazy = (
            args.filter or method in _LAZY_READS or isinstance(reply.value, LazyValue)
        )
        return then(later, _resolve_lazy) if is_lazy else later

    def evaluate(
        self, method: str, read: ReadHandler, args: QueryOptions, *, blocks: bool
    ) -> Reply:
        """Run the RPC handler ``read`` against this server's state and build its reply.

        ``blocks`` is true for a blocking query. The reply to a blocking or cacheable
        query also watches the request's ACL token, so that the query is evaluated again
        if the token's permissions change.
        """
        token = args.token
        result = self._call_authorized(method, read, args, token)
        reply = Reply(
            result.value, result.index or 1, result.cells, cacheable=result.cacheable
        )
        if result.changed_index:
            reply.changed_index = result.changed_index
            reply.index_cells = result.index_cells
        reply.filtered = result.filtered and not is_anonymous(token)
        if self.options.acl.enabled and (result.cells or blocks):
            reply.cells = result.cells + self.resolver.cells(token)
            if blocks:
                reply.authorizer = self.resolver.resolve(token)
        if args.known_permissions:
            reply.permissions = permissions_digest(self.resolver, token)
        return self._set_consistency(reply, args)

    def _set_consistency(self, reply: Reply, args: QueryOptions) -> Reply:
        """Set the consistency mode in a reply's metadata, and return the reply.

        For a stale read, this also sets the age of the state and whether this server
        follows a leader.
        """
        if args.allow_stale:
            reply.consistency = "stale"
            reply.last_contact_ms = self.log.staleness_ms()
            reply.known_leader = self._follows_leader()
        elif args.require_consistent:
            reply.consistency = "consistent"
        return reply

    def _with_current_staleness(self, reply: Reply) -> Reply:
        """Update the staleness in the reply of a blocking query that timed out."""
        staleness = self.log.staleness_ms(), self._follows_leader()
        if staleness != (reply.last_contact_ms, reply.known_leader):
            reply = copy.copy(reply)  # Earlier requests share the original.
            reply.last_contact_ms, reply.known_leader = staleness
        return reply

    # -- leadership

    def _on_leader_change(self, leads: bool) -> None:
        self.follower_reads.cancel_check()
        if leads:
            self._start_routines()
            self.forwarded_calls.follow(self.address, self.log.was_transferred)
        else:
            self.blocking.forward_leader_queries()
            self._stop_routines()

    def _on_leader_known(self, address: str) -> None:
        stats = self.log.stats()
        servers = self.cluster.autopilot.servers().values() if address else ()
        self.history.on_leader_change(
            address,
            int(stats.get("last_log_index", "0")),
            int(stats.get("term", "0")),
            next((server.name for server in servers if server.address == address), ""),
            self.log.restored_index,
        )
        self.follower_reads.cancel_check()
        if address and address != self.address:
            self.forwarded_calls.follow(address, self.log.was_transferred)

    def _start_routines(self) -> None:
        self.session_timers.arm_all()
        for routine in self.leader_routines:
            routine.start()

    def _stop_routines(self) -> None:
        self.session_timers.stop()
        for routine in self.leader_routines:
            routine.stop()
        self.coordinates.stop()

    def _on_session_invalidated(self, invalidated: Any, keys: Any) -> None:
        self.session_timers.cancel(invalidated.id)
        self.cluster.kept_nodes.on_session_ended(invalidated)
        self.lock_delays.add(invalidated, keys)
        self.kv_history.wake()

    @contextlib.asynccontextmanager
    async def restoring(self) -> AsyncGenerator[None]:
        """Async context manager that stops leader routines during a snapshot restore.

        Otherwise a write that was prepared for the old state, such as a new CA root,
        could be applied to the restored state. ``on_restored`` restarts the routines
        after a successful restore. If the block raises an exception, a leader restarts
        them immediately.
        """
        for routine in self.leader_routines:
            routine.stop()
        try:
            async with self.ca.change_lock:
                yield
        except BaseException:
            if self.log.is_leader:
                self._start_routines()
            raise

    def on_restored(self) -> None:
        """Answer blocking queries and restart the leader routines after a restore."""
        self.history.on_snapshot(self.log.restored_index)
        self.blocking.release_all()
        if self.log.is_leader:
            self._start_routines()

    def stop(self) -> None:
        """Stop the leader routines and complete or fail all pending calls."""
        self._stop_routines()
        self.blocking.release_all()
        self.forwarded_calls.stop()


def _or_locally(
    forwarded: Future[Reply], serve: Callable[[], Reply | Future[Reply]]
) -> Future[Reply]:
    """Return the leader's reply, or that of ``serve`` if it lacks the method."""

    async def reply() -> Reply:
        try:
            return await forwarded
        except ConsulError as error:
            if not is_unknown_method(error):
                raise
        local = serve()
        return local if isinstance(local, Reply) else await local

    return asyncio.ensure_future(reply())


def _resolve_lazy(reply: Reply) -> Reply | Future[Reply]:
    """Compute the value of an RPC reply if it was deferred, and return the reply.

    A deferred value is a ``LazyValue``. If computing it takes more than one event loop
    iteration, a future of the reply is returned.
    """
    lazy = reply.value
    if not isinstance(lazy, LazyValue):
        return reply

    def made(value: Any) -> Reply:
        reply.value = value
        if isinstance(lazy, LazyFilter) and not lazy.removed_any:
            reply.filtered = False
        return reply

    value: Any = reply.value.make()
    if not isinstance(value, Future):
        return made(value)
    # Other callers may share this reply, so one cancellation must not stop the work.
    return then_shielded(cast("Future[Any]", value), made)


class _BlockingRead:
    """A blocking query that this server evaluates against its own state store.

    If this server loses leadership while the query waits, this object forwards the
    query to the new leader. It implements the ``LeaderGate`` interface for that
    purpose.
    """

    __slots__ = ("_args", "_method", "_read", "_server")

    def __init__(
        self, server: Server, method: str, read: ReadHandler, args: QueryOptions
    ) -> None:
        self._server = server
        self._method = method
        self._read = read
        self._args = args

    def evaluate(self) -> Reply:
        """Re-run the query against the current state."""
        return self._server.evaluate(self._method, self._read, self._args, blocks=True)

    def prepare(self) -> Future[Authorizer] | None:
        """Compile the token's rules in time slices, if they are large and changed."""
        tokens = self._server.stored_tokens
        return tokens.prepare_rules(self._args.token) if tokens else None

    def can_serve(self) -> bool:
        """Return whether this server holds the leader lease."""
        return self._server.log.has_lease()

    def forward(self, min_index: int, left_s: float) -> Future[Reply]:
        """Forward the blocking query to the current leader and return a future of the
        reply.

        The forwarded query waits for an index above ``min_index`` for at most
        ``left_s`` seconds. If no time is left, it is sent as a non-blocking query.
        """
        again = msgspec.structs.replace(
            self._args,
            min_query_index=min_index if left_s > 0 else 0,
            max_query_time=max(int(left_s * 1e9), 1) if left_s > 0 else 0,
        )
        return self._server.read_coalescer.call(self._method, again)


class _LeaderTarget:
    """Sends each forwarded RPC call to the current leader, which can be this server."""

    def __init__(self, server: Server) -> None:
        self._server = server

    def send(self, call: ForwardedCall) -> Reply | Future[Reply] | None:
        """Send a call to the leader, or return ``None`` if no leader is available."""
        server = self._server
        if server.log.is_leader:
            call.address = server.address
            return server.serve_as_leader(call.method, call.args)
        call.address = server.log.leader_address
        return server.call_leader(call.method, call.args)

    def lost(self, call: ForwardedCall) -> bool:
        """Return whether another server has become the leader since the attempt."""
        return self._server.log.leader_address not in ("", call.address)
