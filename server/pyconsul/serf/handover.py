"""Copies a node's view of its pool to the node's next process, in a restart in place.

The old process sends all members while it still serves, and in the pause only those
that have changed since. Unlike a push/pull, the copy includes the failed and left
members, and nothing in it is gossiped. The records are part of the handover format.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from pyconsul.gossip.messages import Node, NodeState
from pyconsul.lib.timeslice import SlicedWork
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.serf.members import MemberTable, member_of
from pyconsul.serf.tags import pack_tags

if TYPE_CHECKING:
    from pyconsul.serf.core import Serf

_MEMBERS_PER_STEP = 256
_DEPARTURES = {Status.FAILED: "failed", Status.LEFT: "leave"}


class MemberRecord(msgspec.Struct, array_like=True, gc=False):
    """One member. The status ``NONE`` means that it has been removed."""

    name: bytes
    """A peer can choose a name that is not UTF-8."""
    status: Status = Status.NONE
    status_ltime: int = 0
    left_at: float = 0.0
    """A time of the monotonic clock, which a host's processes share."""
    host: str = ""
    port: int = 0
    meta: bytes = b""
    versions: bytes = b""
    incarnation: int = 0
    state: NodeState | None = None
    """The state in memberlist, which forgets a dead node before Serf does."""


class PoolChanges(msgspec.Struct, kw_only=True):
    """The members that have changed, and the state of the node itself."""

    members: list[MemberRecord]
    incarnation: int
    status_ltime: int
    has_joined: bool
    member_clock: int
    event_clock: int
    query_clock: int


class MemberTransfer:
    """Both sides of the copy. The new process must not gossip before ``apply``."""

    def __init__(self, serf: Serf, table: MemberTable) -> None:
        self._serf = serf
        self._table = table
        self._changed: set[str] | None = None

    # -- the old process

    def begin(self) -> SlicedWork[list[MemberRecord]]:
        """Return the other members, and note their changes until ``end``."""
        self._changed = set()
        records: list[MemberRecord] = []
        for at, name in enumerate(list(self._table.states), 1):
            if name != self._serf.name:
                records.append(self._record(name))
            if not at % _MEMBERS_PER_STEP:
                yield
        return records

    def note_change(self, name: str) -> None:
        """Note that Serf's or memberlist's record of a member has changed."""
        if self._changed is not None and name != self._serf.name:
            self._changed.add(name)

    def changes(self) -> PoolChanges:
        """Return what has changed since ``begin``."""
        serf, delegate = self._serf, self._serf.delegate
        return PoolChanges(
            members=[self._record(name) for name in sorted(self._changed or ())],
            incarnation=serf.memberlist.local.incarnation,
            status_ltime=self._table.states[serf.name].status_ltime,
            has_joined=delegate.has_joined,
            member_clock=self._table.clock.time,
            event_clock=delegate.event_clock.time,
            query_clock=delegate.query_manager.clock.time,
        )

    def end(self) -> None:
        """Stop noting changes, because the restart has failed."""
        self._changed = None

    def _record(self, name: str) -> MemberRecord:
        record = MemberRecord(name.encode("utf-8", "surrogateescape"))
        known, node = (
            self._table.states.get(name),
            self._serf.memberlist.nodes.get(name),
        )
        if known is not None:
            record.status, record.left_at = known.member.status, known.member.left_at
            record.status_ltime = known.status_ltime
        if node is not None:
            record.host, record.port = node.host, node.port
            record.meta, record.versions = node.meta, node.versions
            record.incarnation, record.state = node.incarnation, node.state
        elif known is not None:
            member = known.member
            record.host, record.port = member.host, member.port
            record.meta, record.versions = pack_tags(member.tags), _versions(member)
        return record

    # -- the new process

    def restore(self, records: list[MemberRecord]) -> SlicedWork[None]:
        """Add or replace these members."""
        for record in records:
            self._restore(record)
            yield

    def apply(self, changes: PoolChanges, now: float) -> SlicedWork[None]:
        """Complete the copy, and announce this node with its new tags."""
        serf, delegate = self._serf, self._serf.delegate
        queries = delegate.query_manager
        serf.now = now
        yield from self.restore(changes.members)
        self._table.states[serf.name].status_ltime = changes.status_ltime
        self._table.clock.witness(changes.member_clock - 1)
        delegate.has_joined = changes.has_joined
        # The old process has delivered the earlier events and queries.
        delegate.event_clock.witness(changes.event_clock - 1)
        delegate.events.minimum = changes.event_clock
        serf.rejoining.note_event(changes.event_clock - 1)
        queries.clock.witness(changes.query_clock - 1)
        queries.buffer.minimum = changes.query_clock
        serf.rejoining.note_query(changes.query_clock - 1)
        serf.memberlist.local.incarnation = changes.incarnation
        serf.memberlist.update_meta(now)
        if len(self._table) - len(self._table.failed) - len(self._table.left) > 1:
            serf.rejoining.cancel()

    def _restore(self, record: MemberRecord) -> None:
        serf, name = self._serf, record.name.decode("utf-8", "surrogateescape")
        node = Node(
            name=name,
            host=record.host,
            port=record.port,
            meta=record.meta,
            versions=record.versions,
            incarnation=record.incarnation,
        )
        if record.state is None:
            serf.memberlist.table.remove(name)
        else:
            # The members that suspect a node also announce its failure.
            state = (
                NodeState.ALIVE if record.state is NodeState.SUSPECT else record.state
            )
            serf.memberlist.table.restore(node, state, record.left_at)
        if record.status is Status.NONE:
            self._table.forget(name)
            return
        before, alive = self._table.get(name), member_of(node)
        member = replace(alive, status=record.status, left_at=record.left_at)
        self._table.restore(member, record.status_ltime)
        was_up = before is not None and before.status not in _DEPARTURES
        if kind := _DEPARTURES.get(member.status):
            event = MemberEvent(kind=kind, members=[member])
        else:
            event = MemberEvent(kind="update" if was_up else "join", members=[alive])
        serf.rejoining.note_members(event)
        # An earlier failure must not appear in the log and the metrics again.
        if was_up or not kind:
            serf.emit(event)


def _versions(member: Member) -> bytes:
    protocol = member.protocol_min, member.protocol_max, member.protocol_cur
    delegate = member.delegate_min, member.delegate_max, member.delegate_cur
    return bytes((*protocol, *delegate))
