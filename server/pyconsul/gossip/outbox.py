"""Build a node's outgoing packets and streams, piggybacking broadcasts on packets."""

from __future__ import annotations

from pyconsul.gossip.keyring import OVERHEAD_BYTES, Keyring
from pyconsul.gossip.messages import (
    Address,
    Delegate,
    MessageType,
    OpenStream,
    Output,
    SendPacket,
    Settings,
)
from pyconsul.gossip.packet import (
    COMPOUND_HEADER_BYTES,
    COMPOUND_PART_BYTES,
    COMPOUND_PARTS_MAX,
    CRC_BYTES,
    make_compound,
    seal_packet,
)
from pyconsul.gossip.queue import BroadcastQueue
from pyconsul.gossip.stream import seal_stream
from pyconsul.gossip.table import NodeTable

_USER = bytes((MessageType.USER,))
CRC_PROTOCOL = 5
"""The lowest memberlist protocol version that supports packet checksums."""


class Outbox:
    """Builds outgoing packets and streams, and queues them for the I/O layer in order.

    It also holds memberlist's broadcast queue.
    """

    def __init__(
        self,
        settings: Settings,
        keyring: Keyring,
        delegate: Delegate,
        table: NodeTable,
    ) -> None:
        self.queue = BroadcastQueue(settings.retransmit_mult)
        self.own_leave = BroadcastQueue(settings.retransmit_mult)
        """The announcement of this node's leave, which waits for no other message."""
        self.outputs: list[Output] = []
        self._settings = settings
        self._keyring = keyring
        self._delegate = delegate
        self._table = table
        self._streams = 0
        self._limit_plain = settings.udp_buffer_size - COMPOUND_HEADER_BYTES - CRC_BYTES

    def packet(
        self, address: Address, node: str, message: bytes, *, crc: bool = False
    ) -> None:
        """Send ``message`` in one UDP packet, without adding queued broadcasts to the
        packet.

        The message can be a compound message. If ``crc`` is true, the packet gets a
        CRC-32 checksum.
        """
        data = seal_packet(message, self._keyring, self._settings, crc=crc)
        self.outputs.append(SendPacket(address, data, node))

    def compound(
        self, address: Address, node: str, messages: list[bytes], *, crc: bool = False
    ) -> None:
        """Send ``messages`` in UDP packets that each combine up to 255 messages.

        If ``crc`` is true, each packet gets a CRC-32 checksum.
        """
        for start in range(0, len(messages), COMPOUND_PARTS_MAX):
            part = messages[start : start + COMPOUND_PARTS_MAX]
            self.packet(address, node, make_compound(part), crc=crc)

    def direct(self, address: Address, node: str, message: bytes) -> None:
        """Send a message over UDP, and fill the packet with queued broadcasts."""
        extra = self.broadcasts(len(message) + COMPOUND_PART_BYTES)
        if extra:
            self.compound(address, node, [message, *extra])
        else:
            self.packet(address, node, message)

    def broadcasts(self, used: int = 0) -> list[bytes]:
        """Return the queued broadcasts that fit into the remaining space of a packet.

        ``used`` is the number of bytes that the packet already holds. Memberlist's own
        broadcasts come first, except in the space that its delegate (Serf) reserves.
        """
        limit = self._limit_plain - used
        if self._keyring and self._settings.verify_outgoing:
            limit -= OVERHEAD_BYTES
        taken: list[bytes] = []
        overhead = COMPOUND_PART_BYTES + len(_USER)
        reserved = self._delegate.reserve(overhead, limit)
        for queue in self.own_leave, self.queue:
            if queue:
                count = len(self._table.nodes)
                batch = queue.next_batch(COMPOUND_PART_BYTES, limit - reserved, count)
                limit -= sum(map(len, batch)) + COMPOUND_PART_BYTES * len(batch)
                taken += batch
        if limit > overhead:
            for payload in self._delegate.broadcasts(overhead, limit):
                taken.append(_USER + payload)
        return taken

    def stream(
        self,
        address: Address,
        node: str,
        message: bytes,
        deadline: float,
        *,
        wants_reply: bool,
    ) -> int:
        """Ask the I/O layer to send ``message`` over a new TCP connection to
        ``address``.

        Return the ID with which the I/O layer reports the result.
        """
        self._streams += 1
        data = seal_stream(message, self._keyring, self._settings)
        self.outputs.append(
            OpenStream(self._streams, address, data, wants_reply, deadline, node)
        )
        return self._streams

    def encode_reply(self, message: bytes) -> bytes:
        """Encode ``message`` as the reply on a TCP connection that a peer opened."""
        return seal_stream(message, self._keyring, self._settings)
