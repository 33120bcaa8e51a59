"""The RPC client: one multiplexed connection per server, dialed on demand.

``RpcPool.call`` returns a future. The calls of one event loop iteration are sent in a
few writes. Each call in flight has its own yamux stream, and idle streams are reused.
Cancelling a future resets its stream, which makes the server drop the call.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import msgspec

from pyconsul.calls.methods import READ_METHODS
from pyconsul.lib.futures import EagerFuture, link_futures, succeed, then
from pyconsul.lib.tasks import Tasks
from pyconsul.net.rpc.codec.bodies import Body
from pyconsul.net.rpc.codec.methods import RpcMethod
from pyconsul.net.rpc.consul_exports import EXPORTED_SERVICES, read_consul_exports
from pyconsul.net.rpc.errors import (
    STREAM_CLOSING_ERRORS,
    UNKNOWN_METHOD_PREFIX,
    RpcConnectionError,
    broken_call,
    dial_error,
    error_from_text,
)
from pyconsul.net.rpc.framing import (
    MIB,
    FramingError,
    MessageReader,
    Methods,
    encode_pair,
    known_methods,
)
from pyconsul.net.rpc.grpc_fallback import GrpcFallback
from pyconsul.net.rpc.reply_decoder import ReplyDecoder
from pyconsul.net.rpc.streaming.grpc_methods import GRPC_METHODS, TRANSFER_LEADER
from pyconsul.net.rpc.yamux import YamuxLink
from pyconsul.net.tls import OutgoingTls, connect, type_byte
from pyconsul.types.errors import (
    ConsulError,
    NotFoundError,
    peer_lacks_method,
    peer_lacks_service,
)
from pyconsul.types.messages import EmptyRequest, Reply
from pyconsul.yamux.events import (
    Event,
    StreamData,
    StreamEnded,
    StreamReset,
    WentAway,
    YamuxSettings,
)
from pyconsul_support.formats.host_port import split_host_port
from pyconsul_support.platform.sockets import discard_unsent, is_backing_off
from pyconsul_support.timeouts import expiry

_log = logging.getLogger(__name__)

_TAG = b"\x04"
STALLED_S = 1.0
"""Seconds within which a connection must respond after a partition has ended."""
_FIRST_BATCH = 8
"""The number of calls after which a connection writes before the loop iteration ends.

Without this, all concurrent requests of an agent end up in one batch, and the agent and
the server take turns instead of working at the same time. Each further batch in the
iteration is twice as large, so that a burst needs few writes.
"""


class RpcPoolLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The timeouts (in seconds) and size limits of an RPC connection pool."""

    dial_timeout_s: float = 10.0
    idle_s: float = 120.0
    """A connection is closed after this long without calls."""
    idle_streams: int = 32
    """The number of idle streams kept for reuse (64 on servers)."""
    max_reply: int = 256 * MIB
    max_waiting: int = 65536
    """Maximum number of calls queued for a connection or for a free stream."""
    tick_s: float = 0.25
    """Seconds between timeout checks, and thus the precision of all timeouts."""
    silence_s: float = math.inf
    """Seconds that a server can stay silent after a call before the pool pings it."""
    doubt_s: float = math.inf
    """Seconds without a ping response until ``RpcPool.on_silent`` reports the server.

    As for the keepalive timeout, ``yamux.keepalive_round_trips`` RTTs are added.
    """
    dial_doubt_s: float = math.inf
    """Seconds that a dial can take until ``RpcPool.on_silent`` reports the server."""
    yamux: YamuxSettings = YamuxSettings()


class _Call(EagerFuture):
    """The future of an RPC in flight, along with its connection and stream.

    The class overrides ``cancel`` to detect cancellation. Detecting it with a done
    callback would add an event loop iteration to every call.
    """

    __slots__ = (
        "args",
        "link",
        "method",
        "name",
        "request",
        "started_at",
        "stream",
        "timeout_s",
    )

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        name: str,
        method: RpcMethod,
        args: Any,
        timeout_s: float,
    ) -> None:
        EagerFuture.__init__(self, loop)
        self.name = name
        self.method = method
        self.args = args
        self.started_at = loop.time()
        self.timeout_s = timeout_s
        self.request = b""
        self.link: _ClientLink | None = None
        self.stream = 0

    def cancel(self, msg: Any | None = None) -> bool:
        """Cancel the call and notify the server by resetting its stream."""
        if not super().cancel(msg):
            return False
        if self.link is not None:
            self.link.abandon(self)
        return True

    def fail(self, error: ConsulError) -> None:
        """Fail the call with ``error``, unless it is already done."""
        self.link = None
        if not self.done():
            self.set_exception(error)


class _Stream:
    """An outbound yamux stream and the call that currently uses it, if any."""

    __slots__ = ("call", "reader")

    def __init__(self, limit: int) -> None:
        self.call: _Call | None = None
        self.reader = MessageReader(limit)


class RpcPool:
    """A pool of multiplexed RPC connections to servers, for use on a single event loop.

    If a request names no datacenter, the pool sets it to the ``datacenter`` given to
    the constructor. This is needed because Consul 1.7.3 does not treat an empty
    datacenter as the local datacenter.
    """

    def __init__(
        self,
        limits: RpcPoolLimits | None = None,
        *,
        methods: Methods | None = None,
        datacenter: str = "",
        tls: OutgoingTls | None = None,
    ) -> None:
        self.limits = limits or RpcPoolLimits()
        self._datacenter = datacenter
        self._tls = tls
        self.on_silent: Callable[[str], None] | None = None
        """A callback that receives the address of a server that ignores pings.

        The calls in flight to that server are not cancelled.
        """
        self.on_dropped: Callable[[str], None] = lambda address: None
        """Receives the address of a server that ends a connection as it starts."""
        self.is_consul: Callable[[str], bool] = lambda address: False
        """Whether gossip shows that the server at an address runs Consul."""
        self._methods = known_methods() if methods is None else methods
        self.decoder = ReplyDecoder()
        self._by_address: dict[str, _ClientLink] = {}
        self._links: set[_ClientLink] = set()  # Includes draining connections.
        self._dials = Tasks()
        self._grpc = GrpcFallback(tls)
        self._timer: asyncio.TimerHandle | None = None
        self._tick_at = 0.0
        self._seq = 0
        self._closed = False

    def call(
        self, address: str, method: str, args: Any, *, timeout_s: float
    ) -> asyncio.Future[Reply]:
        """Call ``method`` of the server at ``address`` (``host:port``).

        The future fails with the server's error, or with
        ``RpcConnectionError``; cancelling it cancels the call at the server.
        """
        link = self._by_address.get(address)
        loop = asyncio.get_running_loop()
        codec = self._methods.get(method)
        if codec is None:
            return _failed(loop, ConsulError(f"{UNKNOWN_METHOD_PREFIX}{method}"))
        if self._closed:
            return _failed(loop, broken_call("rpc: pool is closed", sent=False))
        if self._datacenter and not args.datacenter:
            args = msgspec.structs.replace(args, datacenter=self._datacenter)
        call = _Call(loop, method, codec, args, timeout_s)
        self._seq += 1
        try:
            call.request = encode_pair(
                {"Seq": self._seq, "ServiceMethod": method}, codec.args_to_plain(args)
            )
        except ConsulError as error:
            call.set_exception(error)
            return call
        if method in GRPC_METHODS and self.is_consul(address):
            # Consul would give this response, and log it as an error.
            call.set_exception(ConsulError(f"{UNKNOWN_METHOD_PREFIX}{method}"))
        else:
            (link or self._dial(loop, address)).submit(call)
        if method in GRPC_METHODS:
            return self._with_grpc_fallback(call, address, timeout_s)
        return call

    def _with_grpc_fallback(
        self, call: _Call, address: str, timeout_s: float
    ) -> asyncio.Future[Reply]:
        """Repeat a call as gRPC if the server lacks the RPC method."""

        def fall_back(error: BaseException) -> asyncio.Future[Reply] | BaseException:
            is_unknown = peer_lacks_method(error) or peer_lacks_service(error)
            if not is_unknown or self._closed:
                return error
            # The gRPC request names no datacenter, so it would apply to the local one.
            is_remote = self._datacenter not in ("", call.args.datacenter)
            if call.name == EXPORTED_SERVICES and (is_remote or call.args.name):
                send = partial(self.call, address, timeout_s=timeout_s)
                return read_consul_exports(send, call.args)
            if is_remote:
                if call.name != TRANSFER_LEADER:
                    return error
                return ConsulError(
                    f"server {address} cannot forward a leadership transfer: "
                    f'use an agent in datacenter "{call.args.datacenter}"'
                )
            return self._dials.start(
                self._grpc.call(address, call.name, call.args, timeout_s)
            )

        future: asyncio.Future[Reply] = call
        return then(future, lambda reply: reply, fall_back)

    async def close(self) -> None:
        """Close every connection and fail the calls in flight."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        links = list(self._links)
        for link in links:
            link.close()
        await self._dials.stop()
        await self._grpc.close()
        await asyncio.gather(*(link.lost for link in links))

    def retire_connections(self) -> None:
        """Make future calls open new connections instead of reusing the current ones.

        Call this after the TLS settings have changed.
        """
        self._by_address.clear()
        self._grpc.retire_connections()

    def retire_connection(self, address: str) -> None:
        """Make future calls to a failed server open a new connection."""
        if (link := self._by_address.pop(address, None)) and link.is_backing_off():
            link.drop("EOF")

    def check_connection(self, address: str) -> None:
        """Replace a connection that stays silent although a partition has ended.

        TCP's retransmissions back off, so a connection can stall for as long as the
        partition lasted. Its reads fail, and their callers retry them. Writes continue
        to wait for their replies.
        """
        link = self._by_address.get(address)
        if link is None or not (link.might_be_stalled() or link.is_backing_off()):
            return
        checked_at = link.loop.time()

        def judge(ping: asyncio.Future[Reply]) -> None:
            is_stalled = link.is_silent_since(checked_at) or link.is_backing_off()
            if ping.exception() and is_stalled:
                link.retire_stalled()

        ping = self.call(address, "Status.Ping", EmptyRequest(), timeout_s=STALLED_S)
        ping.add_done_callback(judge)

    def has_received(self, address: str, since: float) -> bool:
        """Return whether a server's connection has carried data both ways ``since``."""
        link = self._by_address.get(address)
        return bool(link and link.has_received(since) and not link.is_backing_off())

    def forget(self, link: _ClientLink) -> None:
        """Stop assigning new calls to the connection ``link``."""
        if self._by_address.get(link.address) is link:
            del self._by_address[link.address]

    def lost(self, link: _ClientLink) -> None:
        """Remove a closed connection from the pool."""
        self.forget(link)
        self._links.discard(link)

    def _dial(self, loop: asyncio.AbstractEventLoop, address: str) -> _ClientLink:
        link = _ClientLink(self, loop, address)
        self._by_address[address] = link
        self._links.add(link)
        # A task that is cancelled before its first step runs none of its own code.
        self._dials.start(self._connect(link)).add_done_callback(link.on_dial_done)
        if self._timer is None:
            self._tick_in(loop, self.limits.tick_s)
        return link

    async def _connect(self, link: _ClientLink) -> None:
        try:
            host, port = split_host_port(link.address)
            async with asyncio.timeout(self.limits.dial_timeout_s):
                await connect(link, host, port, self._tls)
        except OSError as error:
            if isinstance(error, ConnectionAbortedError | ConnectionResetError):
                self.on_dropped(link.address)
            link.not_connected(dial_error(link.address, error))
        except ValueError as error:
            link.not_connected(dial_error(link.address, OSError(str(error))))

    def _tick(self, loop: asyncio.AbstractEventLoop) -> None:
        now = loop.time()
        if now - self._tick_at > self.limits.tick_s:
            # The loop was blocked: read pending responses before checking timeouts.
            self._tick_in(loop, 0.0)
            return
        for link in list(self._links):
            link.tick(now)
        self.decoder.tick(now)
        self._timer = None
        if self._links:
            self._tick_in(loop, self.limits.tick_s)

    def _tick_in(self, loop: asyncio.AbstractEventLoop, seconds: float) -> None:
        self._tick_at = loop.time() + seconds
        self._timer = loop.call_later(seconds, self._tick, loop)


class _ClientLink(YamuxLink):
    """A yamux connection to one server that queues calls and assigns them streams."""

    def __init__(
        self, pool: RpcPool, loop: asyncio.AbstractEventLoop, address: str
    ) -> None:
        super().__init__(loop, client=True, settings=pool.limits.yamux)
        self.address = address
        self.lost: asyncio.Future[None] = loop.create_future()
        """Resolves when the connection is closed or the dial has failed."""
        self._pool = pool
        self._limits = pool.limits
        self._waiting: deque[_Call] = deque()
        self._streams: dict[int, _Stream] = {}
        self._idle: list[int] = []  # Reused in LIFO order.
        self._idle_low = 0  # Minimum idle count since the last tick.
        self._idle_since = loop.time()
        self._running = 0
        self._unsent, self._batch = 0, _FIRST_BATCH
        self._dialed_at = loop.time()
        self._begun_at = 0.0
        """The time at which the last call was sent.

        It is reset to 0 once the server has been silent for ``silence_s``, so that each
        call causes at most one ping.
        """
        self._unresponsive = False
        self._receiving_at = 0.0
        """When part of a reply last arrived. Other replies can be queued behind it."""

    # Calls.

    def submit(self, call: _Call) -> None:
        """Send a call, or queue it until the connection or a stream is available."""
        call.link = self
        if self.transport is None or self._waiting:
            if len(self._waiting) >= self._limits.max_waiting:
                call.fail(broken_call("too many calls are queued", sent=False))
            else:
                self._waiting.append(call)
        elif not self._begin(call):
            self._waiting.append(call)

    def abandon(self, call: _Call) -> None:
        """Drop a cancelled or timed-out call and reset its stream."""
        call.link = None
        stream = self._streams.get(call.stream)
        if stream is not None and stream.call is call:
            del self._streams[call.stream]
            self._count(-1)
            self.session.reset(call.stream)
            self.schedule_flush()

    def _begin(self, call: _Call) -> bool:
        """Send a call on an idle or new stream; return ``False`` if none is free."""
        session = self.session
        if self._idle:
            ident = self._idle.pop()
            if len(self._idle) < self._idle_low:
                self._idle_low = len(self._idle)
            stream = self._streams[ident]
        elif session.can_open:
            ident = session.open(self.loop.time())
            stream = self._streams[ident] = _Stream(self._limits.max_reply)
        else:
            return False
        stream.call = call
        call.stream = ident
        self._running += 1
        session.send(ident, call.request)
        self._begun_at = self.loop.time()
        call.request = b""
        self._unsent += 1
        if self._unsent >= self._batch:
            self._unsent, self._batch = 0, 2 * self._batch
            self.write_output()
        self.schedule_flush()
        return True

    def flush(self) -> None:
        self._unsent, self._batch = 0, _FIRST_BATCH
        super().flush()

    def _begin_waiting(self) -> None:
        waiting = self._waiting
        while waiting:
            if not waiting[0].done() and not self._begin(waiting[0]):
                break
            waiting.popleft()

    def _close_idle(self) -> None:
        """Close surplus yamux streams that have been idle since the previous periodic
        check.

        Up to ``idle_streams`` idle streams stay open for reuse.
        """
        # Closing them as each call ends would make a steady load reopen them.
        excess = self._idle_low - self._limits.idle_streams
        if excess > 0:
            for ident in self._idle[:excess]:
                del self._streams[ident]
                self.session.finish(ident)
            del self._idle[:excess]
        self._idle_low = len(self._idle)

    def _count(self, change: int) -> None:
        self._running += change
        if not self._running:
            self._idle_since = self.loop.time()

    # Connection lifecycle.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self.closed:
            cast(asyncio.Transport, transport).abort()
            return
        # Use the dial time as the RTT until a ping has measured it.
        self.session.round_trip_s = self.loop.time() - self._dialed_at
        cast(asyncio.Transport, transport).write(type_byte(transport, _TAG))
        self._begin_waiting()
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        is_new = self.loop.time() - self._dialed_at < self._limits.dial_timeout_s
        if is_new and not self.closed:
            self._pool.on_dropped(self.address)
        super().connection_lost(exc)
        succeed(self.lost, None)

    def on_dial_done(self, dial: asyncio.Task[None]) -> None:
        """Fail the queued calls if the dial was cancelled."""
        if dial.cancelled():
            self.not_connected(broken_call("rpc: pool is closed", sent=False))

    def not_connected(self, error: RpcConnectionError) -> None:
        """Fail the queued calls after the dial has failed."""
        if self.transport is not None:
            # It connected during cancellation. uvloop then skips ``connection_lost``.
            self.transport.abort()
            self.connection_lost(None)
        self._pool.lost(self)
        self.closed = True
        self._fail_waiting(error)
        succeed(self.lost, None)

    def close(self) -> None:
        """Close the connection gracefully and fail the calls in flight."""
        self.session.go_away()
        if self.transport is None and not self.closed:
            return  # Cancelling the dial cleans up.
        self.drop("EOF")

    def drop(self, reason: str) -> None:
        if self.transport is not None and not self.closed and self.is_backing_off():
            # After the partition, a failed write would arrive and undo a later one.
            discard_unsent(self.transport.get_extra_info("socket"))
        super().drop(reason)

    def might_be_stalled(self) -> bool:
        """Return whether the connection has been silent although calls were made."""
        has_calls = (
            self._running or self._waiting or self.is_silent_since(self._begun_at)
        )
        return bool(has_calls) and self.is_silent_since(self.loop.time() - STALLED_S)

    def is_backing_off(self) -> bool:
        """Return whether sending is stalled, even if the peer's keepalives arrive."""
        transport = self.transport
        return is_backing_off(transport and transport.get_extra_info("socket"))

    def is_silent_since(self, at: float) -> bool:
        """Return whether nothing has arrived on a connection that existed ``at``."""
        return max(self._dialed_at, self.session.last_received_at) < at

    def has_received(self, since: float) -> bool:
        """Return whether the server has sent anything after the time ``since``."""
        return self.session.last_received_at > max(self._dialed_at, since)

    def retire_stalled(self) -> None:
        """Fail the calls that can be retried, and accept no new ones."""
        self._pool.forget(self)
        self._fail_waiting(broken_call("i/o deadline reached", sent=False))
        for stream in list(self._streams.values()):
            if (call := stream.call) is not None and call.name in READ_METHODS:
                self.abandon(call)
                call.fail(broken_call("i/o deadline reached", sent=True))

    def tick(self, now: float) -> None:
        """Fail timed-out calls, send keepalives, and close the connection if idle."""
        for stream in list(self._streams.values()):
            call = stream.call
            if call is not None and self._has_expired(call, now):
                self.abandon(call)
                call.fail(broken_call("i/o deadline reached", sent=True))
        if self._waiting:
            for call in [c for c in self._waiting if self._has_expired(c, now)]:
                call.fail(broken_call("i/o deadline reached", sent=False))
            self._waiting = deque(c for c in self._waiting if not c.done())
        if self.closed:
            return
        if self.transport is None:
            self._set_unresponsive(now - self._dialed_at >= self._limits.dial_doubt_s)
            return
        self._close_idle()
        quiet_since = max(self._begun_at, self.session.last_received_at)
        if self._begun_at and now - quiet_since >= self._limits.silence_s:
            if self._running:
                self.session.ping(now)
            self._begun_at = 0.0
        more_s = self._limits.yamux.keepalive_round_trips * self.session.round_trip_s
        silence_s = self.session.ping_silence_s(now)
        self._set_unresponsive(silence_s >= self._limits.doubt_s + more_s)
        super().tick(now)
        idle = not self._running and not self._waiting
        if idle and not self.closed:
            drained = self.session.went_away
            if drained or now - self._idle_since >= self._limits.idle_s:
                self.close()

    def _has_expired(self, call: _Call, now: float) -> bool:
        is_due = now - call.started_at >= call.timeout_s  # Most calls need only this.
        return is_due and now >= expiry(
            call.timeout_s, call.started_at, self._receiving_at
        )

    def _set_unresponsive(self, unresponsive: bool) -> None:
        if unresponsive and not self._unresponsive and self._pool.on_silent is not None:
            self._pool.on_silent(self.address)
        self._unresponsive = unresponsive

    def on_closed(self, reason: str) -> None:
        if reason != "EOF":
            _log.warning("rpc: connection to %s dropped: %s", self.address, reason)
        self._pool.lost(self)
        streams, self._streams = self._streams, {}
        self._idle.clear()
        self._running = 0
        for stream in streams.values():
            if stream.call is not None:
                stream.call.fail(broken_call(reason, sent=True))
        self._fail_waiting(broken_call(reason, sent=False))

    def _fail_waiting(self, error: RpcConnectionError) -> None:
        waiting, self._waiting = self._waiting, deque()
        for call in waiting:
            call.fail(RpcConnectionError(str(error), sent=False))

    # Events of the session.

    def on_event(self, event: Event) -> None:
        if type(event) is StreamData:  # A class pattern costs ten times as much.
            self.session.consumed(event.stream, len(event.data))
            stream = self._streams.get(event.stream)
            if stream is not None:
                self._on_data(event.stream, stream, event.data)
            return
        match event:
            case StreamEnded(ident):
                self.session.finish(ident)
                self._on_end(ident, sent=True)
            case StreamReset(ident, acknowledged):
                self._on_end(ident, sent=acknowledged)
            case WentAway():
                self._pool.forget(self)
                self._fail_waiting(broken_call(sent=False))
            case _:
                pass

    def after_events(self) -> None:
        if self._waiting and not self.closed:
            self._begin_waiting()

    def _on_data(self, ident: int, stream: _Stream, data: bytes) -> None:
        call = stream.call
        if call is None:
            self._discard(ident)  # Unsolicited data.
            return
        try:
            pair = stream.reader.feed(data)
            if pair is not None and not isinstance(pair[0].get("Error", ""), str):
                raise FramingError("malformed header")
        except FramingError as error:
            self._discard(ident)
            call.fail(broken_call(str(error), sent=True))
            return
        if pair is None:
            self._receiving_at = self.session.last_received_at
        else:
            self._on_reply(ident, stream, call, *pair)

    def _on_reply(
        self,
        ident: int,
        stream: _Stream,
        call: _Call,
        header: dict[str, Any],
        body: Body,
    ) -> None:
        stream.call = None
        call.link = None
        self._count(-1)
        text: str = header.get("Error", "")
        is_closing = text and text.startswith(STREAM_CLOSING_ERRORS)
        if is_closing or self.session.pending(ident) or stream.reader.buffered:
            self._discard(ident)  # The stream is closing or has extra data.
        else:
            self._idle.append(ident)
        if call.done():
            return
        if text:
            error = error_from_text(text)
            absent = (
                call.method.absent_reply(text)
                if isinstance(error, NotFoundError)
                else None
            )
            if absent is not None:
                call.set_result(absent)
            else:
                call.set_exception(error)
            return
        try:
            reply = self._pool.decoder.decode(call.method, body, call.args)
        except ConsulError as error:
            call.set_exception(error)
        except Exception as error:
            _log.exception("rpc: cannot decode the reply of %s", call.name)
            call.set_exception(
                ConsulError(f"{call.name}: bad reply: {type(error).__name__}")
            )
        else:
            if isinstance(reply, Reply):
                call.set_result(reply)
            else:
                link_futures(reply, call)

    def _on_end(self, ident: int, *, sent: bool) -> None:
        """Remove the yamux stream with the ID ``ident`` after the server has closed it.

        If a call was using the stream, the call fails. ``sent`` says whether the server
        might have executed that call.
        """
        stream = self._streams.pop(ident, None)
        if stream is None:
            return
        if stream.call is None:
            self._idle.remove(ident)
            self._idle_low = min(self._idle_low, len(self._idle))
            return
        self._count(-1)
        stream.call.fail(broken_call(sent=sent))

    def _discard(self, ident: int) -> None:
        stream = self._streams.pop(ident)
        if stream.call is not None:
            self._count(-1)
        elif ident in self._idle:
            self._idle.remove(ident)
            self._idle_low = min(self._idle_low, len(self._idle))
        self.session.reset(ident)


def _failed(
    loop: asyncio.AbstractEventLoop, error: ConsulError
) -> asyncio.Future[Reply]:
    future: asyncio.Future[Reply] = loop.create_future()
    future.set_exception(error)
    return future
