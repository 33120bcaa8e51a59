"""The failure detector, which also responds to other nodes' pings.

A probe starts with a direct ping. If no ack arrives in time, it sends indirect pings
and a TCP ping. If there is still no ack when the probe interval ends, the node becomes
suspect.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable

import msgspec

from pyconsul.gossip.codec import (
    encode_ack,
    encode_indirect_ping,
    encode_nack,
    encode_ping,
    encode_suspect,
)
from pyconsul.gossip.messages import (
    Ack,
    Address,
    IndirectPing,
    Nack,
    Node,
    NodeState,
    Ping,
    Suspect,
)
from pyconsul.gossip.outbox import CRC_PROTOCOL
from pyconsul.gossip.rules import StateRules
from pyconsul.gossip.timers import Timer
from pyconsul_support.limits import Limit

TCP_PING_PROTOCOL = 3
NACK_PROTOCOL = 4
RELAYS_MAX = Limit(4096, "gossip_relays")
"""Concurrent indirect probes on behalf of other members; additional requests are
ignored.
"""
FAILURES_KEPT = 16
SEQ_MAX = 0xFFFFFFFF
NACK_TIMEOUT_FRACTION = 0.8
"""The fraction of the probe timeout after which an indirect prober sends a nack.

The value is from the Lifeguard paper. If the prober waited for the full timeout, its
nack would arrive just after the requester's probe has ended.
"""


class Probe(msgspec.Struct, eq=False):
    """The state of a probe in progress."""

    node: Node
    seq: int
    incarnation: int
    sent_at: float
    deadline: float
    timer: Timer | None = None
    direct: bool = True  # No indirect pings were sent yet.
    nacks_expected: int = 0
    nacks: int = 0
    tcp_acked: bool = False
    on_result: Callable[[bool, float], None] | None = None


class _Relay(msgspec.Struct, eq=False):
    """The state of a ping that this node sent because another node asked for it.

    The record says where to forward the target's ack.
    """

    requester: Address
    requester_name: str
    seq: int
    timer: Timer | None = None


class _Pending(msgspec.Struct):
    probes: dict[int, Probe] = msgspec.field(default_factory=dict[int, Probe])
    relays: dict[int, _Relay] = msgspec.field(default_factory=dict[int, _Relay])


class Prober:
    """Probes the other nodes in turn, and responds to their pings."""

    def __init__(self, rules: StateRules, rng: random.Random) -> None:
        self._local = rules.local
        self._settings = rules.settings
        self._delegate = rules.delegate
        self._table = rules.table
        self._outbox = rules.outbox
        self._timers = rules.timers
        self._awareness = rules.awareness
        self._rules = rules
        self._meters = rules.meters
        self._rng = rng
        self._seq = 0
        self._pending = _Pending()
        self._tcp_pings: dict[int, Probe] = {}  # by stream id
        self.failures: deque[tuple[float, str]] = deque(maxlen=FAILURES_KEPT)
        """The time and the target of the latest failed probes, most recent first."""
        self.tcp_only: dict[str, float] = {}
        """When each node last responded over TCP but not over UDP, oldest first."""
        self.heard_while_down: dict[str, tuple[float, str]] = {}
        """The time and source host of the last ping from each suspect or dead node."""

    def start(self, now: float) -> None:
        """Schedule the first probe after a random delay, to desynchronize the nodes."""
        delay_s = self._rng.random() * self._settings.probe_interval
        self._timers.at(now + delay_s, self._next)

    def _next(self, now: float) -> None:
        interval_s = self._awareness.scaled(self._settings.probe_interval)
        self._timers.at(now + interval_s, self._next)
        node = self._table.next_target(now, self._settings.gossip_to_the_dead_time)
        if node is not None:
            if self._awareness.score:
                self._meters.counter("memberlist.degraded.probe").add()
            self._begin(node, now, now + interval_s)

    def probe(
        self,
        node: Node,
        now: float,
        on_result: Callable[[bool, float], None],
        deadline: float | None = None,
    ) -> None:
        """Probe a node out of turn, without suspecting it after a failure.

        ``on_result`` receives whether the node responded, and the current time.
        """
        if deadline is None:
            deadline = now + self._settings.probe_interval
        self._begin(node, now, deadline).on_result = on_result

    def _begin(self, node: Node, now: float, deadline: float) -> Probe:
        probe = Probe(node, self._next_seq(), node.incarnation, now, deadline)
        self._pending.probes[probe.seq] = probe
        ping = self._ping(probe.seq, node.name)
        if node.name not in self._table.nodes:
            # Many such nodes can be off, and would use up the broadcasts' retransmits.
            self._outbox.packet(node.address, node.name, ping)
        elif node.state is NodeState.ALIVE:
            self._outbox.direct(node.address, node.name, ping)
        else:
            # Tell the node that it is suspected, so that it can refute immediately.
            suspect = Suspect(node.incarnation, node.name, self._local.name)
            crc = node.protocol_max >= CRC_PROTOCOL
            messages = [ping, encode_suspect(suspect)]
            self._outbox.compound(node.address, node.name, messages, crc=crc)
        wait_s = self._settings.probe_timeout
        probe.timer = self._timers.at(
            min(now + wait_s, deadline),
            lambda then: self._probe_indirectly(probe, then),
        )
        return probe

    def _next_seq(self) -> int:
        self._seq = self._seq % SEQ_MAX + 1
        return self._seq

    def _ping(self, seq: int, name: str) -> bytes:
        local = self._local
        return encode_ping(Ping(seq, name, local.host, local.port, local.name))

    def _probe_indirectly(self, probe: Probe, now: float) -> None:
        probe.direct = False
        node, local = probe.node, self._local
        # A peer that could reach a node would already have introduced it.
        count = self._settings.indirect_checks if node.name in self._table.nodes else 0
        for peer in self._table.alive.pick(self._rng, count, skip=node):
            nack = peer.protocol_max >= NACK_PROTOCOL
            probe.nacks_expected += nack
            message = IndirectPing(
                probe.seq,
                node.host,
                node.port,
                node.name,
                nack,
                local.host,
                local.port,
                local.name,
            )
            self._outbox.direct(peer.address, peer.name, encode_indirect_ping(message))
        if node.protocol_max >= TCP_PING_PROTOCOL:
            ping = self._ping(probe.seq, node.name)
            stream_id = self._outbox.stream(
                node.address, node.name, ping, probe.deadline, wants_reply=True
            )
            self._tcp_pings[stream_id] = probe
        probe.timer = self._timers.at(
            probe.deadline, lambda then: self._finish(probe, then)
        )

    def _record_duration(self, probe: Probe, now: float) -> None:
        self._meters.samples("memberlist.probeNode").add((now - probe.sent_at) * 1000)

    def _finish(self, probe: Probe, now: float) -> None:
        self._record_duration(probe, now)
        del self._pending.probes[probe.seq]
        if probe.on_result is not None:
            probe.on_result(probe.tcp_acked, now)
            return
        self.tcp_only.pop(probe.node.name, None)
        if probe.tcp_acked:
            self.tcp_only[probe.node.name] = now
            if len(self.tcp_only) > FAILURES_KEPT:
                del self.tcp_only[next(iter(self.tcp_only))]
            self._awareness.apply(-1)
            return
        if probe.nacks_expected:
            self._awareness.apply(max(0, probe.nacks_expected - probe.nacks))
        else:
            self._awareness.apply(1)
        name = probe.node.name
        self.failures.appendleft((now, name))
        suspect = Suspect(probe.incarnation, name, self._local.name)
        self._rules.suspect(suspect, now)

    # Responses to this node's pings.

    def on_ack(self, ack: Ack, now: float) -> None:
        """Handle the ack of a ping that this node sent.

        If the ping was this node's own probe, the probe succeeds. If the ping was sent
        on behalf of another node, the ack is forwarded to that node. Duplicate acks are
        ignored.
        """
        probe = self._pending.probes.pop(ack.seq, None)
        if probe is not None:
            self._record_duration(probe, now)
            if probe.timer is not None:
                probe.timer.cancel()
            self._awareness.apply(-1)
            self.tcp_only.pop(probe.node.name, None)
            self.heard_while_down.pop(probe.node.name, None)
            if probe.direct:
                rtt_s = now - probe.sent_at
                self._delegate.on_ping(probe.node, rtt_s, ack.payload)
            if probe.on_result is not None:
                probe.on_result(True, now)
            return
        relay = self._pending.relays.pop(ack.seq, None)
        if relay is not None:
            if relay.timer is not None:
                relay.timer.cancel()
            self._outbox.direct(
                relay.requester, relay.requester_name, encode_ack(Ack(relay.seq))
            )

    def on_nack(self, nack: Nack) -> None:
        """Count a negative acknowledgement (nack) for a running probe.

        This node asked other nodes to ping the probe's target. A nack means that one of
        them also got no response.
        """
        probe = self._pending.probes.get(nack.seq)
        if probe is not None:
            probe.nacks += 1

    def on_stream(self, stream_id: int, ack: Ack | None) -> bool:
        """Record the result of a TCP ping.

        Return ``False`` if ``stream_id`` does not belong to a TCP ping.
        """
        probe = self._tcp_pings.pop(stream_id, None)
        if probe is None:
            return False
        probe.tcp_acked = ack is not None and ack.seq == probe.seq
        return True

    # Pings from other nodes.

    def on_ping(self, ping: Ping, source: Address, now: float) -> None:
        """Send an ack for a ping, unless the ping names a different node."""
        if ping.node and ping.node != self._local.name:
            return
        self._note_sender(ping.source_node, source[0], now)
        address = _reply_address(ping.source_host, ping.source_port, source)
        payload = self._delegate.ack_payload()
        self._outbox.direct(
            address, ping.source_node, encode_ack(Ack(ping.seq, payload))
        )

    def _note_sender(self, name: str, host: str, now: float) -> None:
        node, heard = self._table.nodes.get(name), self.heard_while_down
        # The table forgets a dead node long before Serf does.
        if node is None or node.state in (NodeState.SUSPECT, NodeState.DEAD):
            heard.pop(name, None)
            heard[name] = now, host
            if len(heard) > FAILURES_KEPT:
                del heard[next(iter(heard))]

    def on_indirect_ping(
        self, request: IndirectPing, source: Address, now: float
    ) -> None:
        """Ping the target for the requester, and relay the ack or send a nack."""
        relays = self._pending.relays
        if RELAYS_MAX.is_full(len(relays)) or not request.target_host:
            return
        requester = _reply_address(request.source_host, request.source_port, source)
        relay = _Relay(requester, request.source_node, request.seq)
        seq = self._next_seq()
        relays[seq] = relay
        target = (request.target_host, request.target_port or self._local.port)
        self._outbox.direct(target, request.node, self._ping(seq, request.node))

        timeout_s = self._settings.probe_timeout

        def expire(_: float) -> None:
            del relays[seq]

        def send_nack(_: float) -> None:
            self._outbox.direct(
                requester, request.source_node, encode_nack(Nack(request.seq))
            )
            # A late ack is still worth relaying.
            relay.timer = self._timers.at(now + timeout_s, expire)

        if request.nack:
            relay.timer = self._timers.at(
                now + NACK_TIMEOUT_FRACTION * timeout_s, send_nack
            )
        else:
            relay.timer = self._timers.at(now + timeout_s, expire)


def _reply_address(host: str, port: int, source: Address) -> Address:
    return (host, port) if host and port else source
