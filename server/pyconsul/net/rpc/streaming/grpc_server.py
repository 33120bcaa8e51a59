"""A gRPC server for one connection: server-streaming and bidirectional methods.

``pyconsul_support.http2`` implements HTTP/2. This module adds gRPC's framing: a
five-byte prefix on each message, and the status in the trailers. A call has no task;
its handler sends through a ``Call`` object whenever it has data.

Every call is pending, admitted or closed, and the connection accounts for all of them:

* A pending call has a deadline, ``PENDING_CALL_BYTES`` of input and a share of the
  quota in ``pending_calls.py``. A call with one request is admitted when the request is
  complete. The handler of a bidirectional stream sees only the first message, and gets
  no others until it calls ``Call.admit``.
* An admitted call counts in the input budget. Each message of a stream counts as kept
  unless the handler reports its real size with ``Call.charge``.

A handler that does nothing about limits therefore loses its call, and cannot leak.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping
from enum import Enum, auto
from functools import partial
from typing import Protocol, cast
from urllib.parse import quote

from pyconsul.lib.grpc import Status, framed, messages, only_message
from pyconsul.lib.input_accounts import close_refused, count_frames, open_account
from pyconsul.lib.input_budget import SMALL_REQUEST_BYTES, Account, InputBudget, Refusal
from pyconsul.lib.request_queue import request_queue
from pyconsul.lib.timeslice import SlicedWork, run_sliced
from pyconsul.net.rpc.streaming.pending_calls import pending_calls
from pyconsul_support.http2 import hpack
from pyconsul_support.http2.core import Connection
from pyconsul_support.http2.errors import ErrorCode, RemoteProtocolError
from pyconsul_support.http2.messages import Headers
from pyconsul_support.limits import Limit
from pyconsul_support.platform.sockets import limit_unacknowledged
from pyconsul_support.system.listen import peer_address

_log = logging.getLogger(__name__)

STREAMS_MAX = 10_000
"""Maximum streams per connection; a client agent opens one per watched service."""
IDLE_S = Limit(20, "grpc_idle_seconds")
"""Seconds that a connection to the xDS port can stay without an active call; it is then
closed.
"""
PENDING_CALL_BYTES = Limit(256 << 10, "grpc_pending_call_bytes")
"""Input of a gRPC stream that is not authorized yet; flow control makes the client
wait, and a stream that ignores it or does not identify its client in it is ended.

A first xDS message can be longer if its `node` ends within the first 240 KiB.
"""
_IDENTITY_BYTES = PENDING_CALL_BYTES - (16 << 10)
"""How much of a long first message is awaited. A client might not fill its window."""
REQUEST_BYTES_MAX = 64 * 1024
MESSAGE_BYTES_MAX = 4 << 20
"""The largest message that gRPC implementations accept by default."""
UNREAD_BYTES_MAX = Limit(16 << 20, "subscription_bytes")
"""Unread bytes of a client agent's subscription or an Envoy's xDS stream; the stream is
closed and the client resubscribes.
"""
_UNACKNOWLEDGED_MS = 90_000
"""How long data or keepalives can go unacknowledged before a client counts as gone."""
_FRAMES_PER_STEP = 8
_HEADER_BYTES_MAX = 64 << 10
_CALL_BYTES = 4096  # The estimated memory of a call without its headers and messages.
TASKS_BYTES = 16 << 10
"""The estimated memory of a handler that has its own tasks and blocking queries."""
_DECODED_PER_BYTE = 32  # The memory of one byte of a message with short strings.
_PREFIX_BYTES = 5
_ENDED_BYTES = 256  # The same for an ended call whose client has not closed its stream.
_BASIC_HEADERS = [(b":status", b"200"), (b"content-type", b"application/grpc")]
_RESPONSE_HEADERS = hpack.encode(_BASIC_HEADERS)


class State(Enum):
    """The states of a call, in the only order in which they occur."""

    PENDING = auto()
    ADMITTED = auto()
    CLOSED = auto()


class StatusError(Exception):
    """Raised by a handler to end a call with a gRPC status and message."""

    def __init__(self, status: Status, text: str) -> None:
        super().__init__(text)
        self.status = status


class Handler(Protocol):
    """Handles a call and responds through the ``Call`` that it was given."""

    def close(self) -> None:
        """Release resources after either side has ended the call."""
        ...


class BidiHandler(Handler, Protocol):
    """Handles a bidirectional stream."""

    def identify(self, start: bytes) -> None:
        """Start to authorize the client; raise ``StatusError`` to end the call.

        ``start`` is the first message, or the beginning of a long one. Unless the call
        is raw, the whole message is passed to ``receive`` after ``Call.admit``.
        """
        ...

    def receive(self, message: bytes) -> None:
        """Handle a message of an admitted call; raise ``StatusError`` to end it."""
        ...


StreamingMethod = Callable[["Call", bytes], Handler]
"""Starts a server-streaming call from its request, or raises ``StatusError``."""
BidiMethod = Callable[["Call"], BidiHandler]
Authenticate = Callable[["Call"], "asyncio.Future[bool]"]
"""Checks a call's metadata before any of its messages are read.

The result is whether the call's token is valid. A ``StatusError`` ends the
call.
"""


class UnaryMethod:
    """A method whose response headers, ``Call.headers``, are sent with its result."""

    def __init__(self, start: StreamingMethod) -> None:
        self._start = start

    def __call__(self, call: Call, request: bytes) -> Handler:
        """Start a call."""
        return self._start(call, request)


class Call:
    """An open gRPC call, through which a handler sends messages to the client.

    Messages that are sent after the call has ended are discarded.
    """

    __slots__ = (
        "_connection",
        "charged_bytes",
        "handler",
        "headers",
        "is_active",
        "is_exempt",
        "is_raw",
        "kept_bytes",
        "metadata",
        "owner",
        "path",
        "request",
        "state",
        "stream",
        "stream_id",
    )

    def __init__(
        self, connection: GrpcConnection, stream_id: int, headers: Headers
    ) -> None:
        self._connection = connection
        self.stream_id = stream_id
        self.path = headers.get(b":path", b"").decode("latin-1")
        self.metadata: Mapping[bytes, bytes] = headers
        self.headers: list[tuple[bytes, bytes]] | None = None
        """Additional response headers, or ``None`` once the headers are sent."""
        self.request = bytearray()
        self.state = State.PENDING
        self.owner = ""
        """The token, if it is known to be valid. It selects the share of the quota."""
        self.is_active = self.is_exempt = False
        self.charged_bytes = 0
        self.is_raw = False
        """Whether the handler gets unframed bytes after the first message."""
        self.kept_bytes = 0
        """The decoded size of the headers and of a server-streaming call's request."""
        self.handler: Handler | None = None
        self.stream: BidiHandler | None = None

    @property
    def transport(self) -> asyncio.BaseTransport:
        """The connection's transport."""
        return self._connection.transport

    @property
    def token(self) -> str:
        """The ACL token in the call's metadata."""
        return self.metadata.get(b"x-consul-token", b"").decode("utf-8", "replace")

    def admit(self) -> None:
        """Record that a stream's client is authorized, and deliver its messages."""
        self._connection.admit(self)

    def charge(self, size: int) -> None:
        """Set the bytes of memory that the handler keeps for this call."""
        if size != self.charged_bytes:
            self.charged_bytes = size
            self._connection.recount(self)

    def exempt(self) -> None:
        """Stop counting this call while it is small, because it is permitted."""
        self.is_exempt = True
        self._connection.recount(self)

    def authenticate(self) -> None:
        """Record that the request had a valid token, for the whole connection."""
        self._connection.account.authenticate()

    def send(self, message: bytes) -> None:
        """Send a message, buffering it if the client is not ready to read."""
        self._connection.send(self, framed(message))

    def send_framed(self, data: bytes) -> None:
        """Send any number of messages that are already framed, in one write."""
        self._connection.send(self, data)

    def can_send(self, on_writable: Callable[[], None]) -> bool:
        """Return whether a message can be sent now without waiting for the client.

        If the result is false, ``on_writable`` is called once the client has accepted
        the data that was already sent.
        """
        return self._connection.can_send(self, on_writable)

    async def ping(self) -> None:
        """Send a PING, and wait until the client is active or the connection closes."""
        await self._connection.ping()

    def end(self, status: Status, text: str = "") -> None:
        """End the call with a gRPC status and an optional message."""
        self._connection.end(self, status, text)


class GrpcConnection(asyncio.Protocol):
    """Serves gRPC on one connection. The method tables are keyed by request path.

    If ``idle_s`` is set, the connection is closed after that many seconds without an
    active call. A call becomes active with its first complete message. ``budget`` is
    needed only on another event loop than the agent's. ``on_admit`` is called when a
    handler has authorized a stream.
    """

    def __init__(
        self,
        *,
        streaming_methods: Mapping[str, StreamingMethod] | None = None,
        bidi_methods: Mapping[str, BidiMethod] | None = None,
        idle_s: float | None = None,
        on_close: Callable[[], object] | None = None,
        on_admit: Callable[[], object] | None = None,
        authenticate: Authenticate | None = None,
        budget: InputBudget | None = None,
    ) -> None:
        self.account = cast("Account", None)
        self._budget = budget
        self._authenticate = authenticate
        self._is_authenticating = False
        self._valid_token: str | None = None  # of the last call that had one
        self._on_admit = on_admit
        self._address = ""
        self._uncounted: dict[Call, None] = {}  # changed since the last count
        self._streaming_methods = streaming_methods or {}
        self._bidi_methods = bidi_methods or {}
        self._idle_s = idle_s
        self._idle_timer: asyncio.TimerHandle | None = None
        self._was_called = False  # A short call has started since the last idle check.
        self._on_close = on_close
        self._loop = asyncio.get_running_loop()
        self._pending = pending_calls(self._loop)
        self._transport = cast("asyncio.Transport", None)
        self._calls: dict[int, Call] = {}
        self._blocked: dict[Call, Callable[[], None]] = {}
        self._http = Connection(
            self,
            is_client=False,
            max_streams=STREAMS_MAX,
            max_header_bytes=_HEADER_BYTES_MAX,
            held_bytes=int(PENDING_CALL_BYTES),
        )
        self._is_processing = self._has_backlog = False
        self._is_writing_paused = self._is_reading_paused = False
        self._ping: asyncio.Event | None = None

    @property
    def transport(self) -> asyncio.BaseTransport:
        """The transport, once the connection is made."""
        return self._transport

    # -- transport events

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the server's settings, and start the idle timer."""
        self._transport = cast("asyncio.Transport", transport)
        if (sock := transport.get_extra_info("socket")) is not None:
            with contextlib.suppress(OSError):  # It is closed or does not use TCP.
                limit_unacknowledged(sock, _UNACKNOWLEDGED_MS)
        self._address = peer_address(transport.get_extra_info("peername"))
        self.account = open_account(transport, self._on_refused, self._budget)
        count_frames(self.account, self._http)
        self._flush()
        self._close_if_idle(was_active=True)

    def connection_lost(self, exc: Exception | None) -> None:
        """Close the handlers of all open calls."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._http.close()
        self._forget_all()
        self._end_ping()
        if self._on_close is not None:
            self._on_close()

    def data_received(self, data: bytes) -> None:
        """Process received frames, a limited number per event loop iteration."""
        self._http.feed(data)
        if not self._has_backlog:
            self._start_processing()
        self._end_ping()

    def pause_writing(self) -> None:
        """Stop sending, and stop accepting requests, until the client reads again."""
        self._is_writing_paused = True
        self._update_reading()

    def resume_writing(self) -> None:
        """Continue to send after the socket's buffer has drained."""
        self._is_writing_paused = False
        # The transport can call this from within a write.
        self._loop.call_soon(self._continue_sending)
        self._end_ping()

    async def ping(self) -> None:
        """Send a PING, and wait until the client is active or the connection closes.

        On a slow link the acknowledgement waits behind other data, so any progress in
        either direction counts.
        """
        answered = self._ping = self._ping or asyncio.Event()
        self._http.ping()
        self._flush()
        await answered.wait()

    def _end_ping(self) -> None:
        if self._ping is not None:
            self._ping.set()
            self._ping = None

    def abort(self) -> None:
        """Close the connection immediately."""
        self._transport.abort()

    def _start_processing(self) -> None:
        self._has_backlog = True
        if not request_queue(self._loop).has_time() or self._process():
            self._update_reading()
            run_sliced(self._process_rest())

    def _process_rest(self) -> SlicedWork[None]:
        try:
            while self._process():
                yield
        except Exception:
            self.abort()  # asyncio does the same when ``data_received`` fails.
            raise

    def _process(self) -> bool:
        """Process a few frames, and return whether more can be processed now."""
        self._is_processing = True
        try:
            self._has_backlog = self._process_frames()
        except RemoteProtocolError as error:
            _log.warning("rpc: gRPC: %s", error)
            self._has_backlog = False
            self._forget_all()
        finally:
            self._is_processing = False
        self._count_input()
        if self._has_backlog and not self._is_authenticating:
            self._flush()
            return True
        self._continue_sending()
        if self._http.is_closing and not self._calls:
            self._transport.close()
        return False

    def _process_frames(self) -> bool:
        http, now = self._http, self._loop.time()
        if self._authenticate is None:
            return http.process(now, _FRAMES_PER_STEP)
        # Processing must be able to stop between a call's headers and its messages.
        for _ in range(_FRAMES_PER_STEP):
            if not http.process(now, 1):
                return False
            if self._is_authenticating or http.header_bytes > SMALL_REQUEST_BYTES:
                break
        return True

    def _count_input(self) -> None:
        account = self.account
        calls, self._uncounted = self._uncounted, {}
        for call in calls:
            self._count(call)
        if (ended := len(self._http) - len(self._calls)) > 0:
            account.hold(self, ended * _ENDED_BYTES, is_unfinished=False)
        else:
            account.release(self)
        if not self._has_backlog:
            count_frames(account, self._http)

    def recount(self, call: Call) -> None:
        """Update the accounts of a call whose size or state has changed."""
        if self._is_processing:
            self._uncounted[call] = None
        else:
            self._count(call)

    def _count(self, call: Call) -> None:
        kept = call.kept_bytes + call.charged_bytes
        size = _CALL_BYTES + 2 * call.kept_bytes + kept + len(call.request)
        if call.state is State.PENDING:
            size += TASKS_BYTES if call.is_active else 0
            self._pending.hold(call, (self._address, call.owner), size)
        if call.state is State.CLOSED:  # The quota might just have evicted it.
            return
        is_unfinished = not call.is_active or (
            call.state is State.ADMITTED and bool(call.request)
        )
        if call.is_exempt and kept <= SMALL_REQUEST_BYTES and not is_unfinished:
            self.account.release(call)
        else:
            self.account.hold(call, size, is_unfinished=is_unfinished)

    def _on_refused(self, refusal: Refusal) -> None:
        _log.warning("rpc: gRPC: connection dropped: %s", refusal.value)
        self._http.close(ErrorCode.ENHANCE_YOUR_CALM, refusal.value)
        self._forget_all()
        self._flush()
        close_refused(self._transport)

    def _forget_all(self) -> None:
        self.account.close()
        for call in list(self._calls.values()):
            self._forget(call)

    def _continue_sending(self) -> None:
        self._flush()
        self._update_reading()
        for call in [stream for stream in self._blocked if self._is_writable(stream)]:
            if (on_writable := self._blocked.pop(call, None)) is not None:
                on_writable()

    def _update_reading(self) -> None:
        pause = self._is_writing_paused or self._has_backlog
        if pause != self._is_reading_paused and not self._transport.is_closing():
            self._is_reading_paused = pause
            if pause:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def _close_if_idle(self, was_active: bool) -> None:
        """Close the connection if two consecutive idle checks found no active call."""
        if self._idle_s is None:
            return
        is_active = any(call.is_active for call in self._calls.values())
        is_active, self._was_called = is_active or self._was_called, False
        if not is_active and not was_active:
            IDLE_S.reached()
            self.abort()
            return
        self._idle_timer = self._loop.call_later(
            self._idle_s / 2, self._close_if_idle, is_active
        )

    # -- HTTP/2 events

    def on_headers(self, stream_id: int, headers: Headers, is_last: bool) -> None:
        """Start a call."""
        call = self._calls[stream_id] = Call(self, stream_id, headers)
        call.kept_bytes = self._http.header_bytes
        self._uncounted[call] = None
        if isinstance(self._streaming_methods.get(call.path), UnaryMethod):
            call.headers = []
        else:
            self._http.send_headers(stream_id, _RESPONSE_HEADERS, is_last=False)
        if not (
            call.path in self._bidi_methods or call.path in self._streaming_methods
        ):
            # A streaming client never ends its request, so do not wait for that.
            call.end(Status.UNIMPLEMENTED, f"unknown method {call.path[:256]}")
        elif self._authenticate is None or call.token == self._valid_token:
            call.owner = self._valid_token or ""
            self._start(call, is_last)
        else:
            self._is_authenticating = True
            del self._uncounted[call]  # Its owner is not known yet.
            verdict = self._authenticate(call)
            verdict.add_done_callback(partial(self._on_verdict, call, is_last))

    def _on_verdict(
        self, call: Call, is_last: bool, verdict: asyncio.Future[bool]
    ) -> None:
        self._is_authenticating = False
        error = asyncio.CancelledError() if verdict.cancelled() else verdict.exception()
        if call.state is State.CLOSED:
            return  # The connection has closed.
        if isinstance(error, StatusError):
            call.end(error.status, str(error))
        elif error is not None:
            call.end(Status.UNAVAILABLE, "the token could not be checked")
        else:
            if verdict.result():
                self.account.authenticate()
                call.owner = self._valid_token = call.token
            self._uncounted[call] = None
            self._start(call, is_last)
        self._start_processing()

    def _start(self, call: Call, is_last: bool) -> None:
        if (method := self._bidi_methods.get(call.path)) is not None:
            call.handler = call.stream = method(call)
        if is_last:
            self.on_data(call.stream_id, b"", True)

    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None:
        """Pass each complete request message to the call's handler."""
        call = self._calls.get(stream_id)
        if call is None:
            return
        call.request += data
        self._uncounted[call] = None
        self._deliver_or_end(call, is_last)

    def admit(self, call: Call) -> None:
        """Admit a pending stream, and deliver the messages that it has sent."""
        if call.state is not State.PENDING:
            return
        call.state = State.ADMITTED
        self._pending.release(call)
        self.account.authenticate()
        if self._on_admit is not None:
            self._on_admit()
        self._http.open_window(call.stream_id)
        self._deliver_or_end(call, False)
        self.recount(call)
        self._flush()

    def _deliver_or_end(self, call: Call, is_last: bool) -> None:
        try:
            self._deliver(call, is_last)
        except StatusError as error:
            call.end(error.status, str(error))
        except ValueError as error:
            call.end(Status.INVALID_ARGUMENT, str(error))
        except Exception:
            _log.exception("rpc: gRPC: call failed: path=%s", call.path)
            call.end(Status.UNKNOWN, "internal error")

    def on_trailers(self, stream_id: int, headers: Headers) -> None:
        """Treat trailers as the end of the request."""
        self.on_data(stream_id, b"", True)

    def on_reset(self, stream_id: int, code: int) -> None:
        """Close the handler of a call that the client has cancelled."""
        if (call := self._calls.get(stream_id)) is not None:
            self._forget(call)

    def on_drained(self, stream_id: int) -> None:
        """Do nothing, because blocked calls are checked after each flush."""

    def _deliver(self, call: Call, is_last: bool) -> None:
        if (stream := call.stream) is not None:
            if call.state is State.PENDING:
                self._identify(call, stream)
            else:
                self._receive(call, stream)
            if is_last and call.state is not State.CLOSED:
                call.end(Status.OK)
        elif len(call.request) > REQUEST_BYTES_MAX:
            self._reset(call)
        elif is_last:
            request = only_message(call.request)
            call.request.clear()
            call.kept_bytes += len(request)
            call.is_active = self._was_called = True
            call.state = State.ADMITTED
            self._pending.release(call)
            handler = call.handler = self._streaming_methods[call.path](call, request)
            if call.stream_id not in self._calls:  # It has ended while it started.
                call.handler = None
                handler.close()

    def _identify(self, call: Call, stream: BidiHandler) -> None:
        data = call.request
        if PENDING_CALL_BYTES.is_below(len(data)):
            self._reset(call)
            return
        end = _PREFIX_BYTES + int.from_bytes(data[1:_PREFIX_BYTES])
        if call.is_active or len(data) < min(end, _IDENTITY_BYTES):
            return
        if data[0]:
            raise ValueError("compressed messages are not supported")
        if end > MESSAGE_BYTES_MAX:
            self._reset(call)
            return
        start = bytes(data[_PREFIX_BYTES:end])
        is_partial = len(data) < end
        if call.is_raw:
            if is_partial:
                raise _unidentified(end - _PREFIX_BYTES)
            del data[:end]
        call.is_active = True
        try:
            stream.identify(start)
        except ValueError:
            if is_partial:
                raise _unidentified(end - _PREFIX_BYTES) from None
            raise

    def _receive(self, call: Call, stream: BidiHandler) -> None:
        for message in (_drain if call.is_raw else messages)(call.request):
            self.account.release(call)  # The next message has a new deadline.
            call.charged_bytes += _DECODED_PER_BYTE * len(message)
            stream.receive(message)
        if len(call.request) > MESSAGE_BYTES_MAX:
            self._reset(call)

    # -- sending

    def send(self, call: Call, data: bytes) -> None:
        """Send framed messages, or reset a call whose client reads too slowly."""
        http, stream_id = self._http, call.stream_id
        if call.headers is not None:
            self._send_headers(call, call.headers)
        queued = http.queued_bytes_of(stream_id)
        if queued and UNREAD_BYTES_MAX.is_below(queued + len(data)):
            self._reset(call)
        else:
            http.send_data(stream_id, data, is_last=False)
        self._flush()

    def can_send(self, call: Call, on_writable: Callable[[], None]) -> bool:
        """Return whether ``call`` can send a message without waiting for the client.

        If the result is false, ``on_writable`` is called once sending is possible
        again.
        """
        if self._is_writable(call):
            return True
        self._blocked[call] = on_writable
        return False

    def end(self, call: Call, status: Status, text: str) -> None:
        """End a call by sending its gRPC status in the trailers."""
        if call.headers is not None:
            self._send_headers(call, call.headers)
        trailers = [(b"grpc-status", b"%d" % status)]
        if text:
            trailers.append((b"grpc-message", quote(text, " :,;'()[]/").encode()))
        self._http.send_headers(call.stream_id, hpack.encode(trailers), is_last=True)
        self._forget(call)
        self._flush()

    def _send_headers(self, call: Call, extra: list[tuple[bytes, bytes]]) -> None:
        call.headers = None
        encoded = hpack.encode(_BASIC_HEADERS + extra)
        self._http.send_headers(call.stream_id, encoded, is_last=False)

    def _is_writable(self, call: Call) -> bool:
        http = self._http
        # The limit for the whole connection bounds a client with many stalled calls.
        return (
            not self._is_writing_paused
            and http.queued_bytes < UNREAD_BYTES_MAX
            and not http.queued_bytes_of(call.stream_id)
        )

    def _reset(self, call: Call) -> None:
        # gRPC clients report this code as RESOURCE_EXHAUSTED.
        self._http.reset(call.stream_id, ErrorCode.ENHANCE_YOUR_CALM)
        self._forget(call)

    def _forget(self, call: Call) -> None:
        self._calls.pop(call.stream_id, None)
        self._blocked.pop(call, None)
        call.state = State.CLOSED
        self._pending.release(call)
        self.account.release(call)
        handler, call.handler, call.stream = call.handler, None, None
        call.request.clear()
        if handler is not None:
            handler.close()

    def _flush(self) -> None:
        if self._is_processing:
            return
        http, transport = self._http, self._transport
        while http.has_output and not transport.is_closing():
            data = http.data_to_send(is_paused=self._is_writing_paused)
            if not data:
                return
            transport.write(data)


def _unidentified(size: int) -> StatusError:
    """Return the error for a first message whose start does not identify the client."""
    PENDING_CALL_BYTES.reached()
    return StatusError(
        Status.RESOURCE_EXHAUSTED,
        f"the first message has {size} bytes, but must identify the client in its "
        f"first {_IDENTITY_BYTES} (limit grpc_pending_call_bytes): for Envoy, "
        "shorten the node in the bootstrap",
    )


def _drain(buffer: bytearray) -> list[bytes]:
    data = bytes(buffer)
    buffer.clear()
    return [data]
