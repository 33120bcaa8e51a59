"""Keep the node of a departed agent until its leases end (``keep_leases``).

The holder of a lease, such as Patroni, acts on its lock until the TTL has passed, even
if its agent is gone. Deleting the node would hand the lock to a second holder earlier.
The leader therefore deletes everything else on the node, and the node after its last
lease. The output of ``serfHealth`` records this state for the next leader.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future
from collections.abc import Iterator
from itertools import islice

import msgspec

from pyconsul.acl.authorizer import ALLOW_ALL
from pyconsul.endpoints.catalog_writes import propose_deregister, propose_register
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.leader.serf_health import (
    SERF_CHECK_ID,
    critical_output,
    critical_registration,
)
from pyconsul.lib.futures import log_failure
from pyconsul.state import commands
from pyconsul.types.catalog_keys import NodeKey, node_key
from pyconsul.types.messages import DeregisterRequest, RegisterRequest, SessionRequest
from pyconsul.types.records import Node, Session
from pyconsul_support.formats.leases import KEPT_OUTPUT, is_lease

_log = logging.getLogger("server")
RENEWABLE_S = 600.0
"""How long the leases of a kept node can be renewed through other agents."""
_BATCH = 64
"""The number of deletions that are proposed without yielding to the event loop."""


class _Kept(msgspec.Struct):
    name: str
    since: float
    marking: Future[object] | None = None
    """The latest proposal of ``KEPT_OUTPUT``."""
    needs_emptying: bool = False
    changed: asyncio.Event = msgspec.field(default_factory=asyncio.Event)

    @property
    def is_marking(self) -> bool:
        return self.marking is not None and not self.marking.done()


class KeptNodes:
    """The kept nodes, each with a task that empties it and finally deletes it."""

    def __init__(self, server: Context) -> None:
        self._server = server
        self._nodes: dict[NodeKey, _Kept] = {}
        self._tasks: dict[NodeKey, asyncio.Task[None]] = {}

    def start(self) -> None:
        """Take over the nodes that an earlier leader kept."""
        self.stop()
        if self._server.options.keep_leases:
            for node in self._server.state.serf_nodes():
                if self._is_marked(node.node) and self._has_lease(node.node):
                    self._track(node.node)

    def stop(self) -> None:
        """Stop all tasks. The nodes stay in the catalog for the next leader."""
        for kept in list(self._nodes.values()):
            self.release(kept.name)

    def is_kept(self, name: str) -> bool:
        """Return whether a node is kept, or will be once a proposal has committed."""
        if not self._server.options.keep_leases:
            return False
        kept = self._nodes.get(node_key(name))
        return (kept is not None and kept.is_marking) or self._is_marked(name)

    def is_overdue(self, name: str) -> bool:
        """Return whether a node has been kept too long for its leases to be renewed."""
        kept = self._nodes.get(node_key(name))
        return (
            kept is not None
            and self._server.now() - kept.since >= RENEWABLE_S
            and self._is_marked(name)
        )

    def keep(self, name: str, node_id: str) -> Future[object] | None:
        """Keep a departed member's node if it has a lease and the setting is on.

        Returns the proposal that records this, or ``None`` if the node is not kept. If
        an earlier call has already recorded it, the future is done.
        """
        server = self._server
        node = server.state.get_node(node_key(name))
        if not server.options.keep_leases or node is None or not self._has_lease(name):
            return None
        if node.id and node_id and node.id.lower() != node_id.lower():
            return None  # Another node now has this name.
        kept = self._nodes.get(node_key(name)) or self._track(node.node)
        if kept.marking is None or not self.is_kept(name):
            kept.marking = self._mark(node)
        kept.needs_emptying = True
        kept.changed.set()
        return kept.marking

    def release(self, name: str) -> None:
        """Stop managing a node whose agent is back, or that is being deleted."""
        if self._nodes.pop(node_key(name), None) is not None:
            self._tasks.pop(node_key(name)).cancel()

    def on_session_ended(self, session: Session) -> None:
        """Delete the session's node if it is kept and has no other lease."""
        if self._nodes and (kept := self._nodes.get(node_key(session.node))):
            kept.changed.set()

    def _is_marked(self, name: str) -> bool:
        return critical_output(self._server.state, name) == KEPT_OUTPUT

    def _sessions(self, name: str) -> list[Session]:
        return self._server.state.node_sessions(node_key(name)).value

    def _has_lease(self, name: str) -> bool:
        return any(map(_is_lease, self._sessions(name)))

    def _mark(self, node: Node) -> Future[object]:
        _log.info("keeping member until its leases end: member=%s", node.node)
        datacenter = self._server.options.datacenter
        request = critical_registration(
            datacenter, node.node, node.id, node.address, KEPT_OUTPUT
        )
        return _logged(propose_register(self._server, request, ALLOW_ALL))

    def _track(self, name: str) -> _Kept:
        kept = self._nodes[node_key(name)] = _Kept(name, self._server.now())
        self._tasks[node_key(name)] = asyncio.create_task(self._manage(kept))
        return kept

    async def _manage(self, kept: _Kept) -> None:
        """Empty the node, and delete it after its last lease.

        The reconciler's next pass repeats a write that has failed. ``asyncio.wait`` is
        used because a cancelled task must not cancel a proposal.
        """
        name = kept.name
        while True:
            await kept.changed.wait()
            kept.changed.clear()
            if kept.marking is not None:
                await asyncio.wait([kept.marking])
            if not self._is_marked(name) or not self._has_lease(name):
                break
            if kept.needs_emptying:
                kept.needs_emptying = False
                deletions = self._deletions(name)
                while batch := [*map(_logged, islice(deletions, _BATCH))]:
                    await asyncio.wait(batch)
        del self._nodes[node_key(name)], self._tasks[node_key(name)]
        if self._is_marked(name):
            _log.info("deregistering member: member=%s reason=leases ended", name)
            _logged(self._deregister(name))

    def _deletions(self, name: str) -> Iterator[Future[object]]:
        """Propose to delete all but the leases and ``serfHealth``, one at a time."""
        state = self._server.state
        for session in self._sessions(name):
            if not _is_lease(session):
                request = SessionRequest(op="destroy", session=Session(id=session.id))
                yield self._server.log.propose(commands.encode_session(request))
        found = state.node_services(node_key(name)).value
        if found and found.node.tagged_addresses:
            # Only the agent sets them, so "pyconsul wait" infers a sync from them.
            yield self._clear_tagged_addresses(found.node)
        for service in found.services if found else ():
            yield self._deregister(name, service_id=service.id)
        for row in state.node_checks(node_key(name)).value:
            # A service's checks are deleted together with it.
            if row.record.check_id != SERF_CHECK_ID and not row.record.service_id:
                yield self._deregister(name, check_id=row.record.check_id)

    def _clear_tagged_addresses(self, node: Node) -> Future[object]:
        request = RegisterRequest(
            datacenter=self._server.options.datacenter,
            id=node.id,
            node=node.node,
            address=node.address,
            node_meta=node.meta,
            locality=node.locality,
        )
        return propose_register(self._server, request, ALLOW_ALL)

    def _deregister(
        self, name: str, service_id: str = "", check_id: str = ""
    ) -> Future[object]:
        request = DeregisterRequest(
            datacenter=self._server.options.datacenter,
            node=name,
            service_id=service_id,
            check_id=check_id,
        )
        return propose_deregister(self._server, request, ALLOW_ALL)


def _is_lease(session: Session) -> bool:
    return is_lease(session.ttl, session.node_checks, session.service_checks)


def _logged(proposal: Future[object]) -> Future[object]:
    log_failure(proposal, _log.warning, "failed to reconcile member")
    return proposal
