"""The sans-IO memberlist core, which tracks which nodes are alive and gossips changes.

The I/O layer passes in received packets, TCP messages and the current time. After each
call, it performs the actions that ``take_outputs`` returns. It also calls ``tick`` at
the time that ``next_deadline`` returns.

A TCP message can list thousands of nodes, so the methods that process one return a
generator. The I/O layer runs it in time slices, takes the outputs after each step, and
can call any other method between steps.
"""

from __future__ import annotations

import random
from collections.abc import Callable

import msgspec

from pyconsul.gossip.address_changes import AddressChanges
from pyconsul.gossip.awareness import Awareness
from pyconsul.gossip.codec import (
    decode_ack,
    decode_alive,
    decode_dead,
    decode_error,
    decode_indirect_ping,
    decode_nack,
    decode_ping,
    decode_suspect,
    decode_user_stream,
    encode_ack,
    encode_error,
)
from pyconsul.gossip.keyring import Keyring
from pyconsul.gossip.merge import Merger, push_pull_interval_s
from pyconsul.gossip.messages import (
    META_BYTES_MAX,
    VERSIONS_DEFAULT,
    Ack,
    Address,
    DecodeError,
    Delegate,
    GossipError,
    Joined,
    MergeRefused,
    MergeRefusedError,
    MessageType,
    Node,
    NodeState,
    Output,
    Settings,
)
from pyconsul.gossip.outbox import CRC_PROTOCOL, Outbox
from pyconsul.gossip.packet import open_packet
from pyconsul.gossip.probe import Prober
from pyconsul.gossip.rules import StateRules
from pyconsul.gossip.stream import decompressed
from pyconsul.gossip.table import NodeTable
from pyconsul.gossip.timers import Timers
from pyconsul.lib.timeslice import SlicedWork
from pyconsul_support.formats.host_port import join_host_port
from pyconsul_support.meters import NO_METERS, Meters

_PING = MessageType.PING.value
_INDIRECT_PING = MessageType.INDIRECT_PING.value
_ACK = MessageType.ACK.value
_SUSPECT = MessageType.SUSPECT.value
_ALIVE = MessageType.ALIVE.value
_DEAD = MessageType.DEAD.value
_PUSH_PULL = MessageType.PUSH_PULL.value
_USER = MessageType.USER.value
_NACK = MessageType.NACK.value
_ERROR = MessageType.ERROR.value


class _Exchange(msgspec.Struct):
    """A full membership exchange (push/pull) that this node started with a peer."""

    address: Address
    node_name: str
    join: bool
    started_at: float


class Memberlist:
    """The memberlist protocol state of one node in a gossip pool.

    The constructor takes the node's advertised address as ``host`` and ``port``. Its
    ``delegate`` argument holds the callbacks of the layer above (Serf). The constructor
    asks the delegate for the local node's metadata, and notifies it that the local node
    has joined. It raises ``GossipError`` if the metadata is too long.
    """

    def __init__(
        self,
        name: str,
        host: str,
        port: int,
        *,
        settings: Settings,
        keyring: Keyring,
        delegate: Delegate,
        rng: random.Random,
        now: float,
        versions: bytes = VERSIONS_DEFAULT,
        meters: Meters = NO_METERS,
    ) -> None:
        self._settings = settings
        self._keyring = keyring
        self._delegate = delegate
        self._rng = rng
        self._now = now  # The latest time passed in, for work that spans time slices.
        self._exchanges: dict[int, _Exchange] = {}  # by stream id
        self._meters = meters
        self.gossip_rounds = 0
        self.packets_dropped = 0
        """The number of received packets and messages that were dropped as invalid.

        The causes are a malformed encoding, an unknown encryption key or a label.
        """

        table = self.table = NodeTable(rng)
        self.nodes = table.nodes
        """Every known node by name, the dead and left ones included."""
        self.local = Node(
            name=name, host=host, port=port, versions=versions, changed_at=now
        )
        table.add_local(self.local)
        timers = self._timers = Timers()
        awareness = self._awareness = Awareness(settings.awareness_max_multiplier)
        outbox = self._outbox = Outbox(settings, keyring, delegate, table)
        self._rules = StateRules(
            self.local, settings, delegate, table, outbox, timers, awareness, meters
        )
        self._prober = Prober(self._rules, rng)
        self._rules.on_new_address = AddressChanges(self._rules, self._prober).request
        self._merger = Merger(self.local, delegate, table, self._rules)

        self._read_meta()
        self._rules.announce(now)
        delegate.on_join(self.local)
        self._prober.start(now)
        timers.at(now + rng.random() * settings.gossip_interval, self._gossip)
        interval_s = settings.push_pull_interval
        timers.at(now + rng.random() * interval_s, self._push_pull)

    # Time.

    def tick(self, now: float) -> None:
        """Run the probe, gossip and push/pull timers that are due at ``now``."""
        self._now = now
        self._timers.run(now)

    def next_deadline(self) -> float:
        """Return when ``tick`` is due next."""
        return self._timers.next_deadline()

    def take_outputs(self) -> list[Output]:
        """Remove and return the pending actions for the I/O layer, in order."""
        outputs = self._outbox.outputs
        if not outputs:
            return []
        taken = outputs.copy()
        outputs.clear()
        return taken

    def _gossip(self, now: float) -> None:
        settings = self._settings
        self._timers.at(now + settings.gossip_interval, self._gossip)
        self.gossip_rounds += 1
        candidates = self.table.gossip
        if not candidates:
            return
        messages = self._outbox.broadcasts()
        if not messages:
            return
        for node in candidates.pick_round_robin(self._rng, settings.gossip_nodes):
            # Take a new set for each node, so that each send is counted.
            messages = messages or self._outbox.broadcasts()
            if not messages:
                return
            crc = node.protocol_max >= CRC_PROTOCOL
            self._outbox.compound(node.address, node.name, messages, crc=crc)
            messages = []

    def _push_pull(self, now: float) -> None:
        interval_s = push_pull_interval_s(
            self._settings.push_pull_interval, len(self.nodes)
        )
        self._timers.at(now + interval_s, self._push_pull)
        for node in self.table.alive.pick(self._rng, 1):
            self._exchange(node.address, node.name, False, now)

    def _exchange(self, address: Address, name: str, join: bool, now: float) -> int:
        message = self._merger.local_message(join)
        deadline = now + self._settings.tcp_timeout
        stream_id = self._outbox.stream(
            address, name, message, deadline, wants_reply=True
        )
        self._exchanges[stream_id] = _Exchange(address, name, join, now)
        return stream_id

    # Packets.

    def receive_packet(self, data: bytes, source: Address, now: float) -> None:
        """Process a UDP packet; drop and count any messages that cannot be decoded."""
        self._now = now
        try:
            messages = open_packet(data, self._keyring, self._settings)
        except DecodeError:
            self.packets_dropped += 1
            return
        for message in messages:
            try:
                self._handle(message, source, now)
            except DecodeError:  # The other parts are still processed.
                self.packets_dropped += 1

    def _handle(self, message: bytes, source: Address, now: float) -> None:
        kind = message[0]
        if kind == _USER:
            self._delegate.on_message(message[1:])
            return
        body = message[1:]
        if kind == _ACK:
            self._prober.on_ack(decode_ack(body), now)
        elif kind == _PING:
            self._prober.on_ping(decode_ping(body), source, now)
        elif kind == _ALIVE:
            self._rules.alive(decode_alive(body), now)
        elif kind == _SUSPECT:
            self._rules.suspect(decode_suspect(body), now)
        elif kind == _DEAD:
            self._rules.dead(decode_dead(body), now)
        elif kind == _INDIRECT_PING:
            self._prober.on_indirect_ping(decode_indirect_ping(body), source, now)
        elif kind == _NACK:
            self._prober.on_nack(decode_nack(body))
        else:
            raise DecodeError(f"unexpected message type {kind} in a packet")

    def send_user(self, address: Address, payload: bytes, node: str = "") -> None:
        """Send a message of the layer above memberlist (Serf) to one node.

        The message gets its own UDP packet, and delivery is not guaranteed.
        """
        self._outbox.packet(address, node, bytes((_USER,)) + payload)

    # Streams.

    def receive_stream(self, message: bytes, now: float) -> SlicedWork[bytes | None]:
        """Process a memberlist message that a peer sent over a TCP connection.

        Return the bytes of the reply, or ``None`` if the message needs no reply.
        """
        self._now = max(self._now, now)
        try:
            return (yield from self._serve(message))
        except DecodeError as error:
            return self._outbox.encode_reply(encode_error(str(error)))

    def _serve(self, message: bytes) -> SlicedWork[bytes | None]:
        message = yield from decompressed(message)
        kind, body = message[0], memoryview(message)[1:]
        if kind == _PUSH_PULL:
            remote = yield from self._merger.decode(body)
            # Build the reply first, so it holds the state from before the merge.
            answer = self._outbox.encode_reply(self._merger.local_message(remote.join))
            yield
            try:
                yield from self._merger.merge(remote, lambda: self._now)
            except MergeRefusedError as error:
                self._outbox.outputs.append(MergeRefused(str(error)))
            return answer
        if kind == _PING:
            ping = decode_ping(body)
            if ping.node and ping.node != self.local.name:
                return None
            # Unlike gossiped metadata, this copy cannot be outdated.
            ack = Ack(ping.seq, self.local.meta)
            return self._outbox.encode_reply(encode_ack(ack))
        if kind == _USER:
            self._delegate.on_message(decode_user_stream(body))
            return None
        raise DecodeError(f"unexpected message type {kind} in a stream")

    def stream_done(
        self, stream_id: int, reply: bytes | None, now: float
    ) -> SlicedWork[None]:
        """Process the result of a TCP exchange that an ``OpenStream`` output requested.

        ``reply`` is the parsed response, or ``None`` if the exchange failed.
        """
        self._now = max(self._now, now)
        exchange = self._exchanges.pop(stream_id, None)
        if exchange is None:
            self._prober.on_stream(stream_id, (yield from ack_in(reply)))
            return
        error = ""
        try:
            yield from self._finish_exchange(reply)
        except GossipError as problem:
            error = str(problem)
        elapsed_ms = (self._now - exchange.started_at) * 1000
        self._meters.samples("memberlist.pushPullNode").add(elapsed_ms)
        if exchange.join:
            if error:
                host, port = exchange.address
                where = join_host_port(host, port)
                if exchange.node_name:
                    error = f"{error} (node '{exchange.node_name}')"
                error = f"Failed to join {where}: {error}"
            self._outbox.outputs.append(Joined(stream_id, error))
        elif not error:
            self._outbox.queue.drop_backlog(keep=self.local.name)
            yield
            self._delegate.on_push_pull()

    def _finish_exchange(self, reply: bytes | None) -> SlicedWork[None]:
        if not reply:
            raise GossipError("no response")
        reply = yield from decompressed(reply)
        kind, body = reply[0], memoryview(reply)[1:]
        if kind == _ERROR:
            raise GossipError(f"remote error: {decode_error(body)}")
        if kind != _PUSH_PULL:
            raise GossipError(f"received invalid msgType ({kind})")
        remote = yield from self._merger.decode(body)
        yield from self._merger.merge(remote, lambda: self._now)

    # Operations for the layer above.

    def join(self, address: Address, now: float, *, node_name: str = "") -> int:
        """Start joining the node at ``address`` with a push/pull exchange.

        Return an ID, which the ``Joined`` output carries when the join has finished.
        ``node_name`` is the expected name, for the transport and the error message.
        """
        return self._exchange(address, node_name, True, now)

    def local_state(self) -> bytes:
        """Return this node's view of the pool, as a message for ``receive_stream``."""
        return self._merger.local_message(False)

    def probe_address(
        self,
        name: str,
        address: Address,
        now: float,
        deadline: float,
        on_result: Callable[[bool, float], None],
    ) -> None:
        """Ping a node that is not a member, over UDP and then over TCP.

        ``on_result`` receives whether the node responded in time, and the current time.
        """
        node = Node(name=name, host=address[0], port=address[1])
        self._prober.probe(node, now, on_result, deadline)

    def update_meta(self, now: float) -> None:
        """Broadcast the delegate's new ``node_meta``, unless this node is leaving.

        Raises ``GossipError`` if the metadata is too long.
        """
        if self._rules.leaving:
            return
        before = self.local.meta
        self._read_meta()
        self._rules.announce(now)
        if self.local.meta != before:
            self._delegate.on_update(self.local)

    def _read_meta(self) -> None:
        meta = self._delegate.node_meta()
        if len(meta) > META_BYTES_MAX:
            raise GossipError(
                f"Encoded length of tags exceeds limit of {META_BYTES_MAX} bytes"
            )
        self.local.meta = meta

    def leave(self, now: float) -> None:
        """Broadcast that this node is leaving the pool.

        The caller must keep the node running until it outputs ``LeaveSent``.
        """
        self._rules.leave(now)

    def alive_nodes(self) -> list[Node]:
        """Return nodes that are alive or suspect, the local one included."""
        nodes = self.nodes.values()
        return [node for node in nodes if node.state <= NodeState.SUSPECT]

    def suspected_since(self, since: float) -> list[str]:
        """Return the names of the nodes that failed a probe since the time ``since``.

        Only this node's own probes count. The most recent failure comes first.
        """
        return [name for at, name in self._prober.failures if at >= since]

    def tcp_only_since(self, since: float) -> list[str]:
        """Return the nodes whose last probe after ``since`` worked only over TCP."""
        return [name for name, at in self._prober.tcp_only.items() if at >= since]

    @property
    def heard_while_down(self) -> dict[str, tuple[float, str]]:
        """The time and source host of the last ping from each suspect or dead node."""
        return self._prober.heard_while_down

    @property
    def queued(self) -> int:
        """The number of membership messages in the broadcast queue."""
        return len(self._outbox.queue) + len(self._outbox.own_leave)

    @property
    def health_score(self) -> int:
        """The Lifeguard score, from 0 (healthy) to ``awareness_max_multiplier - 1``."""
        return self._awareness.score


def ack_in(reply: bytes | None) -> SlicedWork[Ack | None]:
    """Return the ack in the reply to a TCP ping, or ``None``."""
    try:
        reply = yield from decompressed(reply or b"")
        return decode_ack(reply[1:]) if reply[0] == _ACK else None
    except DecodeError:
        return None
