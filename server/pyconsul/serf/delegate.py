"""Serf's implementation of the memberlist delegate, ``gossip.messages.Delegate``.

All input from other nodes reaches Serf through here. Malformed input is dropped.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from pyconsul.gossip import messages as gossip
from pyconsul.gossip.queue import reliable_retransmit_limit
from pyconsul.lib.timeslice import SlicedWork
from pyconsul.serf import codec, coordinate
from pyconsul.serf.broadcasts import BroadcastQueue
from pyconsul.serf.clock import LamportClock
from pyconsul.serf.events import EventBuffer
from pyconsul.serf.member import Member, Status, UserEvent
from pyconsul.serf.members import MemberTable, member_of
from pyconsul.serf.messages import (
    EventMessage,
    JoinIntent,
    Kind,
    LeaveIntent,
    PushPull,
    Query,
)
from pyconsul.serf.outputs import NameConflict, StateIgnored
from pyconsul.serf.packet_share import PacketShare
from pyconsul.serf.query_manager import QueryManager
from pyconsul.serf.rejoin import Rejoiner
from pyconsul.serf.round_trips import RoundTrips
from pyconsul.types.gomsgpack import MsgpackError

if TYPE_CHECKING:
    from pyconsul.serf.core import Serf

MergeCheck = Callable[[Sequence[Member]], None]
"""A check that raises ``MergeRefusedError`` if a member must not join the pool."""

_MEMBERS_PER_STEP = 256
_FLAP_S = 60.0
"""A member that returns within this time after its failure counts as a flap."""
_RELAY = bytes((Kind.RELAY,))
_STATUSES = {
    gossip.NodeState.DEAD: Status.FAILED,
    gossip.NodeState.LEFT: Status.LEFT,
}
"""Maps memberlist's dead and left states to Serf statuses.

Nodes in any other state, including suspect, count as alive.
"""


class PoolDelegate:
    """Implements memberlist's delegate callbacks for Serf.

    It holds Serf's broadcast queues, recent user events and network coordinates.
    """

    def __init__(
        self,
        serf: Serf,
        table: MemberTable,
        rejoining: Rejoiner,
        *,
        meta: bytes,
        merge: MergeCheck | None,
    ) -> None:
        """Create the object that handles memberlist's callbacks for a Serf node.

        ``meta`` holds the node's encoded tags. ``merge`` is an optional function that
        rejects members that must not join the pool.
        """
        self.meta = meta
        self.event_clock = LamportClock()
        self.events = EventBuffer(serf.settings.event_buffer_slots)
        self.has_joined = False
        """Whether this node has been in the pool, now or according to its snapshot."""
        self.left_ltime = self._joined_ltime = 0
        """The event clock at this node's last graceful leave, and at its join."""
        self.own_leave = BroadcastQueue()
        self.leaves = BroadcastQueue()
        """The leave intents of other members."""
        self.intents = BroadcastQueue()
        """Join intents, and requests to refute a leave."""
        self.queries = BroadcastQueue()
        self.user_events = BroadcastQueue()
        self._share = PacketShare(
            (self.own_leave, self.queries, self.user_events, self.leaves)
        )
        self.query_manager = QueryManager(serf, table, self.queries)
        self.coordinates = coordinate.CoordinateClient(serf.rng)
        self.round_trips = RoundTrips()
        self._serf = serf
        self._received = serf.meters.samples("serf.msgs.received")
        self._sent = serf.meters.samples("serf.msgs.sent")
        self._table = table
        self._rejoining = rejoining
        self._merge = merge
        self._ack = b""
        self._peer_acks: dict[str, bytes] = {}  # Encoded coordinates by member.

    @property
    def queues(self) -> tuple[BroadcastQueue, ...]:
        """The broadcast queues, in order of priority."""
        return self.own_leave, self.leaves, self.intents, self.queries, self.user_events

    @property
    def queued_intents(self) -> int:
        """The number of queued join and leave intents."""
        return len(self.own_leave) + len(self.leaves) + len(self.intents)

    def coordinate_of(self, name: str) -> coordinate.Coord | None:
        """Return a member's network coordinate from its last ping ack, or ``None``."""
        if name == self._serf.name:
            return self.coordinates.coordinate
        return coordinate.decode_ack(self._peer_acks.get(name, b""))

    def restore_coordinate(self, own: coordinate.Coord) -> None:
        """Continue from the network coordinate of this node's last process."""
        self.coordinates.coordinate, self._ack = own, b""

    def forget(self, name: str) -> None:
        """Discard a member's coordinate and RTT samples."""
        self.coordinates.forget(name)
        self.round_trips.forget(name)
        self._peer_acks.pop(name, None)

    def node_meta(self) -> bytes:
        """Return the local node's encoded tags."""
        return self.meta

    def on_message(self, payload: bytes) -> None:
        """Process a Serf message and rebroadcast it if it is new and valid."""
        self._received.add(len(payload))
        try:
            if payload[:1] == _RELAY:
                address, name, inner = codec.decode_relay(payload)
                # Drop nested relays, which could create forwarding loops.
                if inner[:1] not in (b"", _RELAY):
                    self._serf.send(address, inner, name)
                return
            message = codec.decode(payload)
        except MsgpackError:
            return
        if isinstance(message, EventMessage):
            if self.handle_event(message):
                self.user_events.add(payload)
        elif isinstance(message, Query):
            if self.query_manager.handle_query(message):
                self.queries.add(payload)
        elif isinstance(message, LeaveIntent):
            if self._table.leave_intent(message, self._serf.now):
                self.leaves.add(payload, is_droppable=not message.prune)
        elif isinstance(message, JoinIntent):
            if self._table.join_intent(message, self._serf.now):
                self.intents.add(payload, is_droppable=True)
        else:
            self.query_manager.handle_response(message)

    def reserve(self, overhead: int, limit: int) -> int:
        """Return how many of a packet's ``limit`` bytes memberlist must leave free."""
        return self._share.reserve(overhead, limit)

    def broadcasts(self, overhead: int, limit: int) -> list[bytes]:
        """Return the queued Serf messages that fit into ``limit`` bytes of a packet.

        Join and leave intents have priority, followed by queries and then user events.
        No queue uses the space that is reserved for a later one.
        """
        queues = [queue for queue in self.queues if queue]
        if not queues:
            return []
        mult = self._serf.memberlist_settings.retransmit_mult
        transmits_max = reliable_retransmit_limit(mult, len(self._table))
        taken: list[bytes] = []
        reserved = self._share.reserved
        limit -= sum(reserved.values())
        for queue in queues:
            limit += reserved.pop(queue, 0)
            batch = queue.next_batch(overhead, limit, transmits_max)
            limit -= sum(map(len, batch)) + overhead * len(batch)
            taken += batch
        for payload in taken:
            self._sent.add(len(payload))
        return taken

    def local_state(self, join: bool) -> bytes:
        """Encode Serf's state for a push/pull exchange.

        The state consists of the Lamport clocks, the Lamport time of each member's
        status, and the recent user events.
        """
        leaving = Status.LEAVING
        state = PushPull(
            ltime=self._table.clock.time,
            # A receiver would take the time of a leave intent for that of a join, and
            # then ignore the intent, so that the member would seem to fail.
            status_ltimes={
                name: state.status_ltime
                for name, state in self._table.states.items()
                if state.member.status is not leaving
            },
            left_members=list(self._table.left),
            event_ltime=self.event_clock.time,
            # Send only the used slots. Receivers accept any array length, so an idle
            # pool need not send 512 nils.
            events=self.events.recent(),
            query_ltime=self.query_manager.clock.time,
        )
        return codec.encode_push_pull(state)

    def merge_state(self, state: bytes, join: bool) -> SlicedWork[None]:
        """Merge the Serf state that a peer sent in a push/pull exchange.

        The state consists of the Lamport clocks, the Lamport time of each member's
        status, and the recent user events.
        """
        try:
            remote = yield from codec.decode_push_pull(state)
        except MsgpackError as error:
            self._serf.emit(StateIgnored(reason=str(error)))
            return
        # A clock is one ahead of the last time that it witnessed.
        self._table.clock.witness(remote.ltime - 1)
        self._merge_event_clock(remote.event_ltime, join)
        self.query_manager.clock.witness(remote.query_ltime - 1)
        left = dict[str, None]()  # A large set takes longer to free.
        for name in remote.left_members:
            # Synthesize a leave intent just after the join, in case it was missed.
            ltime = remote.status_ltimes.get(name, 0) + 1
            intent = LeaveIntent(ltime=ltime, node=name)
            if name not in left and self._table.leave_intent(intent, self._serf.now):
                self._request_refutation(intent)
            left[name] = None
            yield
        for at, (name, ltime) in enumerate(remote.status_ltimes.items()):
            if name not in left and self._table.is_newer(name, ltime):
                self._table.join_intent(
                    JoinIntent(ltime=ltime, node=name), self._serf.now
                )
            if not at % _MEMBERS_PER_STEP:
                yield
        for events in remote.events:
            for event in events.events:
                self.handle_event(
                    EventMessage(
                        ltime=events.ltime, name=event.name, payload=event.payload
                    )
                )
                yield

    def on_push_pull(self) -> None:
        """Drop a backlog of intents, whose content the push/pull has carried."""
        self.intents.drop_backlog()
        self.leaves.drop_backlog()

    def _merge_event_clock(self, ltime: int, join: bool) -> None:
        """Witness a peer's event clock; a new member skips all earlier events."""
        # New nodes can join each other before they reach the pool. Their clocks are
        # then still at 1, whereas any pool with a leader has had an event.
        is_new = not self.has_joined or (join and self.event_clock.time == 1)
        self.has_joined = True
        self.event_clock.witness(ltime - 1)
        if is_new and self.events.minimum < ltime <= self.event_clock.time:
            self._joined_ltime = ltime
            is_back = 0 < self.left_ltime < ltime
            self.events.minimum = self.left_ltime + 1 if is_back else ltime
            self._rejoining.note_event(ltime - 1)

    def _request_refutation(self, intent: LeaveIntent) -> None:
        """Give a member the chance to deny a peer's report that it has left the pool.

        ``intent`` is that report, which arrived in a full state exchange (push/pull).
        If memberlist still considers the member alive, the report is sent to the member
        and broadcast. A member that has rejoined then denies the report. Without the
        denial, this node would list the member as *leaving* indefinitely.
        """
        member = self._table.get(intent.node)
        if member is not None and member.status is Status.LEAVING:
            payload = codec.encode(intent)
            self._serf.send((member.host, member.port), payload, member.name)
            self.intents.add(payload)

    def on_join(self, node: gossip.Node) -> None:
        """Mark a new or recovered node as an alive member."""
        if node.name in self._table.failed:
            failed_at = self._table.states[node.name].member.left_at
            if self._serf.now - failed_at < _FLAP_S:
                self._serf.meters.counter("serf.member.flap").add()
        self._table.joined(node)

    def leave_intent(self, node: gossip.Node) -> bytes:
        """Return the encoded intent of a member that is leaving, or ``b""``."""
        state = self._table.states.get(node.name)
        if state is None or state.member.status is not Status.LEAVING:
            return b""
        return codec.encode(state.intent) if state.intent else b""

    def on_leave(self, node: gossip.Node) -> None:
        """Mark a member as failed or left after memberlist reports its node as gone."""
        self._table.departed(node, self._serf.now)

    def on_update(self, node: gossip.Node) -> None:
        """Update a member after its node's tags have changed."""
        self._table.updated(node)

    def has_same_id(self, known: gossip.Node, other: gossip.Node) -> bool:
        """Return whether both nodes have the same ``id`` tag."""
        node_id = member_of(known).tags.get("id")
        return bool(node_id) and node_id == member_of(other).tags.get("id")

    def on_conflict(self, known: gossip.Node, other: gossip.Node) -> None:
        """Report that the nodes ``known`` and ``other`` use the same node name.

        If the disputed name is the local node's name and the Serf settings enable
        conflict resolution, ask the pool's members which node keeps the name.
        """
        self._serf.emit(
            NameConflict(name=known.name, known=known.address, other=other.address)
        )

    def check_alive(self, node: gossip.Node) -> None:
        """Raise ``MergeRefusedError`` if a node announcing itself may not join."""
        if self._merge is not None:
            self._merge([member_of(node)])

    def check_merge(self, nodes: Iterable[gossip.Node]) -> SlicedWork[None]:
        """Raise ``MergeRefusedError`` if any node of a joining peer may not join."""
        if self._merge is None:
            return
        members: list[Member] = []
        for node in nodes:
            members.append(_remote_member(node))
            yield
        self._merge(members)

    def ack_payload(self) -> bytes:
        """Return this node's encoded coordinate, or ``b""`` if coordinates are off."""
        if not self._ack and self._serf.settings.coordinates:
            self._ack = coordinate.encode_ack(self.coordinates.coordinate)
        return self._ack

    def on_ping(self, node: gossip.Node, rtt_s: float, payload: bytes) -> None:
        """Record the RTT of a direct ping and update the network coordinate."""
        settings = self._serf.settings
        if settings.round_trips and node.name in self._table.states:
            self.round_trips.add(node.name, rtt_s)
        if not settings.coordinates:
            return
        other = coordinate.decode_ack(payload)
        if other is None or node.name not in self._table.states:
            return
        old = self.coordinates.coordinate
        if self.coordinates.update(node.name, other, rtt_s):
            new = self.coordinates.coordinate
            moved_ms = (
                math.dist(old.vec, new.vec) + abs(old.height - new.height)
            ) * 1000
            self._serf.meters.samples("serf.coordinate.adjustment-ms").add(moved_ms)
            self._peer_acks[node.name] = payload
            self._ack = b""

    def handle_event(self, message: EventMessage) -> bool:
        """Deliver a user event if it is new; return whether it was delivered."""
        self.event_clock.witness(message.ltime)
        if not self.events.add(message, self.event_clock.time):
            return False
        self._rejoining.note_event(message.ltime)
        self._serf.emit(
            UserEvent(
                ltime=message.ltime,
                name=message.name,
                payload=message.payload,
                coalesce=message.coalesce,
                is_missed=message.ltime < self._joined_ltime,
            )
        )
        return True


def _remote_member(node: gossip.Node) -> Member:
    """Convert a node from a peer's push/pull to a member with the reported status."""
    member = member_of(node)
    status = _STATUSES.get(node.state)
    return member if status is None else replace(member, status=status)
