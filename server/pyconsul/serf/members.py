"""The table of a Serf pool's members and their statuses.

A status is derived from memberlist's events and from *intents*, the messages by which
nodes announce a join or a leave. Intents carry a Lamport time, and the newest intent
for a member wins regardless of arrival order. A member that announced a leave before
memberlist reports it dead becomes *left*. A member that crashed becomes *failed*.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

import msgspec
from msgspec.structs import replace

from pyconsul.gossip.messages import Node
from pyconsul.serf.clock import LamportClock
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.serf.messages import JoinIntent, LeaveIntent
from pyconsul.serf.settings import Settings
from pyconsul.serf.tags import decode_tags
from pyconsul.types.durations import SECOND, DurationError, parse_duration
from pyconsul_support.bounded import memoize
from pyconsul_support.limits import Limit

RECONNECT_TAG: Final = "rc_tm"
_REAPED_PER_CALL: Final = 64
_RECENT_INTENTS_MAX: Final = 8192
"""Maximum number of buffered intents for unknown members; the oldest are evicted."""


class MemberState(msgspec.Struct):
    """A pool member and the Lamport time of its latest join or leave announcement."""

    member: Member
    status_ltime: int = 0
    position: int = 0
    intent: LeaveIntent | None = None
    """The announcement that has last made the member *leaving*."""


class RecentIntent(msgspec.Struct, frozen=True):
    """A buffered join or leave announcement of a node that is not yet a member."""

    is_join: bool
    ltime: int
    heard_at: float


class MemberTable:
    """The members of a Serf pool by name, with their statuses.

    The constructor takes four callbacks:

    - ``emit`` receives the membership events, in order.
    - ``on_accused`` is called when a message wrongly claims that this node is leaving.
    - ``on_prune`` is called when a force-leave asks for a member to be removed.
    - ``on_forgotten`` is called after a member was removed from the table.
    """

    def __init__(
        self,
        local_name: str,
        settings: Settings,
        *,
        emit: Callable[[MemberEvent], None],
        on_accused: Callable[[], None],
        on_prune: Callable[[Member], None],
        on_forgotten: Callable[[str], None],
    ) -> None:
        self.clock = LamportClock()
        self.states: dict[str, MemberState] = {}
        self.failed: dict[str, None] = {}
        self.left: dict[str, None] = {}
        self.servers: dict[str, Member] = {}
        """The members that are servers, whatever their status."""
        self.alive_count = 0
        self.is_staying = True
        """Whether this node is not leaving, and so refutes leave intents about it."""
        self.on_change: Callable[[str], None] = lambda _: None
        """Receives the name of each member that is removed or has a new intent."""
        self._names: list[str] = []  # for random choice
        self._local_name = local_name
        self._settings = settings
        self._emit = emit
        self._on_accused = on_accused
        self._on_prune = on_prune
        self._on_forgotten = on_forgotten
        self._recent: dict[str, RecentIntent] = {}

    def __len__(self) -> int:
        return len(self.states)

    def __iter__(self) -> Iterator[Member]:
        return (state.member for state in self.states.values())

    def get(self, name: str) -> Member | None:
        """Return a member by name."""
        state = self.states.get(name)
        return None if state is None else state.member

    def at(self, position: int) -> Member:
        """Return the member at a position from 0 to ``len(table) - 1``.

        Callers use this to select random members.
        """
        return self.states[self._names[position]].member

    def restore(self, member: Member, status_ltime: int) -> None:
        """Add or replace a member as this node's last process knew it, silently."""
        name = member.name
        if (state := self.states.get(name)) is None:
            state = self.states[name] = MemberState(member, position=len(self._names))
            self._names.append(name)
            self._index(member)
        else:
            self._update(state, member)
        state.status_ltime = status_ltime
        for status, names in ((Status.FAILED, self.failed), (Status.LEFT, self.left)):
            if member.status is status:
                names[name] = None
            else:
                names.pop(name, None)

    # Events from memberlist.

    def joined(self, node: Node) -> None:
        """Add a new or recovered node as a member and emit a ``join`` event."""
        member = member_of(node)
        state = self.states.get(node.name)
        if state is None:
            state = MemberState(member, position=len(self._names))
            recent = self._recent.pop(node.name, None)
            if recent is not None:
                state.status_ltime = recent.ltime
                if not recent.is_join:
                    state.member = replace(member, status=Status.LEAVING)
            self.states[node.name] = state
            self._names.append(node.name)
            self._index(state.member)
        else:
            self._update(state, member)
            self.failed.pop(node.name, None)
            self.left.pop(node.name, None)
        # An earlier leave is refuted without an event, so the event must say *alive*.
        self._emit(MemberEvent(kind="join", members=[member]))

    def departed(self, node: Node, now: float) -> None:
        """Handle a node that memberlist reports as gone.

        Its member becomes *left* if it had announced a leave, and *failed* otherwise.
        """
        state = self.states.get(node.name)
        if state is None:
            return
        if state.member.status is Status.LEAVING:
            self._mark_departed(state, Status.LEFT, now)
        elif state.member.status is Status.ALIVE:
            self._mark_departed(state, Status.FAILED, now)

    def updated(self, node: Node) -> None:
        """Update a member's tags, address and versions, and emit ``update``."""
        state = self.states.get(node.name)
        if state is None:
            return
        previous = state.member
        member = replace(
            member_of(node), status=previous.status, left_at=previous.left_at
        )
        self._update(state, member)
        self._emit(MemberEvent(kind="update", members=[member]))

    # Intents.

    def join_intent(self, intent: JoinIntent, now: float) -> bool:
        """Apply a node's announcement that it has joined the pool.

        Return whether the announcement is new, and so must be gossiped to other
        members.
        """
        self.clock.witness(intent.ltime)
        state = self.states.get(intent.node)
        if state is None:
            return self._keep_recent(intent.node, RecentIntent(True, intent.ltime, now))
        if intent.ltime <= state.status_ltime:
            return False
        state.status_ltime = intent.ltime
        if state.member.status is Status.LEAVING:
            self._update(state, replace(state.member, status=Status.ALIVE))
        self.on_change(intent.node)
        return True

    def leave_intent(self, intent: LeaveIntent, now: float) -> bool:
        """Apply the announcement that a node is leaving or was forced to leave.

        Return whether the announcement must be gossiped to other members.
        """
        self.clock.witness(intent.ltime)
        state = self.states.get(intent.node)
        if state is None:
            recent = RecentIntent(False, intent.ltime, now)
            return self._keep_recent(intent.node, recent)
        is_accused = intent.node == self._local_name and self.is_staying
        if is_accused and intent.ltime >= state.status_ltime:
            # Refute even at an equal time, because peers may have seen the leave first.
            self._on_accused()
            return False
        if intent.ltime <= state.status_ltime:
            return False
        status = state.member.status
        if status is Status.ALIVE:
            state.status_ltime, state.intent = intent.ltime, intent
            self._update(state, replace(state.member, status=Status.LEAVING))
        elif status is Status.FAILED:
            state.status_ltime = intent.ltime
            # The member becomes left but keeps the time at which it failed.
            self.failed.pop(intent.node, None)
            self._mark_departed(state, Status.LEFT, state.member.left_at)
        elif not intent.prune:
            # Keep the time unchanged. Otherwise two nodes would keep raising each
            # other's time, by one with every push/pull.
            return False
        else:
            state.status_ltime = intent.ltime
        self.on_change(intent.node)
        if intent.prune:
            self._on_prune(state.member)
        return True

    def is_newer(self, name: str, ltime: int) -> bool:
        """Return whether the Lamport time ``ltime`` is later than a member's last
        status change.

        The result is also true if the member ``name`` is unknown.
        """
        state = self.states.get(name)
        return state is None or ltime > state.status_ltime

    # Time.

    def reap(self, now: float) -> bool:
        """Remove the failed and left members whose retention time has passed.

        Expired intents for unknown members are also removed. Return ``False`` if there
        were too many members for one call, and the caller must call again.
        """
        expired = list(islice(self._expired(now), _REAPED_PER_CALL))
        for name in expired:
            self.forget(name)
        oldest = now - self._settings.recent_intent_timeout_s
        for name in [n for n, i in self._recent.items() if i.heard_at < oldest]:
            del self._recent[name]
        return len(expired) < _REAPED_PER_CALL

    def _expired(self, now: float) -> Iterator[str]:
        for name in self.failed:
            member = self.states[name].member
            if now - member.left_at > self._reconnect_timeout_s(member):
                yield name
        for name in self.left:
            member = self.states[name].member
            if now - member.left_at > self._settings.tombstone_timeout_s:
                yield name

    def forget(self, name: str, *, is_pruned: bool = False) -> None:
        """Remove a member from the table and emit a ``reap`` event."""
        state = self.states.pop(name, None)
        if state is None:
            return
        self.failed.pop(name, None)
        self.left.pop(name, None)
        self.servers.pop(name, None)
        self.alive_count -= state.member.status is Status.ALIVE
        last = self._names.pop()
        if last != name:
            self._names[state.position] = last
            self.states[last].position = state.position
        self.on_change(name)
        self._on_forgotten(name)
        self._emit(
            MemberEvent(kind="reap", members=[state.member], is_pruned=is_pruned)
        )

    def forget_unless_alive(self, name: str) -> None:
        """Remove a member for ``force-leave -prune``, unless it is alive again."""
        state = self.states.get(name)
        if state is not None and state.member.status is not Status.ALIVE:
            self.forget(name, is_pruned=True)

    def _update(self, state: MemberState, member: Member) -> None:
        self.alive_count -= state.member.status is Status.ALIVE
        state.member = member
        self._index(member)

    def _index(self, member: Member) -> None:
        self.alive_count += member.status is Status.ALIVE
        if member.tags.get("role") == "consul":
            self.servers[member.name] = member
        else:
            self.servers.pop(member.name, None)

    def _mark_departed(self, state: MemberState, status: Status, at: float) -> None:
        self._update(state, replace(state.member, status=status, left_at=at))
        name = state.member.name
        if status is Status.LEFT:
            self.left[name] = None
            self._emit(MemberEvent(kind="leave", members=[state.member]))
        else:
            self.failed[name] = None
            self._emit(MemberEvent(kind="failed", members=[state.member]))

    def _keep_recent(self, name: str, intent: RecentIntent) -> bool:
        previous = self._recent.get(name)
        if previous is not None and intent.ltime <= previous.ltime:
            return False
        if previous is None and len(self._recent) >= _RECENT_INTENTS_MAX:
            del self._recent[next(iter(self._recent))]
        self._recent[name] = intent
        return True

    def _reconnect_timeout_s(self, member: Member) -> float:
        text = member.tags.get(RECONNECT_TAG)
        if text:
            try:
                return parse_duration(text) / SECOND
            except DurationError:
                pass  # Ignore an invalid tag.
        return self._settings.reconnect_timeout_s


def member_of(node: Node) -> Member:
    """Convert a memberlist node to a Serf member with status alive."""
    return _member(node.name, node.host, node.port, node.meta, node.versions)


MEMBER_CACHE_BYTES = Limit(4 << 20, "member_cache_bytes")
"""Estimated memory of the decoded gossip members that an agent caches; the cache is
emptied and fills again.

More than 1,000 members fit, which covers the messages that are being repeated.
"""


@memoize(MEMBER_CACHE_BYTES, expansion=3)
def _member(name: str, host: str, port: int, meta: bytes, versions: bytes) -> Member:
    # Cached, because alive messages repeat, as do members across simulated nodes.
    pmin, pmax, pcur, dmin, dmax, dcur = versions.ljust(6, b"\0")[:6]
    return Member(
        name=name,
        host=host,
        port=port,
        tags=decode_tags(meta),
        status=Status.ALIVE,
        protocol_min=pmin,
        protocol_max=pmax,
        protocol_cur=pcur,
        delegate_min=dmin,
        delegate_max=dmax,
        delegate_cur=dcur,
    )
