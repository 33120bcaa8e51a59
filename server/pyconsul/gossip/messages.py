"""Memberlist's data types: settings, nodes, wire messages, outputs and the delegate.

Addresses are ``(ip, port)`` tuples. Times are seconds on the I/O layer's clock.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import Protocol

import msgspec

from pyconsul.lib.timeslice import SlicedWork
from pyconsul.types.errors import ConsulError
from pyconsul_support.limits import Limit

type Address = tuple[str, int]

VERSIONS_DEFAULT = b"\x01\x05\x02\x02\x05\x04"
"""The protocol versions that a Consul agent advertises, as six bytes.

They are the minimum, maximum and current version of the memberlist protocol, followed
by the same three for the delegate (Serf) protocol.
"""

META_BYTES_MAX = 512
MESSAGE_BYTES_MAX = Limit(20 << 20, "gossip_message_bytes")
"""Decoded size of one gossip message over TCP; the exchange fails with an error."""
STREAMS_MAX = Limit(128, "gossip_streams")
"""Concurrent inbound gossip exchanges over TCP; additional connections are closed and
the peer retries.
"""


class GossipError(ConsulError):
    """A gossip operation failed."""


class MergeRefusedError(GossipError):
    """A peer's nodes were rejected by the delegate or have incompatible protocols."""


class DecodeError(GossipError):
    """Bytes from another node are malformed, oversized, or fail to decrypt."""


class MessageType(IntEnum):
    """The type of a memberlist message, sent as its first byte."""

    PING = 0
    INDIRECT_PING = 1
    ACK = 2
    SUSPECT = 3
    ALIVE = 4
    DEAD = 5
    PUSH_PULL = 6
    COMPOUND = 7
    USER = 8
    COMPRESS = 9
    ENCRYPT = 10
    NACK = 11
    CRC = 12
    ERROR = 13
    LABEL = 244


class NodeState(IntEnum):
    """A node's liveness state; the values are those used in push/pull messages."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """Memberlist settings, with durations in seconds.

    The presets are ``LAN``, ``WAN`` and ``LOCAL``.
    """

    tcp_timeout: float = 10.0
    """The timeout for a complete stream exchange."""
    indirect_checks: int = 3
    """The number of nodes asked to probe indirectly when a direct ping fails."""
    retransmit_mult: int = 4
    """Each broadcast is sent ``retransmit_mult * ceil(log10(n + 1))`` times.

    ``n`` is the number of nodes. Serf events and queries can be sent more often; see
    ``queue.reliable_retransmit_limit``.
    """
    suspicion_mult: int = 4
    """The multiplier for the time until a suspect node is declared dead.

    In a pool of ``n`` nodes, the minimum time is ``suspicion_mult * log10(n) *
    probe_interval``.
    """
    suspicion_max_timeout_mult: int = 6
    """The maximum suspicion timeout, as a multiple of the minimum suspicion timeout.

    The maximum applies while no other node has confirmed the suspicion.
    """
    push_pull_interval: float = 30.0
    """Seconds between push/pull exchanges with a random node.

    In pools of more than 32 nodes, the interval grows with the logarithm of the size.
    """
    probe_interval: float = 1.0
    """Seconds between probes. A longer time detects a failed node later."""
    probe_timeout: float = 0.5
    """How long to wait for a direct ack before probing indirectly."""
    awareness_max_multiplier: int = 8
    """The largest factor by which poor local health lengthens the probe interval."""
    gossip_nodes: int = 3
    """Recipients of each gossip round. More spread broadcasts in fewer rounds."""
    gossip_interval: float = 0.2
    """Seconds between gossip rounds. A longer time spreads broadcasts more slowly."""
    gossip_to_the_dead_time: float = 30.0
    """How long dead nodes still receive gossip, so that they can refute their death."""
    dead_node_reclaim_time: float = 0.0
    """Seconds until a node with another ID can take over a dead node's name.

    With 0, the name cannot be taken over.
    """
    udp_buffer_size: int = 1400
    """The maximum size in bytes of a packet that is filled with broadcasts."""
    verify_incoming: bool = True
    """Whether to drop unencrypted messages if a keyring is configured."""
    verify_outgoing: bool = True
    """Whether to encrypt outgoing messages if a keyring is configured."""


LAN = Settings()
WAN = Settings(
    tcp_timeout=30.0,
    suspicion_mult=6,
    push_pull_interval=60.0,
    probe_interval=5.0,
    probe_timeout=3.0,
    gossip_nodes=4,
    gossip_interval=0.5,
    gossip_to_the_dead_time=60.0,
)


class Node(msgspec.Struct, kw_only=True, eq=False):
    """The address, metadata and liveness state of one node in a gossip pool.

    ``Memberlist`` updates this record in place when it learns of a change.
    """

    name: str
    host: str
    port: int
    meta: bytes = b""
    versions: bytes = VERSIONS_DEFAULT
    """The node's protocol versions, as six bytes.

    They are the minimum, maximum and current version of the memberlist protocol,
    followed by the same three for the delegate (Serf) protocol.
    """
    incarnation: int = 0
    state: NodeState = NodeState.ALIVE
    changed_at: float = 0.0
    record: bytes = b""
    """The node's encoded record for push/pull messages, which the table maintains."""
    conflicts: tuple[Address, ...] = ()
    """The latest addresses that claimed this name while the node responded."""

    @property
    def address(self) -> Address:
        """The node's (host, port) for packets and streams."""
        return (self.host, self.port)

    @property
    def protocol_max(self) -> int:
        """The highest memberlist protocol version that the node supports.

        Version 3 adds TCP pings, version 4 adds nacks, and version 5 adds checksums.
        """
        return self.versions[1]


class Delegate(Protocol):
    """The callbacks through which memberlist calls the layer above it (Serf).

    A delegate must be ready before the ``Memberlist`` is created, because that
    constructor calls ``node_meta`` and ``on_join`` for the local node.
    """

    def node_meta(self) -> bytes:
        """Return the local node's metadata, at most ``META_BYTES_MAX`` bytes."""
        ...

    def on_message(self, payload: bytes) -> None:
        """Handle a message that another node's Serf layer sent through memberlist.

        ``payload`` excludes memberlist's message type byte.
        """
        ...

    def reserve(self, overhead: int, limit: int) -> int:
        """Return how many of a new packet's ``limit`` bytes the delegate reserves.

        Memberlist leaves at least that many for the next call of ``broadcasts``.
        """
        ...

    def broadcasts(self, overhead: int, limit: int) -> list[bytes]:
        """Return the delegate's queued messages to piggyback on an outgoing packet.

        They must fit into ``limit`` bytes, counting ``overhead`` extra bytes per
        message.
        """
        ...

    def local_state(self, join: bool) -> bytes:
        """Return the Serf layer's state, which memberlist sends to a peer with its own
        state.

        ``join`` is true if this state exchange (push/pull) is part of joining the pool.
        """
        ...

    def merge_state(self, state: bytes, join: bool) -> SlicedWork[None]:
        """Merge the Serf state that a peer sent in a full state exchange (push/pull).

        ``join`` is true if the exchange is part of joining the pool.
        """
        ...

    def on_push_pull(self) -> None:
        """Handle the success of this node's periodic push/pull."""
        ...

    def on_join(self, node: Node) -> None:
        """Handle a node that is new or has become alive again."""
        ...

    def leave_intent(self, node: Node) -> bytes:
        """Return the message by which a node has announced its leave, or ``b""``."""
        ...

    def on_leave(self, node: Node) -> None:
        """Handle a node that died or left, as shown by ``node.state``."""
        ...

    def on_update(self, node: Node) -> None:
        """Handle a change of a node's metadata."""
        ...

    def has_same_id(self, known: Node, other: Node) -> bool:
        """Return whether the metadata of both nodes has the same node ID."""
        ...

    def on_conflict(self, known: Node, other: Node) -> None:
        """Handle a node at another address that claims a known node's name."""
        ...

    def check_alive(self, node: Node) -> None:
        """Check a node that a gossip message announces as alive.

        Raise ``MergeRefusedError`` to make memberlist ignore the message.
        """
        ...

    def check_merge(self, nodes: Iterable[Node]) -> SlicedWork[None]:
        """Raise ``MergeRefusedError`` to reject the nodes of a joining peer."""
        ...

    def ack_payload(self) -> bytes:
        """Return the bytes that this node attaches when it acknowledges a ping."""
        ...

    def on_ping(self, node: Node, rtt_s: float, payload: bytes) -> None:
        """Handle the acknowledgement of a ping that this node sent directly to
        ``node``.

        ``rtt_s`` is the round-trip time in seconds, and ``payload`` holds the bytes
        that ``node`` attached to the acknowledgement.
        """
        ...


# Outputs.


class SendPacket(msgspec.Struct, frozen=True, gc=False):
    """Tells the I/O layer to send one UDP packet."""

    address: Address
    data: bytes
    node: str = ""
    """The destination's name, if known. Mesh gateways route by it."""


class OpenStream(msgspec.Struct, frozen=True, gc=False):
    """Tells the I/O layer to send ``data`` over a new TCP connection.

    The I/O layer then calls ``stream_done`` with the peer's reply, or with ``None`` if
    no reply arrived by ``deadline``. It parses the reply with
    ``StreamReader(reply=True)``. If ``wants_reply`` is false, it closes the connection
    after writing and reports ``b""``.
    """

    id: int
    address: Address
    data: bytes
    wants_reply: bool
    deadline: float
    node: str = ""


class Joined(msgspec.Struct, frozen=True, gc=False):
    """Reports that the join with this ``id`` has finished.

    ``error`` is empty on success.
    """

    id: int
    error: str


class MergeRefused(msgspec.Struct, frozen=True, gc=False):
    """Reports that a peer's attempt to join through this node was rejected."""

    reason: str


class LeaveSent(msgspec.Struct, frozen=True, gc=False):
    """Reports that the leave message was broadcast, so the node can shut down."""


type Output = SendPacket | OpenStream | Joined | MergeRefused | LeaveSent


# Messages on the wire.


class Ping(msgspec.Struct, frozen=True, gc=False):
    """A message that asks a node for an acknowledgement (ack) to prove that it is
    alive.

    The ack goes to the address in the ``source_host`` and ``source_port`` fields. If
    ``source_host`` is empty, it goes to the address from which the packet came.
    """

    seq: int
    node: str = ""
    source_host: str = ""
    source_port: int = 0
    source_node: str = ""


class IndirectPing(msgspec.Struct, frozen=True, gc=False):
    """A request to ping the target node on the sender's behalf."""

    seq: int
    target_host: str
    target_port: int
    node: str
    nack: bool = False
    source_host: str = ""
    source_port: int = 0
    source_node: str = ""


class Ack(msgspec.Struct, frozen=True, gc=False):
    """The acknowledgement of the ping with sequence number ``seq``."""

    seq: int
    payload: bytes = b""


class Nack(msgspec.Struct, frozen=True, gc=False):
    """Reports that the target of an indirect ping did not respond."""

    seq: int


class Suspect(msgspec.Struct, frozen=True, gc=False):
    """Announces that ``accuser`` suspects that ``node`` has failed."""

    incarnation: int
    node: str
    accuser: str


class Alive(msgspec.Struct, frozen=True, gc=False):
    """Announces that ``node`` is alive, with its address and metadata."""

    incarnation: int
    node: str
    host: str
    port: int
    meta: bytes
    versions: bytes


class Dead(msgspec.Struct, frozen=True, gc=False):
    """Announces that ``node`` is dead or, if ``accuser == node``, that it has left."""

    incarnation: int
    node: str
    accuser: str


class RemoteNode(msgspec.Struct, frozen=True, gc=False):
    """One node's entry in a push/pull message."""

    name: str
    host: str
    port: int
    meta: bytes
    incarnation: int
    state: NodeState
    versions: bytes


class PushPull(msgspec.Struct, frozen=True):
    """The complete state that a peer sends in a push/pull exchange.

    It consists of all the nodes that the peer knows, and the state of the peer's Serf
    layer.
    """

    join: bool
    nodes: list[RemoteNode]
    user_state: bytes
