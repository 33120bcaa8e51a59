"""Autopilot, which keeps the set of Raft voters healthy while this server is leader.

It polls each server's Raft statistics every 2 seconds, promotes and demotes servers as
``autopilot_plan.py`` decides, and removes dead servers every 10 seconds. The other
decisions are in ``autopilot_rules.py``.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future, TimerHandle
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from pyconsul.endpoints.context import Context, Log
from pyconsul.endpoints.leader import autopilot_rules as rules
from pyconsul.endpoints.leader import intention_format
from pyconsul.endpoints.leader.autopilot_plan import Plan, plan
from pyconsul.endpoints.leader.autopilot_report import report
from pyconsul.endpoints.leader.gossip_pools import Pool, Remote, ServerMember, server_of
from pyconsul.endpoints.leader.kept_nodes import KeptNodes
from pyconsul.endpoints.leader.lost_servers import record_failures
from pyconsul.endpoints.leader.raft_membership import RaftChanges
from pyconsul.endpoints.leader.session_check_rules import select_session_rules
from pyconsul.lib.futures import log_failure
from pyconsul.lib.operations import OperationGroup
from pyconsul.lib.tasks import Tasks
from pyconsul.raft.messages import NONVOTER, VOTER, Peer
from pyconsul.serf.consul import server_info, storage_version
from pyconsul.serf.member import Status
from pyconsul.state import commands
from pyconsul.state.features import stored_features
from pyconsul.types.consul_versions import Version
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import EmptyRequest, Reply
from pyconsul.types.operator import (
    AutopilotConfig,
    AutopilotHealth,
    AutopilotSetConfigRequest,
    HealthSummary,
    RaftStats,
    ServerHealth,
    UpgradeStatus,
)

_log = logging.getLogger("server.autopilot")
HEALTH_S = 2.0
CLEANUP_S = 10.0
NEWCOMER_S = 1.0
"""Seconds between adding a server and the next removal of dead servers.

The delay gives the Raft configuration change time to commit.
"""
QUERY_RETRY_S = 2.0
STATS_TIMEOUT_S = 1.8
"""The timeout in seconds for polling a server's Raft statistics.

It is shorter than ``HEALTH_S``, so that polling rounds do not overlap.
"""
WARNING_DELAY_S = 10.0
"""Seconds before a warning is logged, which lets a new server register its metadata."""
SUMMARY_MAX_AGE_S = 15.0
"""How long a follower reports the leader's health summary; it spans three polls."""
_SMALL_CLUSTER = 3
"""The number of Raft peers below which the leader removes no peer for its own sake."""


def raft_stats(log: Log) -> RaftStats:
    """Return this server's last leader contact, last log term and last log index."""
    stats = log.stats()
    return RaftStats(
        last_contact=stats.get("last_contact", ""),
        last_term=int(stats.get("last_log_term", "0")),
        last_index=int(stats.get("last_log_index", "0")),
    )


class Autopilot:
    """The leader routine that checks server health and manages the Raft peers."""

    def __init__(
        self,
        server: Context,
        pool: Pool,
        remote: Remote | None,
    ) -> None:
        self._server = server
        self.pool = pool
        self.remote = remote
        self.wan_pools: Callable[[], Mapping[str, Pool]] = dict
        self.changes = RaftChanges(server)
        self.kept_nodes = KeptNodes(server)
        self._clock_ns: Callable[[], int] = server.clock.now_ns
        self._timers: dict[str, TimerHandle] = {}
        self._tasks = Tasks()
        self._admissions = OperationGroup(
            "raft-admission",
            "a server is kept out of Raft",
            "node",
            lifetime="owner",
            log=_log,
            level=logging.ERROR,
            reveals="node",
        )
        self._newcomers: set[str] = set()
        """The IDs of new servers that have not yet answered a ``Status.Leader`` call.

        The reply shows whether the server belongs to another cluster.
        """
        self._generation = 0
        """A counter that increases each time autopilot stops.

        Replies to requests that were sent under an earlier value are ignored.
        """
        self._started_s = 0.0
        self._round = 0
        self._stats: dict[str, RaftStats] = {}
        self._polled_at = RaftStats()
        """The leader's log position when the current polling round began.

        Followers are compared with it, so that writes during a poll are not lag.
        """
        self._health = AutopilotHealth()
        self._leader_summary: HealthSummary | None = None
        self._summary_expires_at = 0.0
        self._warnings: dict[str, float | None] = {}
        """The time at which each warning appeared, or ``None`` once it is logged."""

    # -- lifecycle and membership events

    def start(self) -> None:
        """Start autopilot's periodic health checks and its removal of dead servers.

        If the cluster has no autopilot settings yet, the agent's settings are stored.
        """
        self.stop()
        self._started_s = self._server.now()
        self._seed()
        self._poll_peers()
        self._schedule("cleanup", CLEANUP_S, self._clean_up)

    def stop(self) -> None:
        """Stop autopilot and discard its queued Raft changes and health report."""
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        self.changes.stop()
        self._newcomers.clear()
        self._admissions.forget()
        self._generation += 1
        self._tasks.cancel()
        self._round += 1
        self._stats.clear()
        self._warnings.clear()
        self._health = AutopilotHealth()

    @property
    def config(self) -> AutopilotConfig:
        """The autopilot settings in effect.

        These are the settings in the state store. Until the state store has any, the
        agent's configuration applies.
        """
        stored = self._server.state.get_autopilot_config()
        return self._server.options.autopilot if stored is None else stored

    def health(self) -> AutopilotHealth:
        """Return the latest health report of the servers.

        The report is empty until the servers have been polled once.
        """
        return self._health

    def summary(self) -> HealthSummary | None:
        """Return the leader's view of the servers' health, or ``None`` if unknown."""
        if self._health.servers:
            return HealthSummary(
                healthy=self._health.healthy,
                failure_tolerance=self._health.failure_tolerance,
            )
        is_recent = self._server.now() < self._summary_expires_at
        is_follower = not self._server.log.is_leader
        return self._leader_summary if is_recent and is_follower else None

    def on_leader_summary(self, summary: HealthSummary) -> None:
        """Store the health summary that this follower received from the leader."""
        self._leader_summary = summary
        self._summary_expires_at = self._server.now() + SUMMARY_MAX_AGE_S

    def servers(self) -> dict[str, ServerMember]:
        """Return this datacenter's servers in the LAN gossip pool, by ID."""
        datacenter = self._server.options.datacenter
        servers = (server_of(m, datacenter) for m in self.pool.servers())
        return rules.by_id([info for info in servers if info is not None])

    def add_server(self, server: ServerMember) -> None:
        """Ensure that a live server is a Raft peer with its current address."""
        if self._ensure_peer(server):
            # The new server may replace a dead one.
            self._schedule("cleanup", NEWCOMER_S, self._clean_up)

    def _ensure_peer(self, server: ServerMember) -> bool:
        """Start adding a server to Raft or updating its address, if that is needed.

        Returns whether a change was started.
        """
        configuration = self._server.log.configuration
        if not server.id or not configuration.servers:
            return False
        known = configuration.get(server.id)
        duplicate = rules.duplicate_of(configuration, server)
        if (
            server.id == self._server.options.node_id
            and len(configuration.servers) < _SMALL_CLUSTER
            and (known is None or known.address == server.address or duplicate)
        ):
            return False
        if known is None and self._is_too_old(server):
            return False
        if self._would_lose_data(server, is_peer=known is not None):
            if known is not None:
                # It was downgraded in place, and would lose the data as a leader.
                self.remove_server(server.id)
            return False
        if known is not None:
            self._prepare_for(server, is_newcomer=False)
        if duplicate is not None:
            if not rules.may_replace(configuration, duplicate):
                self._keep_out(
                    server,
                    "Preventing server addition that would require removal of too "
                    "many servers and cause cluster instability",
                )
                return False
        elif known is not None and known.address == server.address:
            return False
        if known is None and self.remote is not None:
            self._check_newcomer(server, self.remote)
        else:
            self._add(server)
        return True

    def _keep_out(self, server: ServerMember, reason: str) -> None:
        self._admissions.failed(server.name, reason, is_final=True)

    def _forget_admitted(self) -> None:
        """Stop reporting the servers that have become peers or are no longer alive."""
        if self._admissions:
            peers = self._server.log.configuration
            outside = {
                server.name
                for server in self.servers().values()
                if server.status == Status.ALIVE
                and (
                    (peer := peers.get(server.id)) is None
                    or peer.address != server.address
                    or not self.changes.is_idle
                )
            }
            self._admissions.retain(outside.__contains__)

    def _is_too_old(self, server: ServerMember) -> bool:
        """Return whether a server cannot read this cluster's snapshots, and log it."""
        older = self._server.older_servers.local.get(server.name)
        since = self._server.state.readable_since
        if older is None or storage_version(older) >= since:
            return False
        self._keep_out(
            server,
            "not adding a Raft peer that is too old to read the records restored "
            f"from a snapshot of Consul {since[0]}.{since[1]} or later; upgrade it",
        )
        return True

    def _would_lose_data(self, server: ServerMember, *, is_peer: bool) -> bool:
        """Return whether a server lacks a feature that is in use, and log it."""
        older = self._server.older_servers.behind.get(server.name)
        if older is None:
            return False
        features = stored_features(self._server.state)
        if is_peer:
            features = [feature for feature in features if not feature.keeps(older)]
        losses = {feature.loss for feature in features if feature.is_missing_on(older)}
        if losses:
            self._keep_out(
                server,
                "a server cannot be a Raft peer, because it would lose "
                f"{' and '.join(sorted(losses))}; upgrade it, or remove that data",
            )
        return bool(losses)

    def _check_newcomer(self, server: ServerMember, remote: Remote) -> None:
        """Add a new server to Raft, unless the server belongs to another cluster.

        A server that was started with ``-bootstrap`` by mistake leads its own cluster,
        and its log entries look like this cluster's entries. If that server were added,
        two leaders would share the same followers.
        """
        if server.id in self._newcomers:
            return
        try:
            reply = remote.call(
                server.address,
                "Status.Leader",
                EmptyRequest(),
                timeout_s=STATS_TIMEOUT_S,
            )
        except ConsulError as error:
            self._retry_newcomer(server, error)
            return
        self._newcomers.add(server.id)
        reply.add_done_callback(
            partial(self._on_newcomer_reply, self._generation, server)
        )

    def _on_newcomer_reply(
        self, term: int, server: ServerMember, done: Future[Reply]
    ) -> None:
        if term != self._generation:
            return  # Leadership changed since the request.
        self._newcomers.discard(server.id)
        error = None if done.cancelled() else done.exception()
        if error is not None or done.cancelled():
            self._retry_newcomer(server, error)
            return
        led_by: str = done.result().value
        if rules.is_in_other_cluster(self._server.log.configuration, server, led_by):
            # Each leader sees the other's servers, and neither knows which is right.
            size = len(self._server.log.configuration.servers)
            suspect = "this server" if size == 1 else "that server"
            self._keep_out(
                server,
                "Server belongs to another cluster, not adding Raft peer. Keep the "
                f"cluster that has your data. If {suspect} is new and has bootstrap or "
                "bootstrap_expect = 1, stop it, move its data_dir aside and start it "
                f"without that setting: leader={led_by} servers_in_this_cluster={size}",
            )
            return
        handover = self._prepare_for(server, is_newcomer=True)
        if handover is None and self._needs_snapshot(server):
            handover = self._tasks.start(self._discard_log())
        if handover is None:
            self._add(server)
        else:
            self._newcomers.add(server.id)
            handover.add_done_callback(partial(self._on_handover, term, server))

    def _needs_snapshot(self, server: ServerMember) -> bool:
        """Return whether a newcomer might misread commands that are still in the log.

        Consul 1.8 and earlier replay the log, because they can skip more commands than
        snapshot records.
        """
        older = self._server.older_servers.behind.get(server.name)
        return older is not None and (
            "nf" in older.feature_flags or older.build >= (1, 9)
        )

    async def _discard_log(self) -> None:
        await self._server.log.discard_log()

    def _prepare_for(
        self, server: ServerMember, *, is_newcomer: bool
    ) -> Future[None] | None:
        """Set the system metadata that a Consul server needs to apply the log.

        A newcomer must wait for the returned future, if there is one.
        """
        context = self._server
        select_session_rules(context, self.pool)
        if self._runs_consul(server, since=(1, 11)):
            handover = context.virtual_ips.hand_over(is_newcomer=is_newcomer)
            if handover is not None or context.state.virtual_ips.follows_consul:
                return handover
        elif not self._runs_consul(server, since=(1, 9)):
            return None
        if intention_format.uses_legacy_format(context, self.pool):
            return None
        if is_newcomer:
            return self._tasks.start(intention_format.prepare_newcomer(context))
        if not intention_format.is_format_set(context):
            proposal = context.log.propose(intention_format.SET_FORMAT)
            log_failure(proposal, _log.warning, "failed to set the intention format")
        return None

    def _runs_consul(self, server: ServerMember, *, since: Version) -> bool:
        """Return whether a server runs Consul; pyconsul 0.1 counts as Consul 1.10."""
        members = (
            member for member in self.pool.servers() if member.name == server.name
        )
        return any(
            "nf" not in info.feature_flags and info.build >= since
            for info in filter(None, map(server_info, members))
        )

    def _on_handover(self, term: int, server: ServerMember, done: Future[None]) -> None:
        if term != self._generation:
            return
        self._newcomers.discard(server.id)
        error = None if done.cancelled() else done.exception()
        if error is not None or done.cancelled():
            self._retry_newcomer(server, error)
        else:
            self._add(server)

    def _retry_newcomer(
        self, server: ServerMember, error: BaseException | None
    ) -> None:
        """Schedule another attempt to query and add a new server that did not respond.

        A starting server joins the gossip pool before it accepts RPCs.
        """
        reason = f"failed to query a new server, will retry: {error}"
        self._admissions.failed(server.name, reason)

        def retry() -> None:
            known = self.servers().get(server.id)
            if known is not None and known.status == Status.ALIVE:
                self.add_server(known)

        self._schedule(f"ask {server.id}", QUERY_RETRY_S, retry)

    def _add(self, server: ServerMember) -> None:
        configuration = self._server.log.configuration
        duplicate = rules.duplicate_of(configuration, server)
        if duplicate is not None:
            _log.info(
                "removed server with duplicate address: address=%s", server.address
            )
            self._drop(duplicate.id)
        self.changes.add(
            f"add {server.id} {server.address}",
            partial(rules.with_newcomer, server=server),
        )

    def remove_server(self, server_id: str) -> None:
        """Remove a server from the Raft configuration after it has left the cluster."""
        own = server_id == self._server.options.node_id
        if not own and self._server.log.configuration.get(server_id) is not None:
            self._drop(server_id)

    def _drop(self, server_id: str) -> None:
        self.changes.add(f"remove {server_id}", lambda c: c.without(server_id))

    # -- settings

    def _seed(self) -> None:
        """Store the agent's autopilot settings if the cluster has none yet."""
        if self._server.state.get_autopilot_config() is None:
            request = AutopilotSetConfigRequest(
                datacenter=self._server.options.datacenter,
                config=self._server.options.autopilot,
            )
            proposal = self._server.log.propose(commands.encode_autopilot(request))
            log_failure(proposal, _log.error, "failed to initialize config")

    # -- health

    def _schedule(self, name: str, delay_s: float, run: Callable[[], None]) -> None:
        old = self._timers.pop(name, None)
        if old is not None:
            old.cancel()
        loop = asyncio.get_running_loop()
        self._timers[name] = loop.call_later(delay_s, run)

    def _poll_peers(self) -> None:
        """Request Raft statistics from the other servers to update the health report.

        The report is updated when every request has succeeded or failed.
        """
        self._forget_admitted()
        select_session_rules(self._server, self.pool)
        self._schedule("health", HEALTH_S, self._poll_peers)
        self._round += 1
        self._polled_at = raft_stats(self._server.log)
        members = self.servers()
        own = self._server.options.node_id
        pending: list[tuple[str, Future[Reply]]] = []
        for peer in self._server.log.configuration.servers:
            member = members.get(peer.id)
            if peer.id == own or member is None or member.status != Status.ALIVE:
                self._stats.pop(peer.id, None)
                continue
            reply = self._request_stats(peer)
            if reply is None:
                self._stats.pop(peer.id, None)
            else:
                pending.append((peer.id, reply))
        left = {server_id for server_id, _ in pending}
        if not left:
            self._update_health()
            return
        for server_id, reply in pending:
            reply.add_done_callback(
                partial(self._on_stats, self._round, server_id, left)
            )

    def _request_stats(self, peer: Peer) -> Future[Reply] | None:
        if self.remote is None:
            return None
        try:
            return self.remote.call(
                peer.address,
                "Status.RaftStats",
                EmptyRequest(),
                timeout_s=STATS_TIMEOUT_S,
            )
        except ConsulError as error:
            _log.warning('failed to get stats: id=%s error="%s"', peer.id, error)
            return None

    def _on_stats(
        self, at: int, server_id: str, left: set[str], done: Future[Reply]
    ) -> None:
        error = None if done.cancelled() else done.exception()
        if at != self._round:
            return  # The reply belongs to an earlier round.
        if error is not None or done.cancelled():
            _log.warning('failed to get stats: id=%s error="%s"', server_id, error)
            self._stats.pop(server_id, None)
        else:
            self._stats[server_id] = done.result().value
        left.discard(server_id)
        if not left:
            self._update_health()

    def _update_health(self) -> None:
        log, members = self._server.log, self.servers()
        mine, now_ns = raft_stats(log), self._clock_ns()
        before = {server.id: server for server in self._health.servers}
        servers = [
            self._server_health(
                peer, members.get(peer.id), mine, before.get(peer.id), now_ns
            )
            for peer in log.configuration.servers
        ]
        config = self.config
        led_ns = (self._server.now() - self._started_s) * 1e9
        facts = [
            rules.observe(
                server,
                members.get(server.id),
                self._node_meta(server.id),
                config,
                now_ns,
                is_new_leader=led_ns < config.server_stabilization_time,
            )
            for server in servers
        ]
        planned = plan(facts, config)
        previous, self._health = self._health, report(servers, facts, config, planned)
        self._log_upgrade(previous)
        self._log_warnings(self._health.warnings)
        self._record_failures(members)
        # A queued change would make the plan outdated before it is applied.
        if self.changes.is_idle:
            self._apply(planned, {server.id: server for server in servers})

    def _node_meta(self, server_id: str) -> dict[str, str]:
        node = self._server.state.get_node_by_id(server_id)
        return {} if node is None else node.meta or {}

    def _log_upgrade(self, previous: AutopilotHealth) -> None:
        upgrade = self._health.upgrade
        if upgrade.status != (previous.upgrade.status or UpgradeStatus.IDLE):
            _log.info(
                "upgrade status changed: status=%s target_version=%s",
                upgrade.status,
                upgrade.target_version,
            )

    def _log_warnings(self, warnings: Sequence[str]) -> None:
        now = self._server.now()
        self._warnings = {text: self._warnings.get(text, now) for text in warnings}
        for text, since in self._warnings.items():
            if since is not None and now - since >= WARNING_DELAY_S:
                _log.warning("%s", text)
                self._warnings[text] = None

    def _server_health(
        self,
        peer: Peer,
        member: ServerMember | None,
        mine: RaftStats,
        before: ServerHealth | None,
        now_ns: int,
    ) -> ServerHealth:
        own = peer.id == self._server.options.node_id
        stats = mine if own else self._stats.get(peer.id)
        status = Status.NONE if member is None else member.status
        heartbeat_ns = int(self._server.options.heartbeat_s * 1e9)
        healthy = rules.is_healthy(
            self.config, status, stats, self._polled_at, heartbeat_ns=heartbeat_ns
        )
        since = now_ns
        if before is not None and before.healthy == healthy:
            since = before.stable_since
        seen = RaftStats(last_contact="never") if stats is None else stats
        return ServerHealth(
            id=peer.id,
            name="" if member is None else member.name,
            address=peer.address,
            serf_status=int(status),
            version="" if member is None else member.version,
            pyconsul="" if member is None else member.pyconsul,
            leader=own,
            last_contact=rules.contact_ns(seen.last_contact),
            last_term=seen.last_term,
            last_index=seen.last_index,
            healthy=healthy,
            voter=peer.suffrage == VOTER,
            stable_since=since,
        )

    # -- voters

    def _apply(self, planned: Plan, servers: dict[str, ServerHealth]) -> None:
        for verb, suffrage, ids in (
            ("Demoting", NONVOTER, planned.demote_dead),
            ("Promoting", VOTER, planned.promote),
            ("Demoting", NONVOTER, planned.demote),
        ):
            for server_id in ids:
                server = servers[server_id]
                _log.info(
                    "%s server: id=%s address=%s name=%s",
                    verb,
                    server_id,
                    server.address,
                    server.name,
                )
                self.changes.add(
                    f"{'promote' if suffrage == VOTER else 'demote'} {server_id}",
                    partial(
                        rules.with_suffrage, server_id=server_id, suffrage=suffrage
                    ),
                )
        if planned.leader:
            self._transfer_leadership(servers[planned.leader])

    def _transfer_leadership(self, server: ServerHealth) -> None:
        _log.info(
            "Transferring leadership to new server: id=%s address=%s",
            server.id,
            server.address,
        )
        try:
            self._server.log.transfer_leadership(server.id)
        except ConsulError as error:
            _log.warning('failed to transfer leadership: error="%s"', error)

    # -- dead servers

    def _record_failures(self, members: dict[str, ServerMember]) -> None:
        record_failures(self._server, members, self._health, self._clock_ns() // SECOND)

    def _clean_up(self) -> None:
        self._schedule("cleanup", CLEANUP_S, self._clean_up)
        members = self.servers()
        for member in members.values():
            if member.status == Status.ALIVE:
                self._retry(member)
        config = self.config
        if not config.cleanup_dead_servers:
            return
        # The record precedes the removal in the log, so a new leader has it too.
        self._record_failures(members)
        removals = rules.removals(
            self._server.log.configuration,
            members,
            self._server.options.node_id,
            config.min_quorum,
        )
        for server_id, reason in removals.skipped:
            _log.debug("will not remove server as %s: id=%s", reason, server_id)
        for server_id in removals.stale:
            _log.info(
                "removing Raft peer that is not a gossip member: id=%s", server_id
            )
            self._drop(server_id)
        for member in members.values():
            if member.status == Status.FAILED and member.name in removals.failed:
                # Gossip cannot tell this removal from an operator's force-leave, which
                # ends leases. The catalog must therefore record the difference first.
                marking = self.kept_nodes.keep(member.name, member.id)
                if marking is None:
                    self._remove_failed(member.name)
                else:
                    marking.add_done_callback(
                        partial(self._on_kept, self._generation, member)
                    )

    def _on_kept(self, term: int, server: ServerMember, _: Future[object]) -> None:
        current = self.servers().get(server.id)
        if (
            term == self._generation
            and self.kept_nodes.is_kept(server.name)
            and current is not None
            and current.status == Status.FAILED
        ):
            self._remove_failed(server.name)

    def _remove_failed(self, name: str) -> None:
        _log.info("Attempting removal of failed server node: name=%s", name)
        self._force_leave(self.pool, name)
        for pool in self.wan_pools().values():
            self._force_leave(pool, f"{name}.{self._server.options.datacenter}")

    def _force_leave(self, pool: Pool, name: str) -> None:
        try:
            pool.force_leave(name)
        except ConsulError as error:
            _log.error('failed to remove server: name=%s error="%s"', name, error)

    def _retry(self, member: ServerMember) -> None:
        """Add a live server that is still missing from the Raft configuration."""
        if self._server.log.configuration.get(member.id) is None:
            self._ensure_peer(member)
