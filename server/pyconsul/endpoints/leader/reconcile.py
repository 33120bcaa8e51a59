"""Reconcile gossip members with the catalog and the Raft configuration on the leader.

A member is reconciled when it changes, when this server becomes leader, and every
minute. Nothing is written if the catalog already matches, and failed writes are retried
in the next pass. Members wait in a queue that is processed in time slices. A member
also waits for the earlier writes to its node, because the state does not show them yet.
"""

from __future__ import annotations

import logging
import time
from asyncio import Future
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial

from pyconsul.acl.authorizer import ALLOW_ALL
from pyconsul.endpoints.catalog_writes import propose_deregister, propose_register
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.leader.autopilot import Autopilot
from pyconsul.endpoints.leader.gossip_pools import SegmentPools, ServerMember, server_of
from pyconsul.endpoints.leader.returning_nodes import ReturningNodes
from pyconsul.endpoints.leader.serf_health import (
    ALIVE_OUTPUT,
    FAILED_OUTPUT,
    SERF_CHECK_ID,
    critical_output,
    critical_registration,
    serf_check,
)
from pyconsul.lib.futures import log_failure
from pyconsul.lib.tasks import Timer
from pyconsul.lib.timeslice import SlicedWork, run_eagerly, run_sliced
from pyconsul.serf.consul import PYCONSUL_TAG, ROLE_CLIENT, ROLE_SERVER, UNSYNCED_TAG
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.types.catalog_keys import node_key
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import DeregisterRequest, RegisterRequest
from pyconsul.types.records import Node, NodeService, Weights
from pyconsul_support.meters import UNRECORDED

_log = logging.getLogger("server")
RECONCILE_S = 60.0
SERVICE = "consul"
_BATCH = 256
_SEGMENT_KEY = "consul-network-segment"


class MemberReconciler:
    """Keeps the catalog and the Raft peers in sync with the gossip members."""

    def __init__(
        self, server: Context, pool: SegmentPools, autopilot: Autopilot
    ) -> None:
        self._server = server
        self.pool = pool
        self._autopilot = autopilot
        self._kept = autopilot.kept_nodes
        self._timer = Timer()
        self._returning = ReturningNodes()
        self._queue: OrderedDict[tuple[str, str], Callable[[], None]] = OrderedDict()
        """The pending reconciliation of each member, keyed by node name and node ID.

        A later change to the same member replaces its pending reconciliation.
        """
        self._is_draining = False
        self._writes: dict[str, Future[object]] = {}
        """The last write to each node, until it has been applied."""
        self._waiting: dict[str, dict[tuple[str, str], Callable[[], None]]] = {}
        """The reconciliations that wait for those writes."""
        self._probed: dict[str, Node] = {}
        """The nodes without a member whose agents are being probed."""
        self.pass_times = self.member_times = UNRECORDED
        self._pass_began: float | None = None
        self._changed: set[str] | None = None
        """The nodes with an event during the running pass, or ``None`` without one."""
        self._alive_ids: set[str] | None = None  # Built on demand, once per change.

    def start(self) -> None:
        """Reconcile all gossip members immediately, and again every minute.

        Catalog nodes that have no gossip member are not removed in the first pass,
        because gossip may still be discovering members after a restart. Their agents
        are probed instead, so that a host that is still off does not count as passing.
        """
        self.stop()
        run_eagerly(self._pass(self._probe))
        self._timer.start(RECONCILE_S, self._tick)

    def stop(self) -> None:
        """Cancel the periodic reconciliation and discard the queued members."""
        self._queue.clear()
        self._writes.clear()
        self._waiting.clear()
        self._returning.stop()
        self._probe(())
        self._pass_began = self._changed = None
        self._timer.cancel()

    def _tick(self) -> None:
        run_eagerly(self._pass(self._reap_orphans))
        self._timer.start(RECONCILE_S, self._tick)

    def _pass(self, on_orphans: Callable[[Sequence[Node]], None]) -> SlicedWork[None]:
        """Queue all members, and report the Serf nodes that are not members.

        A small pool takes one step. An event during the pass overrides the pass's older
        view of that member.
        """
        began = time.perf_counter()
        changed = self._changed = set[str]()
        self._alive_ids = None
        members, known = self.pool.members(), set[str]()
        for at in range(0, len(members), _BATCH):
            if at:
                yield
                if self._changed is not changed:
                    return
            batch = [(node_key(m.name), m) for m in members[at : at + _BATCH]]
            known.update(key for key, _ in batch)
            self._reconcile_all([m for key, m in batch if key not in changed], "")
        nodes, orphans = self._server.state.serf_nodes(), list[tuple[str, Node]]()
        for at in range(0, len(nodes), _BATCH):
            if at:
                yield
                if self._changed is not changed:
                    return
            keyed = ((node_key(node.node), node) for node in nodes[at : at + _BATCH])
            orphans += [(key, node) for key, node in keyed if key not in known]
        self._changed, self._pass_began = None, began
        on_orphans([node for key, node in orphans if key not in changed])
        self._start_draining()

    def handle(self, event: MemberEvent) -> None:
        """Reconcile the members in a gossip event if this server is the leader."""
        if self._server.log.is_leader:
            self._alive_ids = None
            if self._changed is not None:
                self._changed.update(node_key(m.name) for m in event.members)
            kind = "prune" if event.is_pruned else event.kind
            self._reconcile_all(event.members, kind)

    def _reconcile_all(self, members: Sequence[Member], kind: str) -> None:
        for member in members:
            self._probed.pop(member.name, None)  # It can have changed its segment.
            step = partial(self._reconcile_member, member, kind)
            self._enqueue(member.name, member.tags.get("id", ""), step)
        self._start_draining()

    def _enqueue(self, name: str, node_id: str, step: Callable[[], None]) -> None:
        self._returning.cancel(name)
        key = name, node_id
        self._waiting.get(node_key(name), {}).pop(key, None)
        self._queue[key] = step
        self._queue.move_to_end(key)

    def _start_draining(self) -> None:
        if not self._is_draining:
            self._is_draining = True
            run_sliced(self._drain())

    def _drain(self) -> SlicedWork[None]:
        try:
            while self._queue:
                key, step = self._queue.popitem(last=False)
                if (node := node_key(key[0])) in self._writes:
                    self._waiting.setdefault(node, {})[key] = step
                    continue
                began = time.perf_counter()
                try:
                    step()
                except ConsulError as error:
                    _log.warning('failed to reconcile member: error="%s"', error)
                self.member_times.add((time.perf_counter() - began) * 1000)
                yield
            if self._pass_began is not None:
                self.pass_times.add((time.perf_counter() - self._pass_began) * 1000)
                self._pass_began = None
        finally:
            self._is_draining = False

    def _reconcile_member(self, member: Member, kind: str) -> None:
        tags = member.tags
        if tags.get("dc") != self._server.options.datacenter:
            if tags.get("role") in (ROLE_CLIENT, ROLE_SERVER):
                _log.warning("skipping reconcile of node: member=%s", member.name)
            return
        if tags.get("role") not in (ROLE_CLIENT, ROLE_SERVER):
            return
        if kind in ("reap", "prune"):
            is_forced = kind == "prune"
            self._deregister(member.name, tags.get("id", ""), "reaped", is_forced)
        elif member.status == Status.ALIVE:
            self._alive(member)
        elif member.status == Status.FAILED:
            self._failed(member)
        elif member.status == Status.LEFT:
            # A failed member leaves only by force. Autopilot also uses force, but it
            # replaces the output first if the node has leases.
            output = critical_output(self._server.state, member.name)
            is_forced = output == FAILED_OUTPUT and not self._kept.is_kept(member.name)
            self._deregister(member.name, tags.get("id", ""), "left", is_forced)

    # -- alive

    def _alive(self, member: Member) -> None:
        info = server_of(member, self._server.options.datacenter)
        if info is None and member.tags.get("role") == ROLE_SERVER:
            return
        service = None
        if info is not None:
            service = _service(member, info)
            self._join(info)
        tags = member.tags
        # A kept node has no old services or check results, so it need not sync first.
        was_kept = self._kept.is_kept(member.name)
        is_critical = self._is_critical(member.name) and not was_kept
        self._kept.release(member.name)
        mark_alive = partial(self._mark_alive, member, service, was_kept)
        if is_critical and UNSYNCED_TAG in tags:
            return  # Its old tags and check results would count again.
        pool = self.pool.pools.get(tags.get("segment", ""))
        if not is_critical or PYCONSUL_TAG not in tags or pool is None:
            mark_alive()
            return

        def revive() -> None:
            self._enqueue(member.name, tags.get("id", ""), mark_alive)
            self._start_draining()

        self._returning.confirm(pool, member, revive)

    def _mark_alive(
        self, member: Member, service: NodeService | None, was_kept: bool
    ) -> None:
        state = self._server.state
        node = state.get_node(node_key(member.name))
        node_id = member.tags.get("id", "")
        keep = node is not None and _same_node(node, node_id, member.host)
        # The write that marks a node as kept might not have been applied yet.
        if keep and not was_kept and self._catalog_matches(member.name, service):
            return
        if node is not None and node.id.lower() != node_id.lower():
            self._retire(node)
        _log.info("member joined, marking health alive: member=%s", member.name)
        self._register(
            RegisterRequest(
                datacenter=self._server.options.datacenter,
                id=node_id,
                node=member.name,
                address=member.host,
                # The agent manages these fields itself.
                tagged_addresses=node.tagged_addresses if node else None,
                node_meta=node.meta if node else None,
                locality=node.locality if node else None,
                service=service,
                check=serf_check(member.name, "passing", ALIVE_OUTPUT),
                # The agent may have registered itself since the state was read, so
                # a new node is created only if none exists.
                skip_node_update=keep or node is None,
            )
        )

    def _retire(self, node: Node) -> None:
        """Mark a replaced node as failed, so that a new node can take its name.

        The catalog reserves a name for the old node ID until the node's ``serfHealth``
        check is critical. Gossip never reports that failure if the node was replaced
        before the failure was detected. This method therefore sets the check to
        critical.
        """
        if self._is_alive(node.id):
            return
        check = self._server.state.get_check(node_key(node.node), SERF_CHECK_ID)
        if node.id and check is not None and check.status != "critical":
            self._mark_critical(node.node, node.id, node.address)

    def _is_alive(self, node_id: str) -> bool:
        """Return whether a member with this node ID is alive under any name."""
        if self._alive_ids is None:
            self._alive_ids = {
                member.tags.get("id", "").lower()
                for member in self.pool.members()
                if member.status is Status.ALIVE
            }
        return node_id.lower() in self._alive_ids

    def _catalog_matches(self, name: str, wanted: NodeService | None) -> bool:
        state = self._server.state
        check = state.get_check(node_key(name), SERF_CHECK_ID)
        if check is None or (check.status, check.output) != ("passing", ALIVE_OUTPUT):
            return False
        if wanted is None:
            return True
        service = state.get_service(node_key(name), SERVICE)
        return service is not None and (service.port, service.meta) == (
            wanted.port,
            wanted.meta,
        )

    def _join(self, info: ServerMember) -> None:
        """Add the server that ``info`` describes to the Raft configuration.

        Only one server may run with the ``-bootstrap`` flag. If the joining server and
        another server both have that flag, this method logs an error and adds nothing.
        """
        if info.bootstrap:
            for other in self._servers():
                if other.bootstrap and other.name != info.name:
                    _log.error(
                        "Two nodes are in bootstrap mode. Only one node should be in "
                        "bootstrap mode, not adding Raft peer.: "
                        "node_to_add=%s other=%s",
                        info.name,
                        other.name,
                    )
                    return
        self._autopilot.add_server(info)

    def _servers(self) -> list[ServerMember]:
        datacenter = self._server.options.datacenter
        servers = (server_of(m, datacenter) for m in self.pool.servers())
        return [info for info in servers if info is not None]

    # -- failed, left, reaped

    def _failed(self, member: Member) -> None:
        state = self._server.state
        node = state.get_node(node_key(member.name))
        if node is None:
            _log.info(
                "ignoring failed event for member because it does not exist in "
                "the catalog: member=%s",
                member.name,
            )
            return
        node_id = member.tags.get("id", "")
        if node.id and node_id and node.id.lower() != node_id.lower():
            return  # Another node now has this name.
        if self._is_critical(member.name) or self._kept.is_kept(member.name):
            return
        _log.info("member failed, marking health critical: member=%s", member.name)
        self._mark_critical(member.name, node_id, member.host)

    def _is_critical(self, name: str) -> bool:
        return critical_output(self._server.state, name) is not None

    def _mark_critical(self, name: str, node_id: str, address: str) -> None:
        datacenter = self._server.options.datacenter
        self._register(
            critical_registration(datacenter, name, node_id, address, FAILED_OUTPUT)
        )

    def _deregister(
        self, name: str, node_id: str, reason: str, is_forced: bool = False
    ) -> None:
        """Remove a departed member. An operator's force also ends its leases."""
        options = self._server.options
        if node_key(name) == node_key(options.node_name):
            _log.warning("deregistering self should be done by follower: name=%s", name)
            return
        is_peer = self._server.log.configuration.get(node_id) is not None
        if is_peer and not self._is_alive(node_id):
            # A live member with this ID was only renamed and remains a peer.
            self._autopilot.remove_server(node_id)
        node = self._server.state.get_node(node_key(name))
        if node is None:
            return
        if node.id and node_id and node.id.lower() != node_id.lower():
            return  # Another node now has this name.
        if (
            options.keep_leases
            and not is_forced
            and not (node_id and self._is_alive(node_id))  # A rename ends all sessions.
            and self._kept.keep(name, node_id) is not None
        ):
            return
        self._kept.release(name)
        _log.info("deregistering member: member=%s reason=%s", name, reason)
        request = DeregisterRequest(datacenter=options.datacenter, node=name)
        self._track(name, propose_deregister(self._server, request, ALLOW_ALL))

    # -- nodes without a member

    def _reap_orphans(self, orphans: Sequence[Node]) -> None:
        for node in orphans:
            step = partial(self._deregister, node.node, node.id, "reaped")
            self._enqueue(node.node, node.id, step)

    def _probe(self, orphans: Sequence[Node]) -> None:
        """Probe the passing nodes, each in its segment, and end the earlier probes."""
        self._probed = {n.node: n for n in orphans if not self._is_critical(n.node)}
        for segment, pool in self.pool.pools.items():
            hosts = {
                name: node.address
                for name, node in self._probed.items()
                if (node.meta or {}).get(_SEGMENT_KEY, "") == segment
            }
            pool.probe_former_members(hosts, self._on_silent)

    def _on_silent(self, name: str) -> None:
        if node := self._probed.pop(name, None):
            self._enqueue(name, node.id, partial(self._silent, node))
            self._start_draining()

    def _silent(self, probed: Node) -> None:
        name = probed.node
        node = self._server.state.get_node(node_key(name))
        if node is None or not _same_node(node, probed.id, probed.address):
            return
        if self._is_critical(name) or self._kept.is_kept(name):
            return
        _log.info("node is not responding, marking health critical: node=%s", name)
        self._mark_critical(name, node.id, node.address)

    def _register(self, request: RegisterRequest) -> None:
        self._track(request.node, propose_register(self._server, request, ALLOW_ALL))

    def _track(self, name: str, proposal: Future[object]) -> None:
        """Delay the node's next reconciliation until the state shows this write."""
        node = node_key(name)

        def resume(_: Future[object]) -> None:
            if self._writes.get(node) is proposal:
                del self._writes[node]
                if waiting := self._waiting.pop(node, None):
                    self._queue.update(waiting)
                    self._start_draining()

        log_failure(proposal, _log.warning, "failed to reconcile member")
        if not proposal.done():
            self._writes[node] = proposal
            proposal.add_done_callback(resume)


def _same_node(node: Node, node_id: str, host: str) -> bool:
    return node.id.lower() == node_id.lower() and node.address == host


def _service(member: Member, info: ServerMember) -> NodeService:
    tags = member.tags
    return NodeService(
        id=SERVICE,
        service=SERVICE,
        port=info.port,
        weights=Weights(),
        meta={
            **{name: tags[name] for name in ("grpc_tls_port",) if name in tags},
            "non_voter": "true" if "nonvoter" in tags else "false",
            "raft_version": tags.get("raft_vsn", "3"),
            "read_replica": "true" if "read_replica" in tags else "false",
            "serf_protocol_current": str(member.protocol_cur),
            "serf_protocol_max": str(member.protocol_max),
            "serf_protocol_min": str(member.protocol_min),
            "version": info.version,
        },
    )
