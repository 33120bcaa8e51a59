"""The Raft transport over TCP, for both outbound and inbound connections.

Each peer gets three connections, dialed on demand: one for pipelined appends, one for
heartbeats and one for votes. Heartbeats therefore never wait behind log entries. Each
snapshot uses a separate connection.

The protocol has no request IDs, so responses must be sent in request order. Messages
that cannot be sent are dropped. Raft retries them, and is notified when AppendEntries
requests are lost.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from time import perf_counter

import msgspec

from pyconsul.net.raft.connections import (
    RAFT_TAG,
    InboundConnection,
    OutboundConnection,
    Receiver,
    ResponseSlot,
)
from pyconsul.net.tls import OutgoingTls, connect_streams
from pyconsul.raft import wire, wire_readers
from pyconsul.raft.messages import (
    AppendRequest,
    AppendResponse,
    HeartbeatRequest,
    HeartbeatResponse,
    Message,
    SnapshotRequest,
    TimeoutNowResponse,
    VoteResponse,
)
from pyconsul.types.errors import ConsulError
from pyconsul_support.formats.host_port import split_host_port
from pyconsul_support.meters import NO_METERS

_log = logging.getLogger(__name__)

IDLE_S = 60.0
MAX_SNAPSHOT_BYTES = 64 << 30
SNAPSHOT_TIMEOUT_S = 10.0
SNAPSHOT_TIMEOUT_BYTES = 256 << 10
_READ = 1 << 18
_PIECE = 1 << 20
_RESPONSES = (AppendResponse, HeartbeatResponse, VoteResponse, TimeoutNowResponse)


class RaftTransport:
    """Manages one server's Raft connections.

    ``timeout_s`` is how long a heartbeat or vote waits for its response before the
    connection is closed. It should be about the election timeout.
    """

    def __init__(
        self,
        server_id: str,
        address: str,
        *,
        timeout_s: float = 5.0,
        tls: OutgoingTls | None = None,
    ) -> None:
        self.server_id = server_id
        self.address = address
        self.timeout_s = timeout_s
        self.tls = tls
        self.encoder = wire.Encoder(server_id, address)
        self.pre_voters: set[str] = set()
        """Addresses of the servers that have responded to a pre-vote."""
        self._receiver: Receiver | None = None
        self._links: dict[tuple[str, str], OutboundConnection] = {}
        self._inbound: set[InboundConnection] = set()
        self._slots: dict[int, ResponseSlot] = {}
        self._tag = 0
        self._dirty: list[OutboundConnection | InboundConnection] = []
        self._closed = False
        self.meters = NO_METERS

    def attach(self, receiver: Receiver) -> None:
        """Set the consumer of incoming messages."""
        self._receiver = receiver

    @property
    def receiver(self) -> Receiver:
        """The consumer of incoming Raft messages."""
        assert self._receiver is not None, "attach() must be called first"
        return self._receiver

    def send(self, address: str, message: Message) -> None:
        """Send a Raft message to a peer.

        A request goes to ``address``. A response goes on the connection that its
        request came from.
        """
        if self._closed:
            return
        if isinstance(message, _RESPONSES):
            slot = self._slots.pop(message.tag, None)
            if slot is not None:
                if slot.kind == wire.APPEND:
                    elapsed_ms = (perf_counter() - slot.received_at) * 1000
                    slot.connection.append_times.add(elapsed_ms)
                slot.set_response(self.encoder.response(slot.kind, message))
            return
        if isinstance(message, AppendRequest):
            kind = "append"
        elif isinstance(message, HeartbeatRequest):
            kind = "heartbeat"
        else:
            kind = "vote"
        link = self._links.get((address, kind))
        if link is None:
            self._forget_idle()
            link = self._links[address, kind] = OutboundConnection(self, address, kind)
        link.send(message)

    async def send_snapshot(
        self,
        address: str,
        message: SnapshotRequest,
        size: int,
        chunks: Iterator[bytes],
    ) -> Message:
        """Stream a snapshot to the server at ``address`` and return its response.

        Raises ``OSError`` (including ``TimeoutError``) or ``ConsulError``.
        """
        loop = asyncio.get_running_loop()
        limit = SNAPSHOT_TIMEOUT_S * max(1.0, size / SNAPSHOT_TIMEOUT_BYTES)
        host, port = split_host_port(address)
        async with asyncio.timeout(limit):
            reader, writer = await connect_streams(host, port, self.tls)
            try:
                writer.write(RAFT_TAG + self.encoder.request(message, size=size))
                while piece := await loop.run_in_executor(None, next, chunks, b""):
                    writer.write(piece)
                    await writer.drain()
                responses = wire_readers.ResponseReader()
                while (response := responses.next()) is None:
                    data = await reader.read(_READ)
                    if not data:
                        raise ConnectionResetError(
                            "connection closed before the response"
                        )
                    responses.feed(data)
                error, plain = response
                if error:
                    raise ConsulError(error)
                return wire.decode_response(wire.request_context(message), plain)
            except wire.WireError as error:
                raise ConsulError(str(error)) from error
            finally:
                writer.transport.abort()

    async def accept(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Serve an inbound Raft connection until it closes.

        The caller has already read the first byte, which selects the protocol.
        """
        inbound = InboundConnection(self, writer)
        self._inbound.add(inbound)
        try:
            if not self._closed:
                await self._serve(reader, inbound)
        except (OSError, wire.WireError, TimeoutError) as error:
            _log.debug("raft: connection ended: error=%s", error)
        finally:
            self._inbound.discard(inbound)
            for slot in inbound.slots:
                self._slots.pop(slot.tag, None)
            inbound.close()

    def reset_inbound(self) -> None:
        """Reset the connections that other servers have opened.

        If a Consul leader can still send after a pipelined append has failed, it can
        stop replicating to that server for the rest of its term (hashicorp/raft#612).
        """
        for inbound in self._inbound:
            inbound.reset()

    def reject_pending(self, reason: str) -> None:
        """Respond with an error to every pending inbound request."""
        slots, self._slots = list(self._slots.values()), {}
        for slot in slots:
            slot.set_response(self.encoder.error(reason))

    async def close(self) -> None:
        """Close every connection."""
        self._closed = True
        for link in self._links.values():
            link.close()
        self._links.clear()
        for inbound in list(self._inbound):
            inbound.close()
        # The transports are freed in the next event loop iteration.
        await asyncio.sleep(0)

    # --- used by OutboundConnection and InboundConnection ---

    def schedule_flush(
        self, connection: OutboundConnection | InboundConnection
    ) -> None:
        """Schedule writing a connection's queued messages after this loop iteration."""
        if not self._dirty:
            asyncio.get_running_loop().call_soon(self._flush)
        self._dirty.append(connection)

    def _flush(self) -> None:
        dirty, self._dirty = self._dirty, []
        for connection in dirty:
            connection.flush()

    def deliver(self, message: Message, address: str) -> None:
        """Pass a peer's Raft response to the ``Receiver`` (the Raft driver)."""
        try:
            self.receiver.receive(message, address)
        except ConsulError:
            pass  # A stopped server ignores responses.

    def stalled(self, address: str) -> None:
        """Close the AppendEntries connection to a server whose heartbeats timed out."""
        if (link := self._links.get((address, "append"))) is not None:
            link.reset(retry=False)

    def _forget_idle(self) -> None:
        now = asyncio.get_running_loop().time()
        for key, link in list(self._links.items()):
            if now - link.used_at > IDLE_S:
                link.close()
                del self._links[key]

    async def _serve(
        self, reader: asyncio.StreamReader, inbound: InboundConnection
    ) -> None:
        requests = wire_readers.RequestReader()
        while True:
            while (request := requests.next()) is not None:
                kind, plain = request
                self._tag += 1
                slot = inbound.add(self._tag, kind)
                try:
                    incoming = wire.decode_request(
                        kind, plain, self.server_id, slot.tag
                    )
                    if not incoming.message.sender:
                        incoming = self._with_sender(incoming)
                    self._slots[slot.tag] = slot
                    message = incoming.message
                    if isinstance(message, SnapshotRequest):
                        await self._receive_snapshot(
                            reader, requests, message, incoming
                        )
                    else:
                        self.receiver.receive(message, incoming.address)
                except (wire.WireError, ConsulError) as error:
                    self._slots.pop(slot.tag, None)
                    slot.set_response(self.encoder.error(str(error)))
                    if kind == wire.SNAPSHOT:
                        inbound.flush()
                        await inbound.drain()
                        return
            await inbound.wait_for_capacity()
            data = await reader.read(_READ)
            if not data:
                return
            requests.feed(data)

    def _with_sender(self, incoming: wire.Incoming) -> wire.Incoming:
        """Return the request with its sender's ID filled in from the sender's address.

        HashiCorp Raft before 1.3.7 sends no server ID.
        """
        sender = self.receiver.id_of(incoming.address) or incoming.address
        message = msgspec.structs.replace(incoming.message, sender=sender)
        return wire.Incoming(message, incoming.address, incoming.size)

    async def _receive_snapshot(
        self,
        reader: asyncio.StreamReader,
        requests: wire_readers.RequestReader,
        message: SnapshotRequest,
        incoming: wire.Incoming,
    ) -> None:
        size = incoming.size
        if size > MAX_SNAPSHOT_BYTES:
            raise ConsulError("the snapshot is too large")
        left = size

        async def read() -> bytes:
            nonlocal left
            if not left:
                return b""
            data = requests.rest(min(left, _PIECE))
            if not data:
                data = await reader.read(min(left, _PIECE))
            if not data:
                raise ConnectionResetError("the snapshot was cut off")
            left -= len(data)
            return data

        limit = SNAPSHOT_TIMEOUT_S * max(1.0, size / SNAPSHOT_TIMEOUT_BYTES)
        async with asyncio.timeout(limit):
            try:
                await self.receiver.receive_snapshot(
                    message, incoming.address, size, read
                )
            except ConsulError:
                # The sender reads the response only after sending everything.
                while left:
                    await read()
                raise
