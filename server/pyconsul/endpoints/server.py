"""A server's endpoints behind the one ``call`` (``docs/design/calls.md``).

Every request passes the same gates in the same order: the method exists, the
datacenter is ours, somebody leads (or stale is allowed), the token resolves,
and a read's result is waited for where the caller blocks. What this server
cannot answer goes by ``routed`` (``calls/forwarding.py``) to the leader, or waits
there until one is known; requests for other datacenters leave in one place,
``_elsewhere``.

No request circles between two servers that each take the other for the
leader: both would have to know a leader of a later term than the other does,
so every hop needs an election. To itself a server never forwards.
"""

from __future__ import annotations

import asyncio
import time
from asyncio import Future
from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any, Protocol, TypeVar, cast

import msgspec

from pyconsul.acl import denial_log
from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.resolver import OpenResolver, Resolver
from pyconsul.calls.acl_cache import CachingAclResolver
from pyconsul.calls.blocking import BlockingQueries
from pyconsul.calls.coalescing import ReadCoalescer
from pyconsul.calls.forwarding import ForwardedCall, ForwardedCalls, RpcTimeouts
from pyconsul.calls.rate_limit import RequestLimiter
from pyconsul.calls.read_index import ReadIndexBatcher
from pyconsul.endpoints import (
    auto_config,
    catalog,
    changes,
    coordinate,
    disabled,
    health,
    internal,
    kvs,
    operator,
    prepared_query,
    session,
    status,
    topology,
    txn,
)
from pyconsul.endpoints.acl import auth_methods as acl_methods
from pyconsul.endpoints.acl import authorize as acl_questions
from pyconsul.endpoints.acl import bootstrap as acl_founding
from pyconsul.endpoints.acl import legacy as acl_old_tokens
from pyconsul.endpoints.acl import login as acl_logins
from pyconsul.endpoints.acl import policies as acl_policies
from pyconsul.endpoints.acl import replication_status as acl_replicated
from pyconsul.endpoints.acl import secondary as acl_secondary
from pyconsul.endpoints.acl import tokens as acl_tokens
from pyconsul.endpoints.acl.leader_lookup import LeaderTokenLookup
from pyconsul.endpoints.acl.replication import (
    PolicyReplicator,
    RoleReplicator,
    TokenReplicator,
)
from pyconsul.endpoints.acl.resolver import TokenResolver, accessor_of, rights_cells
from pyconsul.endpoints.authmethod.jwks import JwksCache
from pyconsul.endpoints.change_history import History
from pyconsul.endpoints.connect import (
    ca,
    config_entry,
    discovery_chain,
    intention,
    intention_apply,
    service_config,
)
from pyconsul.endpoints.connect.ca_manager import CAManager
from pyconsul.endpoints.connect.ca_secondary import CAReplicator
from pyconsul.endpoints.connect.ca_signer import LeafSigner
from pyconsul.endpoints.connect.intention_migration import IntentionMigration
from pyconsul.endpoints.context import Log, ServerOptions
from pyconsul.endpoints.coordinate import CoordinateBatches
from pyconsul.endpoints.federation import areas, federation_state
from pyconsul.endpoints.federation.gateway_sync import GatewaySync
from pyconsul.endpoints.federation.replication import Replication, Replicator
from pyconsul.endpoints.leader.cluster_tasks import ClusterTasks
from pyconsul.endpoints.leader.session_ttl import SessionTimers
from pyconsul.endpoints.leader.tombstone_gc import TombstoneReaper
from pyconsul.endpoints.lock_delay import LockDelays
from pyconsul.lib.futures import then, then_shielded
from pyconsul.lib.timeslice import LazyValue, run_sliced
from pyconsul.state.memdb.watch import Read
from pyconsul.state.store import StateStore
from pyconsul.types.errors import (
    NO_METHOD,
    ConsulError,
    NoPathToDatacenterError,
    PermissionDeniedError,
)
from pyconsul.types.messages import Caller, QueryOptions, Reply
from pyconsul_client.formats.host_port import join_host_port


class Forwarder(Protocol):
    """Asks another server (``net/rpc/forwarder.py``)."""

    def forward(self, method: str, args: Any, address: str) -> Future[Reply]:
        """Ask the server at ``ip:port`` once.

        A connection failure has ``sent``: whether the request can have been
        received. Cancelling the future gives the request up.
        """
        ...


class LeaderRoutine(Protocol):
    """Something only the leader does; ``start`` and ``stop`` may be repeated."""

    def start(self) -> None:
        """This server leads now."""
        ...

    def stop(self) -> None:
        """Another server leads, or this one ends."""
        ...


T = TypeVar("T")
Judged = Callable[["Server", Any, Authorizer], T]
ReadHandler = Callable[["Server", Any, Authorizer], Read]
QueryHandler = Callable[["Server", Any, Authorizer], "Reply | Future[Reply]"]
WriteHandler = Callable[["Server", Any, Authorizer], "Reply | Future[Reply]"]

READS: dict[str, ReadHandler] = {
    **acl_methods.READS,
    **acl_old_tokens.READS,
    **acl_policies.READS,
    **acl_questions.READS,
    **acl_replicated.READS,
    **acl_tokens.READS,
    **catalog.READS,
    **changes.READS,
    **config_entry.READS,
    **ca.READS,
    **coordinate.READS,
    **discovery_chain.READS,
    **federation_state.READS,
    **health.READS,
    **intention.READS,
    **internal.READS,
    **kvs.READS,
    **operator.READS,
    **prepared_query.READS,
    **service_config.READS,
    **session.READS,
    **topology.READS,
}
WRITES: dict[str, WriteHandler] = {
    **acl_founding.WRITES,
    **acl_logins.WRITES,
    **acl_methods.WRITES,
    **acl_old_tokens.WRITES,
    **acl_policies.WRITES,
    **acl_tokens.WRITES,
    **auto_config.WRITES,
    **catalog.WRITES,
    **config_entry.WRITES,
    **ca.WRITES,
    **coordinate.WRITES,
    **federation_state.WRITES,
    **intention_apply.WRITES,
    **kvs.WRITES,
    **operator.WRITES,
    **prepared_query.WRITES,
    **session.WRITES,
    **txn.WRITES,
}
QUERIES: dict[str, QueryHandler] = {**prepared_query.QUERIES, **txn.QUERIES}
"""Consistent as reads are, but they never block."""
LOCAL: dict[str, WriteHandler] = {
    **acl_questions.LOCAL,
    **areas.LOCAL,
    **status.LOCAL,
    **internal.LOCAL,
    **catalog.LOCAL,
    **coordinate.LOCAL,
    **operator.LOCAL,
    **disabled.LOCAL,
}
"""Answered by any server from what it knows, leader or not."""
OF_PRIMARY = (
    config_entry.OF_PRIMARY
    | intention_apply.OF_PRIMARY
    | acl_old_tokens.READS.keys()
    | acl_old_tokens.WRITES.keys()
    | acl_policies.WRITES.keys()
    | federation_state.OF_PRIMARY
)
"""Answered in the primary datacenter, whichever a request names."""
# New nouns: import above, then one line in each table they have.

_LISTS = kvs.READS.keys() - {"KVS.Get"} | {"ACL.TokenList"}
"""Reads whose value may be ``LazyValue``."""

_BY_STATE = (READS.keys() | QUERIES.keys()) - operator.READS.keys()
"""Reads whose answer is in the replicated state, whichever server has it."""


_FOR_ALL = frozenset(
    (
        "ACL.BootstrapTokens",
        "ACL.Get",
        "ACL.Login",
        "ACL.ReplicationStatus",
        "Catalog.ListDatacenters",
        "ConnectCA.Roots",
        "Coordinate.ListDatacenters",
    )
)
"""They answer whoever asks, also with a token that is over or was never one."""

_BY_TOKEN = frozenset((*acl_tokens.WRITES.values(), *acl_logins.WRITES.values()))
"""Writes that also ask whose token it is."""


class Server:
    """Implements ``Caller`` over the log and the state of this server."""

    def __init__(
        self,
        log: Log,
        state: StateStore,
        options: ServerOptions,
        *,
        random: Random | None = None,
        resolver: Resolver | None = None,
        forwarder: Forwarder | None = None,
        times: RpcTimeouts | None = None,
    ) -> None:
        random = random or Random()
        self.log = log
        self.state = state
        self.options = options
        self._primary = options.primary_datacenter or options.datacenter
        self._is_secondary = self._primary != options.datacenter
        self.resolver: Resolver = resolver or self._resolver()
        self.blocking = BlockingQueries(
            random,
            default_query_time_s=options.default_query_time_s,
            max_query_time_s=options.max_query_time_s,
        )
        self.forwarder = forwarder
        """How the leader is asked; may be set at any time."""
        self.wan: Caller | None = None
        """Answers requests for other datacenters; may be set at any time."""
        self.address = join_host_port(options.address, options.server_port)
        hold_s = options.rpc_hold_timeout_s
        times = times or RpcTimeouts(
            options.default_query_time_s, options.max_query_time_s
        )
        self.routed = ForwardedCalls(_LeaderTarget(self), random, hold_s, times)
        self.limiter = RequestLimiter(options.request_limits)
        self.shared = ReadCoalescer(self._start_read, random, hold_s, times)
        self.follower_reads = ReadIndexBatcher(
            self.ask_leader, self._answer, self.shared.call, self._applied_index
        )
        self.lock_delays = LockDelays(self.now)
        self.key_sets = JwksCache()
        self.session_timers = SessionTimers(self)
        self.tombstones = TombstoneReaper(self)
        self.cluster = ClusterTasks(self)
        self.coordinates = CoordinateBatches(self)
        self.authority = CAManager(self)
        self.signing = LeafSigner(self, self.authority)
        self.intentions = IntentionMigration(self)
        self.replication = Replication(self, self._copied())
        self.gateways = GatewaySync(self)
        self.duties: list[LeaderRoutine] = [
            self.tombstones,
            self.cluster,
            self.replication,
            acl_founding.AclInitializer(self),
            self.authority,
            self.intentions,
            self.gateways,
        ]
        """What only the leader does; more may be added before the log starts."""
        self.history = History(state, time.time_ns)
        state.on_changes = self.history.take
        state.on_session_invalidated = self._on_session_invalidated
        state.run_deferred = run_sliced
        log.on_leader_change.append(self._on_leader_change)
        log.on_leader_known.append(self._on_leader_known)

    def _resolver(self) -> Resolver:
        acl, datacenter = self.options.acl, self.options.datacenter
        if not acl.enabled:
            return OpenResolver()
        if self._primary != datacenter:
            settings = replace(acl.asked, opens=acl.opens)
            asked = CachingAclResolver(self, datacenter, settings, self._primary)
            if not acl.copies_tokens:
                return asked
            own = TokenResolver(self.state, datacenter, opens=acl.opens)
            return acl_secondary.SecondaryAclResolver(self.state, own, asked)
        resolver = TokenResolver(self.state, datacenter, opens=acl.opens)
        resolver.ask = LeaderTokenLookup(self.state, resolver, self.ask_leader).find
        return resolver

    def _copied(self) -> list[list[Replicator]]:
        """Return what is copied from the primary datacenter."""
        acl = self.options.acl
        copied: list[list[Replicator]] = [
            [config_entry.ConfigEntryReplicator(self.intentions)]
        ]
        if self.options.connect.enabled:
            copied.append([CAReplicator(self.authority)])
            copied.append([federation_state.FederationStateReplicator()])
        if acl.enabled:
            copied.append([PolicyReplicator(), RoleReplicator()])
            if acl.copies_tokens:
                copied[-1].append(TokenReplicator())
        return copied

    def now(self) -> float:
        """Seconds on the loop's monotonic clock."""
        return asyncio.get_running_loop().time()

    def call(self, method: str, args: Any) -> Reply | Future[Reply]:
        """Answer ``method``; see ``types.messages.Caller``."""
        if args.token and method in _FOR_ALL:
            args = msgspec.structs.replace(args, token="")
        if method in OF_PRIMARY:
            args = msgspec.structs.replace(args, datacenter=self._primary)
        if args.datacenter and args.datacenter != self.options.datacenter:
            return self._elsewhere(method, args)
        if self._is_secondary and self.options.acl.enabled:
            answers_itself = acl_secondary.READS.get(method)
            if answers_itself is not None and not answers_itself(self, args):
                return self._ask_primary(method, args)
        if (asking := self.resolver.prepare(args.token)) is not None:
            return then(asking, lambda _: self.call(method, args))
        log = self.log
        if self.limiter.active and method not in LOCAL:
            self.limiter.check(
                method, self.now(), writes=method in WRITES, leads=log.is_leader
            )
        if method in READS or method in QUERIES:
            if args.allow_stale:
                if log.has_leader_contact:
                    return self._answer(method, args)
            elif not args.require_consistent:
                if log.has_lease():
                    return self._answer(method, args)
                if not args.min_query_index and method in _BY_STATE:
                    return self.follower_reads.call(method, args)
            elif log.is_leader:
                confirmed = log.verify_leader()
                if confirmed.done() and confirmed.exception() is None:
                    return self._answer(method, args)
                first = then(confirmed, lambda _: self._answer(method, args))
                return self.routed.start(method, args, repeats=True, first=first)
            return self.shared.call(method, args)
        write = WRITES.get(method)
        if write is not None:
            # A lease says more than ``is_leader``: no step-down is under way.
            if log.has_lease():
                return self._write(method, write, args)
            return self.routed.start(method, args)
        local = LOCAL.get(method)
        if local is None:
            raise ConsulError(f"{NO_METHOD}{method}")
        return self._judged(method, local, args, args.token)

    def _judged(self, method: str, handler: Judged[T], args: Any, token: str) -> T:
        """Call a handler with the rights of a token; the log hears what they lack."""
        who = self.resolver.resolve(token)
        who.refused = None
        try:
            return handler(self, args, who)
        except PermissionDeniedError:
            denial_log.tell(who, f"method={method}", accessor_of(self.state, token))
            raise

    def stale_contact_ms(self) -> int:
        """Milliseconds since the leader was heard; -1 when none is known."""
        return self.log.last_contact_ms() if self.log.leader_address else -1

    def _elsewhere(self, method: str, args: Any) -> Reply | Future[Reply]:
        """Ask another datacenter, where the WAN is there."""
        if self.wan is None:
            raise NoPathToDatacenterError
        return self.wan.call(method, args)

    def _ask_primary(self, method: str, args: Any) -> Reply | Future[Reply]:
        args = msgspec.structs.replace(args, datacenter=self._primary)
        return self._elsewhere(method, args)

    def lead(self, method: str, args: Any) -> Reply | Future[Reply]:
        """Answer as the leader; without a lease a quorum must confirm that first.

        A leader that stood still may have been replaced: it would judge locks
        and renewals by what it knew then.
        """
        write = WRITES.get(method)
        if write is not None:
            if self.log.has_lease():
                return self._write(method, write, args)
            confirmed = self.log.verify_leader()
            return then_shielded(confirmed, lambda _: self._write(method, write, args))
        if args.require_consistent or not self.log.has_lease():
            confirmed = self.log.verify_leader()
            return then(confirmed, lambda _: self._answer(method, args))
        return self._answer(method, args)

    def _start_read(self, method: str, args: Any) -> Future[Reply]:
        return self.routed.start(method, args, repeats=True)

    def ask_leader(self, method: str, args: Any) -> Future[Reply] | None:
        """Ask another server once, the leader; ``None`` when none is known."""
        address = self.log.leader_address
        if self.forwarder is None or not address or address == self.address:
            return None
        return self.forwarder.forward(method, args, address)

    def _applied_index(self) -> int:
        return self.log.applied_index

    def _write(
        self, method: str, write: WriteHandler, args: Any
    ) -> Reply | Future[Reply]:
        if self._is_secondary and self.options.acl.enabled:
            writes_itself = acl_secondary.WRITES.get(method)
            if writes_itself is not None and not writes_itself(self, args):
                return self._ask_primary(method, args)
        token = args.token
        if token and write not in _BY_TOKEN:
            # A token decides, but is no part of what is replicated.
            args = msgspec.structs.replace(args, token="")
        return self._judged(method, write, args, token)

    # -- reads

    def _answer(self, method: str, args: QueryOptions) -> Reply | Future[Reply]:
        read = READS.get(method)
        if read is not None:
            return self._read(method, read, args)
        reply = self._judged(method, QUERIES[method], args, args.token)
        return then(reply, lambda reply: self._mark(reply, args))

    def _read(
        self, method: str, read: ReadHandler, args: QueryOptions
    ) -> Reply | Future[Reply]:
        reply = self.evaluate(method, read, args)
        if not args.min_query_index or reply.index > args.min_query_index:
            return _finished(reply)
        timeless = msgspec.structs.replace(args, min_query_index=0, max_query_time=0)
        key = method.encode() + b"\0" + msgspec.msgpack.encode(timeless)
        query = _Waiting(self, method, read, timeless)
        later = self.blocking.wait(
            key,
            query.evaluate,
            reply,
            args.min_query_index,
            args.max_query_time,
            None if args.allow_stale else query,
        )
        return then(later, _finished) if method in _LISTS else later

    def evaluate(self, method: str, read: ReadHandler, args: QueryOptions) -> Reply:
        """Answer a read from this server's state, as it is now."""
        found = self._judged(method, read, args, args.token)
        index, cells, keeps = found.index or 1, found.cells, found.keeps
        if self.options.acl.enabled and cells and not args.min_query_index:
            # Answers are kept until rights change, too. Who waits does not: a login
            # would have to wake everybody.
            cells = (*cells, *rights_cells(self.state))
            keeps = keeps and self.resolver.lasts(args.token)
        reply = Reply(found.value, index, cells, keeps=keeps)
        return self._mark(reply, args)

    def _mark(self, reply: Reply, args: QueryOptions) -> Reply:
        """Say how consistent the answer is."""
        if args.allow_stale:
            reply.consistency = "stale"
            reply.last_contact_ms = self.log.last_contact_ms()
            reply.known_leader = bool(self.log.leader_address)
        elif args.require_consistent:
            reply.consistency = "consistent"
        return reply

    # -- leadership

    def _on_leader_change(self, leads: bool) -> None:
        self.follower_reads.give_up()
        if leads:
            self._start_duties()
            self.routed.leave_all_but(self.address)
            self.routed.wake()
        else:
            self.blocking.hand_over_all()
            self.session_timers.stop()
            for duty in self.duties:
                duty.stop()
            self.coordinates.stop()

    def _on_leader_known(self, address: str) -> None:
        self.history.leads(address, int(self.log.stats().get("last_log_index", "0")))
        self.follower_reads.give_up()
        if address and address != self.address:
            self.routed.leave_all_but(address)
            self.routed.wake()

    def _start_duties(self) -> None:
        self.session_timers.arm_all()
        for duty in self.duties:
            duty.start()

    def _on_session_invalidated(self, invalidated: Any, keys: Any) -> None:
        self.session_timers.forget(invalidated.id)
        self.lock_delays.add(invalidated, keys)

    def on_restored(self) -> None:
        """The whole state was replaced: wake everybody, time sessions anew."""
        self.blocking.release_all()
        if self.log.is_leader:
            self._start_duties()

    def stop(self) -> None:
        """Cancel timers and answer who still waits."""
        self.session_timers.stop()
        for duty in self.duties:
            duty.stop()
        self.coordinates.stop()
        self.blocking.release_all()
        self.routed.stop()


def _finished(reply: Reply) -> Reply | Future[Reply]:
    """Return the reply once its value is made."""
    if reply.value.__class__ is not LazyValue:
        return reply

    def made(value: Any) -> Reply:
        reply.value = value
        return reply

    value: Any = reply.value.make()
    if not isinstance(value, Future):
        return made(value)
    # Others may wait for the same reply when this one gives up.
    return then_shielded(cast("Future[Any]", value), made)


class _Waiting:
    """A blocking read that waits here: ``blocking.Role`` of the leader."""

    __slots__ = ("_args", "_method", "_read", "_server")

    def __init__(
        self, server: Server, method: str, read: ReadHandler, args: QueryOptions
    ) -> None:
        self._server = server
        self._method = method
        self._read = read
        self._args = args

    def evaluate(self) -> Reply:
        """Answer from the state as it is now."""
        return self._server.evaluate(self._method, self._read, self._args)

    def may_answer(self) -> bool:
        """Return whether this server holds the leader lease."""
        return self._server.log.has_lease()

    def ask_again(self, min_index: int, left_s: float) -> Future[Reply]:
        """Ask the leader of now; without waiting if the time is over."""
        again = msgspec.structs.replace(
            self._args,
            min_query_index=min_index if left_s > 0 else 0,
            max_query_time=max(int(left_s * 1e9), 1) if left_s > 0 else 0,
        )
        return self._server.shared.call(self._method, again)


class _LeaderTarget:
    """Asks whoever leads: this server, or another by the forwarder."""

    def __init__(self, server: Server) -> None:
        self._server = server

    def send(self, call: ForwardedCall) -> Reply | Future[Reply] | None:
        """Ask the leader; ``None`` while none is known or ready."""
        server = self._server
        if server.log.is_leader:
            call.address = server.address
            return server.lead(call.method, call.args)
        call.address = server.log.leader_address
        return server.ask_leader(call.method, call.args)

    def lost(self, call: ForwardedCall) -> bool:
        """There is one leader: nobody else to ask."""
        return False
