"""The outbound and inbound connections of the Raft transport.

An ``OutboundConnection`` dials on demand and queues the requests that await a response.
An ``InboundConnection`` queues the responses to send. Both preserve order, because
responses carry no request ID.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from time import perf_counter
from typing import TYPE_CHECKING, Protocol, cast

from pyconsul.net.tls import connect
from pyconsul.raft import wire, wire_readers
from pyconsul.raft.messages import Message, SnapshotRequest
from pyconsul_client.backoff import Backoff
from pyconsul_support.formats.host_port import split_host_port
from pyconsul_support.limits import Limit
from pyconsul_support.meters import UNRECORDED, LabelledMeters
from pyconsul_support.platform.sockets import discard_unsent
from pyconsul_support.timeouts import IdleTimeout, expiry

if TYPE_CHECKING:
    from pyconsul.net.raft.transport import RaftTransport

_log = logging.getLogger(__name__)

RAFT_TAG = b"\x01"
CONNECT_TIMEOUT_S = 2.0
APPEND_TIMEOUT_S = IdleTimeout(10.0)
"""On a slow link, an append also waits for those ahead of it in the pipeline."""
BACKOFF_MIN_S = 0.05
BACKOFF_MAX_S = 1.0
MAX_PENDING_REQUESTS = 512
"""The maximum number of requests that can await a response on one connection.

The Raft core's own limit on in-flight appends is lower.
"""
MAX_BUFFERED = Limit(16 << 20, "raft_unsent_bytes")
"""Bytes buffered for sending to one server; more entries are sent once the buffer
drains.
"""

DROPPED_PRE_VOTES_MAX = 2
"""The number of consecutive dropped pre-votes that marks a peer as lacking pre-vote.

A pre-vote request counts as dropped if the peer closes the connection without
responding. A peer that has ever responded to a pre-vote is never marked.
"""

Read = Callable[[], Awaitable[bytes]]
"""A function that returns the next chunk of an incoming snapshot.

It raises an exception if the stream ends early.
"""


class Receiver(Protocol):
    """The consumer of incoming Raft messages, implemented by the Raft driver."""

    def receive(self, message: Message, address: str) -> None:
        """Process a message; raise ``ConsulError`` if it cannot be processed."""
        ...

    async def receive_snapshot(
        self, message: SnapshotRequest, address: str, size: int, read: Read
    ) -> None:
        """Receive a Raft snapshot of ``size`` bytes from the leader at ``address``.

        Each call to ``read`` returns the next chunk of the snapshot. Raise
        ``ConsulError`` if the snapshot cannot be accepted.
        """
        ...

    def appends_lost(self, server_id: str, *, retry: bool) -> None:
        """Make the leader resend the AppendEntries requests that a broken connection
        lost.

        If ``retry`` is true, the leader contacts the follower ``server_id``
        immediately. Otherwise it waits for that follower's next heartbeat response.
        """
        ...

    def id_of(self, address: str) -> str:
        """Return the ID of the server at ``address``, or "" if it is unknown."""
        ...


class OutboundConnection:
    """An outbound connection to one server for appends, heartbeats or votes."""

    def __init__(self, owner: RaftTransport, address: str, kind: str) -> None:
        self.owner = owner
        self.address = address
        self.kind = kind
        self.used_at = 0.0
        self._loop = asyncio.get_running_loop()
        self._timeout = APPEND_TIMEOUT_S if kind == "append" else owner.timeout_s
        self._peer = ""
        self._pending: deque[tuple[float, wire.RequestContext, float]] = deque()
        """Each request's loop time, context, and precise time for the metrics."""
        self._round_trips = self._entries = UNRECORDED
        self._out: list[bytes] = []
        self._marked = False
        self._connection: _Connection | None = None
        self._dial: asyncio.Task[None] | None = None
        self._backoff = Backoff(BACKOFF_MIN_S, BACKOFF_MAX_S)
        self._not_before = 0.0
        self._responded_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._dropped_pre_votes = 0
        """The number of consecutive pre-votes that the peer has dropped."""

    def send(self, message: Message) -> None:
        """Queue a Raft request for sending.

        The request is dropped if the queue is full or the connection is waiting to
        reconnect.
        """
        now = self.used_at = self._loop.time()
        if message.target != self._peer:
            self._set_peer(message.target)
        connection = self._connection
        if connection is None and self._dial is None:
            if now < self._not_before and self.kind != "vote":
                self._report_lost(retry=False)
                return
            self._dial = self._loop.create_task(self._connect())
        full = len(self._pending) >= MAX_PENDING_REQUESTS
        if full or (
            connection is not None and MAX_BUFFERED.is_below(connection.buffered())
        ):
            self._report_lost(retry=False)
            return
        self._pending.append((now, wire.request_context(message), perf_counter()))
        self._out.append(self.owner.encoder.request(message))
        if self._timer is None:
            self._timer = self._loop.call_later(self._timeout, self._check)
        if self.kind == "heartbeat":
            self.flush()  # On a busy server, the next iteration is much later.
        elif connection is not None and not self._marked:
            self._marked = True
            self.owner.schedule_flush(self)

    def _set_peer(self, peer: str) -> None:
        self._peer = peer
        meters = LabelledMeters(self.owner.meters, (("peer_id", peer),))
        if self.kind == "append":
            self._round_trips = meters.samples("raft.replication.appendEntries.rpc")
            self._entries = meters.counter("raft.replication.appendEntries.logs")
        elif self.kind == "heartbeat":
            self._round_trips = meters.samples("raft.replication.heartbeat")

    def flush(self) -> None:
        """Write the queued requests to the connection."""
        self._marked = False
        if self._connection is not None and self._out:
            data = b"".join(self._out)
            self._out.clear()
            self._connection.write(data)

    def on_response(self, error: str, plain: object) -> None:
        """Handle a peer's response to the oldest unanswered Raft request.

        ``error`` is the response's error string, and ``plain`` is its msgpack map.
        Raises ``WireError`` if the response is invalid.
        """
        if not self._pending:
            raise wire.WireError("received a response without a pending request")
        _, context, sent_at = self._pending.popleft()
        self._backoff.reset()
        self._responded_at = self._loop.time()
        if error:
            _log.debug("raft: request rejected: peer=%s error=%s", self.address, error)
            if context.kind == wire.PRE_VOTE and wire.is_unknown_request(error):
                self.owner.deliver(wire.implicit_pre_vote_grant(context), self.address)
            elif context.kind == wire.TIMEOUT_NOW:
                self.owner.deliver(wire.rejected_transfer(context), self.address)
            if self.kind == "append":
                self._report_lost(retry=False)
            return
        try:
            response = wire.decode_response(context, plain)
        except wire.WrongPeerError as wrong_peer:
            _log.debug(
                "raft: request rejected: peer=%s error=%s", self.address, wrong_peer
            )
            if self.kind == "append":
                self._report_lost(retry=False)
            return
        if context.kind == wire.PRE_VOTE:
            self.owner.pre_voters.add(self.address)
        self._round_trips.add((perf_counter() - sent_at) * 1000)
        self._entries.add(context.last - context.prev)
        self.owner.deliver(response, self.address)

    def on_closed(self, connection: _Connection, *, answered: bool) -> None:
        """Discard the pending requests after the socket has closed.

        ``answered`` says whether any response arrived on the socket. If none did, the
        next dial waits for a backoff delay.
        """
        if connection is self._connection:
            dropped = self._unsupported_pre_vote()
            self.reset(retry=answered)
            if self.kind == "heartbeat" and answered:
                # A restarted follower needs the commit index, also in an idle cluster.
                self._lost(retry=True)
            if dropped is not None:
                self.owner.deliver(wire.implicit_pre_vote_grant(dropped), self.address)

    def _unsupported_pre_vote(self) -> wire.RequestContext | None:
        """Return the pending pre-vote if the peer seems not to support pre-votes.

        Otherwise return ``None``. This method is called when the connection has closed.

        HashiCorp Raft before 1.7 closes the connection when it receives a pre-vote.
        Waiting for that peer's response would leave a mixed-version cluster without a
        leader.

        A peer that is shutting down also closes the connection. A peer therefore counts
        as old only if it has dropped repeated pre-votes and has not responded to one
        before.
        """
        context = self._pending[0][1] if self._pending and not self._out else None
        if context is None or context.kind != wire.PRE_VOTE:
            return None
        self._dropped_pre_votes += 1
        if (
            self.address in self.owner.pre_voters
            or self._dropped_pre_votes < DROPPED_PRE_VOTES_MAX
        ):
            return None
        return context

    def reset(self, *, retry: bool) -> None:
        """Close the socket and discard the pending requests.

        The next dial waits for a backoff delay unless ``retry`` is true.
        """
        if self._connection is not None:
            connection, self._connection = self._connection, None
            connection.abort()
        self._pending.clear()
        self._out.clear()
        self._stop_timer()
        if not retry:
            self._not_before = self._loop.time() + self._backoff.next_delay()
        self._report_lost(retry=retry)

    def close(self) -> None:
        """Close the connection without asking the driver to resend pending entries."""
        self._stop_timer()
        if self._dial is not None:
            self._dial.cancel()
        if self._connection is not None:
            connection, self._connection = self._connection, None
            connection.abort()

    def _report_lost(self, *, retry: bool) -> None:
        if self.kind == "append" and self._peer:
            # Defer the call, because the core may be in the middle of sending.
            self._loop.call_soon(self._lost, retry)

    def _lost(self, retry: bool) -> None:
        self.owner.receiver.appends_lost(self._peer, retry=retry)

    async def _connect(self) -> None:
        try:
            host, port = split_host_port(self.address)
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                connection = _Connection(self)
                await connect(connection, host, port, self.owner.tls)
        except (OSError, ValueError) as error:
            self._dial = None
            self._dropped_pre_votes = 0
            _log.debug("raft: cannot connect: peer=%s error=%s", self.address, error)
            self.reset(retry=False)
            return
        self._dial = None
        self._connection = connection
        connection.write(RAFT_TAG)
        self.flush()
        if self._pending and self._timer is None:
            self._timer = self._loop.call_later(self._timeout, self._check)

    def _check(self) -> None:
        self._timer = None
        if not self._pending:
            return
        due = expiry(self._timeout, self._pending[0][0], self._responded_at)
        now = self._loop.time()
        if due > now:
            self._timer = self._loop.call_later(due - now, self._check)
            return
        if self._connection is not None:
            _log.debug(
                "raft: request timed out: peer=%s kind=%s", self.address, self.kind
            )
            self.reset(retry=False)
            if self.kind == "heartbeat":
                self.owner.stalled(self.address)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class _Connection(asyncio.Protocol):
    """The asyncio protocol for the current socket of an ``OutboundConnection``."""

    def __init__(self, link: OutboundConnection) -> None:
        self._link = link
        self._responses = wire_readers.ResponseReader()
        self._answered = False
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass asyncio.Transport.
        self._transport = cast("asyncio.Transport", transport)

    def write(self, data: bytes) -> None:
        if self._transport is not None:
            self._transport.write(data)

    def buffered(self) -> int:
        transport = self._transport
        return transport.get_write_buffer_size() if transport is not None else 0

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        try:
            self._responses.feed(data)
            while (response := self._responses.next()) is not None:
                self._answered = True
                self._link.on_response(*response)
        except wire.WireError as error:
            _log.warning(
                "raft: invalid response: peer=%s error=%s", self._link.address, error
            )
            self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._link.on_closed(self, answered=self._answered)


class ResponseSlot:
    """A place in a connection's response queue, reserved for one Raft request.

    Reserving the place ensures that responses are sent in the order of their requests.
    """

    __slots__ = ("connection", "data", "kind", "received_at", "tag")

    def __init__(self, served: InboundConnection, tag: int, kind: int) -> None:
        self.connection = served
        self.tag = tag
        self.received_at = perf_counter()
        self.kind = kind
        self.data: bytes | None = None

    def set_response(self, data: bytes) -> None:
        """Store the encoded Raft response and schedule its write to the connection."""
        self.data = data
        self.connection.ready()


class InboundConnection:
    """A connection opened by another server; responses are sent in request order."""

    def __init__(self, owner: RaftTransport, writer: asyncio.StreamWriter) -> None:
        self.slots: deque[ResponseSlot] = deque()
        self.append_times = owner.meters.samples("raft.rpc.appendEntries")
        self._owner = owner
        self._writer = writer
        self._marked = False
        self._has_capacity = asyncio.Event()

    def add(self, tag: int, kind: int) -> ResponseSlot:
        """Reserve and return a place in the response queue for a new Raft request.

        ``tag`` is the transport's ID for the request, and ``kind`` is the request's
        type.
        """
        slot = ResponseSlot(self, tag, kind)
        self.slots.append(slot)
        return slot

    def ready(self) -> None:
        """Schedule writing the queued Raft responses, now that one is available."""
        if not self._marked:
            self._marked = True
            self._owner.schedule_flush(self)

    def flush(self) -> None:
        """Write the queued responses in order, up to the first that is not ready."""
        self._marked = False
        parts: list[bytes] = []
        while self.slots and (data := self.slots[0].data) is not None:
            parts.append(data)
            self.slots.popleft()
        if parts and not self._writer.transport.is_closing():
            self._writer.write(b"".join(parts))
        if len(self.slots) < MAX_PENDING_REQUESTS:
            self._has_capacity.set()

    async def wait_for_capacity(self) -> None:
        """Wait until the connection has capacity for more requests (backpressure)."""
        if len(self.slots) >= MAX_PENDING_REQUESTS:
            self._has_capacity.clear()
            await self._has_capacity.wait()
        await self._writer.drain()

    async def drain(self) -> None:
        """Wait until the write buffer has drained."""
        await self._writer.drain()

    def reset(self) -> None:
        """Close the connection so that the peer's next write fails."""
        transport = self._writer.transport
        if not transport.is_closing():
            self.flush()
            if (connection := transport.get_extra_info("socket")) is not None:
                discard_unsent(connection)
            transport.abort()

    def close(self) -> None:
        """Close the connection and wake any task in ``wait_for_capacity``."""
        self._has_capacity.set()
        self._writer.close()
