"""The sans-IO Serf core: membership, user events and queries on top of memberlist.

A ``Serf`` object takes received packets, the results of TCP exchanges and the current
time as input. ``take_outputs`` returns the resulting actions and events in the order in
which they must take effect. All randomness comes from the generator that the caller
supplies.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from heapq import heappop, heappush

from pyconsul.gossip import messages as gossip
from pyconsul.gossip.core import Memberlist
from pyconsul.gossip.keyring import Keyring
from pyconsul.lib.timeslice import SlicedWork, after_each_step
from pyconsul.serf import codec
from pyconsul.serf.delegate import MergeCheck, PoolDelegate
from pyconsul.serf.former_members import FormerMembers
from pyconsul.serf.handover import MemberTransfer
from pyconsul.serf.leave import GracefulLeave
from pyconsul.serf.member import Member, MemberEvent, Status, UserEvent
from pyconsul.serf.members import MemberTable
from pyconsul.serf.messages import (
    EventMessage,
    JoinIntent,
    LeaveIntent,
)
from pyconsul.serf.outputs import QueryEvent, SerfOutput
from pyconsul.serf.queries import QueryParams
from pyconsul.serf.rejoin import Rejoiner
from pyconsul.serf.settings import USER_EVENT_BYTES_MAX, Settings
from pyconsul.serf.snapshot import SnapshotState
from pyconsul.serf.tags import encode_tags
from pyconsul.types.coordinates import Coord
from pyconsul.types.errors import ConfigError, TooLargeError
from pyconsul_support.meters import NO_METERS, Meters

Output = gossip.Output | MemberEvent | UserEvent | SerfOutput
_REAP_PAUSE_S = 0.01


class SerfState(Enum):
    """The local node's lifecycle state: alive, leaving or left."""

    ALIVE = "alive"
    LEAVING = "leaving"
    LEFT = "left"


class Serf:
    """The Serf protocol state of one node in a gossip pool."""

    def __init__(
        self,
        name: str,
        host: str,
        port: int,
        *,
        settings: Settings,
        memberlist_settings: gossip.Settings,
        keyring: Keyring | None,
        tags: Mapping[str, str],
        rng: random.Random,
        now: float,
        snapshot: SnapshotState | None = None,
        merge: MergeCheck | None = None,
        versions: bytes = gossip.VERSIONS_DEFAULT,
        meters: Meters = NO_METERS,
    ) -> None:
        """Create a Serf node that has not joined a pool yet.

        With a ``snapshot`` (even an empty one), the node outputs lines for the Serf
        snapshot file and tries to rejoin the snapshot's members. Raises
        ``TooLargeError`` for oversized tags and ``ConfigError`` for invalid settings.
        """
        if settings.user_event_bytes_max > USER_EVENT_BYTES_MAX:
            raise ConfigError(
                f"user event size limit exceeds limit of {USER_EVENT_BYTES_MAX} bytes"
            )
        self.name = name
        self.address = (host, port)
        self.settings = settings
        self.memberlist_settings = memberlist_settings
        self.keyring = Keyring() if keyring is None else keyring
        self.rng = rng
        self.meters = meters
        self.now = now
        self._outputs: list[Output] = []
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._timer_number = 0
        self._internal_joins: dict[int, Callable[[str], None]] = {}
        self._table = MemberTable(
            name,
            settings,
            emit=self._on_member_event,
            on_accused=self._broadcast_join,
            on_prune=self._prune,
            on_forgotten=lambda name: self.delegate.forget(name),
        )
        self._leaving = GracefulLeave(self, self._table)
        self.rejoining = Rejoiner(self, self._table, writes=snapshot is not None)
        self.delegate = PoolDelegate(
            self,
            self._table,
            self.rejoining,
            meta=encode_tags(tags),
            merge=merge,
        )
        self._query_manager = self.delegate.query_manager
        self._former = FormerMembers(self, snapshot.addresses if snapshot else {})
        if snapshot is not None:
            self._restore(snapshot)
        self.memberlist = Memberlist(
            name,
            host,
            port,
            settings=memberlist_settings,
            keyring=self.keyring,
            delegate=self.delegate,
            rng=rng,
            now=now,
            versions=versions,
            meters=meters,
        )
        self.transfer = MemberTransfer(self, self._table)
        self._table.on_change = self.transfer.note_change
        self.memberlist.table.on_change = self.transfer.note_change
        self._every(settings.reap_interval_s, self._reap)
        self._every(settings.reconnect_interval_s, self.rejoining.reconnect)
        self._every(settings.queue_check_interval_s, self._check_queues)
        self._collect_outputs()

    # Inputs, which are passed on to memberlist.

    def tick(self, now: float) -> None:
        """Run the memberlist and Serf timers that are due at ``now``."""
        self.now = now
        self.memberlist.tick(now)
        while self._timers and self._timers[0][0] <= now:
            heappop(self._timers)[2]()
        self._collect_outputs()

    def receive_packet(self, data: bytes, source: gossip.Address, now: float) -> None:
        """Process a received UDP packet."""
        self.now = now
        start = len(self._outputs)
        self.memberlist.receive_packet(data, source, now)
        if len(self._outputs) > start + 1:
            # A packet has the longest and newest events first, also one from Consul.
            self._outputs[start:] = sorted(self._outputs[start:], key=_event_time)
        self._collect_outputs()

    def receive_stream(self, message: bytes, now: float) -> SlicedWork[bytes | None]:
        """Process an inbound stream message; return the reply bytes, if any.

        The caller must run the returned generator, and can call other methods between
        its steps.
        """
        return self._collecting(self.memberlist.receive_stream(message, now), now)

    def stream_done(
        self, stream_id: int, reply: bytes | None, now: float
    ) -> SlicedWork[None]:
        """Process the result of a TCP exchange that an ``OpenStream`` output requested.

        ``reply`` is the parsed response, or ``None`` if the exchange failed. The caller
        must run the returned generator to its end.
        """
        return self._collecting(self.memberlist.stream_done(stream_id, reply, now), now)

    def next_deadline(self) -> float:
        """Return the time at which ``tick`` is next due."""
        return min(self.memberlist.next_deadline(), self._timers[0][0])

    def take_outputs(self) -> list[Output]:
        """Remove and return the pending actions for the I/O layer, in order."""
        outputs = self._outputs
        self._outputs = []
        return outputs

    # Calls.

    def join(self, address: gossip.Address, now: float, *, node_name: str = "") -> int:
        """Start joining the gossip pool through the node at ``address``.

        Return an ID for this join. When the join has finished, ``take_outputs`` returns
        a ``Joined`` event with that ID.

        ``node_name`` is used only in the error message.
        """
        self.now = now
        join_id = self.memberlist.join(address, now, node_name=node_name)
        self._collect_outputs()
        return join_id

    def reconnect(self, name: str, now: float) -> None:
        """Exchange state with a member, unless this node is leaving."""
        self.now = now
        self.rejoining.reconnect_to(name)
        self._collect_outputs()

    def probe_former_members(self, hosts: Mapping[str, str], now: float) -> None:
        """Probe those of the named hosts that only the Serf snapshot knows.

        ``FormerMemberSilent`` reports each that does not respond. Every call replaces
        the previous one.
        """
        self.now = now
        self._former.probe(hosts)
        self._collect_outputs()

    def leave(self, now: float) -> None:
        """Start leaving the gossip pool gracefully; repeated calls have no effect.

        When the node has left, ``take_outputs`` returns a ``LeaveDone`` event.
        """
        self.now = now
        if not self._leaving.has_begun:
            self.rejoining.note_leave()
            self._leaving.begin()
        self._collect_outputs()

    def force_leave(self, name: str, prune: bool, now: float) -> None:
        """Change the status of the failed member ``name`` to *left* throughout the
        pool.

        If ``prune`` is true, the member is also removed from the member list.
        """
        self.now = now
        ltime = self._table.clock.increment()
        intent = LeaveIntent(ltime=ltime, node=name, prune=prune)
        self._table.leave_intent(intent, now)
        if self.has_alive_peers():
            self.delegate.leaves.add(codec.encode(intent))
        self._collect_outputs()

    def set_tags(self, tags: Mapping[str, str], now: float) -> None:
        """Replace and broadcast the local node's tags; can raise ``TooLargeError``."""
        self.now = now
        self.delegate.meta = encode_tags(tags)
        self.memberlist.update_meta(now)
        if self._table.states[self.name].member.tags != dict(tags):
            self._table.updated(self.memberlist.local)
        self._collect_outputs()

    def user_event(self, name: str, payload: bytes, coalesce: bool, now: float) -> None:
        """Broadcast a user event to all members, including this node.

        Raises ``TooLargeError`` if the event exceeds the size limit.
        """
        self.now = now
        limit = self.settings.user_event_bytes_max
        size = len(name.encode("utf-8", "surrogateescape")) + len(payload)
        what = "user event exceeds configured limit of {} bytes {} encoding"
        if size > limit:
            raise TooLargeError(what.format(limit, "before"))
        message = EventMessage(
            ltime=self.delegate.event_clock.time,
            name=name,
            payload=payload,
            coalesce=coalesce,
        )
        encoded = codec.encode(message)
        if len(encoded) > limit:
            raise TooLargeError(what.format(limit, "after"))
        self.delegate.event_clock.increment()
        self.delegate.handle_event(message)
        self.delegate.user_events.add(encoded)
        self._collect_outputs()

    def query(self, params: QueryParams, now: float) -> int:
        """Broadcast a query and return its ID.

        The ``QueryAck``, ``QueryReply`` and ``QueryDone`` outputs carry that ID.
        Raises ``TooLargeError``, or ``BadRequestError`` for an invalid relay factor.
        """
        self.now = now
        handle = self._query_manager.query(params)
        self._collect_outputs()
        return handle

    def respond(self, query: QueryEvent, payload: bytes, now: float) -> None:
        """Send this node's response to a Serf query.

        Raises ``TooLargeError`` if the response is too large, and ``ConsulError`` if
        the query has expired or this node has already responded.
        """
        self.now = now
        self._query_manager.respond(query, payload)
        self._collect_outputs()

    def key_operation(
        self, operation: str, key: str, now: float, *, relay_factor: int = 0
    ) -> int:
        """Run ``list``, ``install``, ``use`` or ``remove`` on every member's keyring.

        ``key`` is base64-encoded. Return an ID, which the ``KeysDone`` output carries
        with the result. Raises ``BadRequestError``.
        """
        self.now = now
        handle = self._query_manager.query_keys(operation, key, relay_factor)
        self._collect_outputs()
        return handle

    # Views.

    @property
    def state(self) -> SerfState:
        """The local node's lifecycle state: alive, leaving or left."""
        if not self._leaving.has_begun:
            return SerfState.ALIVE
        return SerfState.LEFT if self._leaving.is_over else SerfState.LEAVING

    def members(self) -> list[Member]:
        """Return all members, including those that have failed or left."""
        return list(self._table)

    def servers(self) -> list[Member]:
        """Return the members that are servers, without a scan of all members."""
        return list(self._table.servers.values())

    @property
    def alive_count(self) -> int:
        """The number of members whose status is alive."""
        return self._table.alive_count

    def member(self, name: str) -> Member | None:
        """Return the member with this name, or ``None`` if it is unknown."""
        return self._table.get(name)

    def local_member(self) -> Member:
        """Return the member record of the local node."""
        return self._table.states[self.name].member

    @property
    def coordinate(self) -> Coord:
        """This node's network coordinate."""
        return self.delegate.coordinates.coordinate

    def coordinate_of(self, name: str) -> Coord | None:
        """Return a member's network coordinate from its last ping ack, or ``None``."""
        return self.delegate.coordinate_of(name)

    def round_trips_to(self, name: str) -> Sequence[float]:
        """Return the recent round-trip times to the member ``name``, in seconds.

        The result is empty unless the Serf settings enable the recording of round-trip
        times (``Settings.round_trips``).
        """
        return self.delegate.round_trips.of(name)

    @property
    def encrypted(self) -> bool:
        """Whether gossip is encrypted."""
        return bool(self.keyring)

    def stats(self) -> dict[str, str]:
        """Return the pool's statistics for ``consul info``."""
        numbers = {
            "coordinate_resets": self.delegate.coordinates.resets,
            "event_queue": len(self.delegate.user_events),
            "event_time": self.delegate.event_clock.time,
            "failed": len(self._table.failed),
            "health_score": self.memberlist.health_score,
            "intent_queue": self.delegate.queued_intents,
            "left": len(self._table.left),
            "member_time": self._table.clock.time,
            "members": len(self._table),
            "query_queue": len(self.delegate.queries),
            "query_time": self._query_manager.clock.time,
        }
        stats = {key: str(number) for key, number in numbers.items()}
        stats["encrypted"] = "true" if self.encrypted else "false"
        return dict(sorted(stats.items()))

    # The methods that Serf's components call.

    def emit(self, output: SerfOutput | MemberEvent | UserEvent) -> None:
        """Queue an action or event for the caller to collect with ``take_outputs``."""
        self._outputs.append(output)

    def at(self, when: float, callback: Callable[[], None]) -> None:
        """Schedule ``callback`` for the first tick at or after ``when``."""
        self._timer_number += 1
        heappush(self._timers, (when, self._timer_number, callback))

    def send(self, address: gossip.Address, payload: bytes, node: str = "") -> None:
        """Send a Serf message to one node; a message to this node skips the network."""
        # Behind mesh gateways, a member of another datacenter can have this address.
        if address == self.address and node in ("", self.name):
            self.delegate.on_message(payload)
        else:
            self.memberlist.send_user(address, payload, node)

    def has_alive_peers(self) -> bool:
        """Return whether any other node is alive or suspect."""
        return any(node.name != self.name for node in self.memberlist.alive_nodes())

    def join_without_intent(
        self, name: str, address: gossip.Address, done: Callable[[str], None]
    ) -> None:
        """Start joining the node at ``address``, and report the result to a callback.

        ``done`` is called with the error message, or with ``""`` on success. Unlike
        ``join``, this method does not add a ``Joined`` event to the outputs.
        """
        join_id = self.memberlist.join(address, self.now, node_name=name)
        self._internal_joins[join_id] = done

    # Internals.

    def _collecting[T](self, work: SlicedWork[T], now: float) -> SlicedWork[T]:
        self.now = max(self.now, now)
        return after_each_step(work, self._collect_outputs)

    def _collect_outputs(self) -> None:
        for output in self.memberlist.take_outputs():
            if isinstance(output, gossip.Joined):
                self._joined(output)
            elif isinstance(output, gossip.LeaveSent):
                self._leaving.memberlist_left()
            else:
                self._outputs.append(output)
        self.rejoining.note_clock()

    def _joined(self, output: gossip.Joined) -> None:
        done = self._internal_joins.pop(output.id, None)
        if done is not None:
            done(output.error)
            return
        # A join that ends during a leave would override the leave intent.
        if not output.error and self._table.is_staying:
            self._broadcast_join()
        self._outputs.append(output)

    def _broadcast_join(self) -> None:
        """Announce to the pool that this node has joined.

        The announcement has a later Lamport time than any known leave announcement, so
        it overrides them.
        """
        intent = JoinIntent(ltime=self._table.clock.time, node=self.name)
        self._table.join_intent(intent, self.now)
        self.delegate.intents.add(codec.encode(intent))

    def _on_member_event(self, event: MemberEvent) -> None:
        self.rejoining.note_members(event)
        self.emit(event)

    def _prune(self, member: Member) -> None:
        if member.status is not Status.LEAVING:
            self._table.forget(member.name, is_pruned=True)
            return
        delay = (
            self.settings.broadcast_timeout_s + self.settings.leave_propagate_delay_s
        )
        self.at(self.now + delay, lambda: self._table.forget_unless_alive(member.name))

    def _reap(self) -> None:
        if not self._table.reap(self.now):
            self.at(self.now + _REAP_PAUSE_S, self._reap)

    def _check_queues(self) -> None:
        depth = self.settings.queue_depth_max
        if self.settings.queue_depth_min:
            depth = max(2 * len(self._table), self.settings.queue_depth_min)
        for queue in self.delegate.queues:
            queue.prune(depth)

    def _every(self, interval_s: float, call: Callable[[], None]) -> None:
        def run() -> None:
            self.at(self.now + interval_s, run)
            call()

        self.at(self.now + interval_s, run)

    def _restore(self, snapshot: SnapshotState) -> None:
        self._table.clock.witness(snapshot.clock)
        self.delegate.event_clock.witness(snapshot.event_clock)
        self._query_manager.clock.witness(snapshot.query_clock)
        self.delegate.has_joined = bool(snapshot.alive.keys() - {self.name})
        self.delegate.left_ltime = snapshot.left_event_clock
        self.delegate.events.minimum = snapshot.event_clock + 1
        self._query_manager.buffer.minimum = snapshot.query_clock + 1
        self.rejoining.begin(snapshot)


def _event_time(output: Output) -> int:
    return output.ltime if isinstance(output, UserEvent) else 0
