"""One client connection that carries many concurrent ``GET`` requests over HTTP/2.

A background task connects, reads, writes and enforces timeouts for all requests, so a
waiting request needs only an ``anyio.Event``. The task is not in a task group, because
a ``Client`` can be used without an ``async with`` block.

After a timeout, the stream is reset and a PING is sent. The connection is closed if no
data arrives within 5 s.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from importlib import import_module
from typing import TYPE_CHECKING, Any

import anyio

from pyconsul_support.http2 import core
from pyconsul_support.http2.errors import ErrorCode, RemoteProtocolError
from pyconsul_support.http2.messages import Headers
from pyconsul_support.timeouts import expiry

from ..errors import ClientError, ProtocolError, TransportError, UnansweredError
from .asyncio_connection import connect_error, is_asyncio
from .compression import GzipDecoder, take_decoder
from .responses import CONNECT_TIMEOUT, MAX_BODY, MAX_HEAD, Response

if TYPE_CHECKING:
    from anyio.abc import ByteStream

    Connect = Callable[[], Awaitable[ByteStream]]

REPLY_TIMEOUT_S = 5.0
"""How long the server has to respond to the connection preface or to a PING."""
IDLE_S = 90.0
"""How long a connection without requests stays open."""
ADDITIONAL_IDLE_S = 1.0
"""This is short, because all clients behind one address share the agent's limit."""
_READ_BYTES = 1 << 18
_STREAM_ERRORS = (
    OSError,
    anyio.BrokenResourceError,
    anyio.BusyResourceError,
    anyio.ClosedResourceError,
    anyio.EndOfStream,
)


class _Request:
    __slots__ = (
        "decoder",
        "done",
        "error",
        "headers",
        "parts",
        "sent_at",
        "size",
        "within",
    )

    def __init__(self, sent_at: float, within: float) -> None:
        self.sent_at = sent_at
        self.within = within
        self.done = anyio.Event()
        self.error: TransportError | None = None
        self.headers: dict[str, str] = {}
        self.decoder: GzipDecoder | None = None
        self.parts: list[bytes] = []
        self.size = 0


class Http2Connection:
    """An HTTP/2 client connection. It starts connecting as soon as it is created."""

    def __init__(
        self,
        connect: Connect,
        *,
        is_additional: bool = False,
        is_optional: bool = False,
    ) -> None:
        """``is_additional`` means that the server has accepted another connection.

        Requests then do not wait for the server's preface (RFC 9113, section 3.4).
        ``is_optional`` tells the server that the client can do without this connection.
        """
        self.is_optional = is_optional
        self._is_additional = is_additional
        self._idle_s = ADDITIONAL_IDLE_S if is_additional else IDLE_S
        self.settled = anyio.Event()
        """An event that is set when requests can be sent, or opening has failed."""
        self.connect_error: ClientError | None = None
        """The reason why no TCP or TLS connection could be opened."""
        self.is_http1_only = False
        """Whether the server has shown that it does not support HTTP/2."""
        self.is_closed = False
        self.connect_s = math.inf
        """The time that the TCP and TLS handshakes took."""
        self.round_trip_s = math.inf
        """The time that the exchange of prefaces took."""
        self.load = 0
        """The number of requests that the pool currently has on this connection."""
        self.fetches = 0
        """How many of those are not blocking queries."""
        self._core = core.Connection(
            self, is_client=True, max_header_bytes=MAX_HEAD, is_optional=is_optional
        )
        self._requests: dict[int, _Request] = {}
        self._has_output = anyio.Event()
        self._last_used = anyio.current_time()
        self._ping_deadline = math.inf
        self._receiving_at = -math.inf
        """When part of a response last arrived. Others can be queued behind it."""
        self._timer = anyio.CancelScope()
        self._scope = anyio.CancelScope()
        self._finished = anyio.Event()
        self._task = _spawn(self._run, connect)

    @property
    def is_usable(self) -> bool:
        """Whether the connection accepts requests, now or after its handshake."""
        return not self.is_closed and self._core.can_open

    @property
    def is_established(self) -> bool:
        """Whether the server has completed the handshake and accepted requests."""
        return self.round_trip_s < math.inf

    @property
    def max_streams(self) -> int:
        """The server's limit of concurrent requests."""
        return self._core.peer_max_streams

    @property
    def has_free_stream(self) -> bool:
        """Whether a request can be sent now."""
        return self.is_usable and len(self._core) < self._core.peer_max_streams

    async def get(self, block: bytes, within: float) -> Response:
        """Send a request with the encoded headers ``block`` and return the response.

        ``within`` is the timeout in seconds. Raises ``TransportError``, and in
        particular ``UnansweredError`` if the request can be repeated on another
        connection.
        """
        request = _Request(anyio.current_time(), within)
        stream_id = self._core.open_stream(block, is_last=True)
        self._requests[stream_id] = request
        self._wake_by(self._deadline(request))
        self._has_output.set()
        try:
            await request.done.wait()
        finally:
            self._cancel(stream_id)
            if not self._requests:
                self._last_used = anyio.current_time()
                self._wake_by(self._last_used + self._idle_s)
        if request.error is not None:
            raise request.error
        if request.decoder is not None:
            request.decoder.finish()
        headers = request.headers
        return Response(int(headers.pop(":status")), headers, b"".join(request.parts))

    async def aclose(self) -> None:
        """Close the connection. This also works in a cancelled task."""
        self.is_closed = True
        self._scope.cancel()
        with anyio.CancelScope(shield=True):
            await self._finished.wait()

    # --- The core's callbacks

    def on_headers(self, stream_id: int, headers: Headers, is_last: bool) -> None:
        """Store the headers of a response."""
        request = self._requests[stream_id]
        request.headers = {
            name.decode("latin-1"): value.decode("latin-1")
            for name, value in headers.items()
        }
        request.decoder = take_decoder(request.headers)
        if is_last:
            self._requests.pop(stream_id).done.set()

    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None:
        """Store a part of a response body."""
        request = self._requests[stream_id]
        try:
            for piece in request.decoder.feed(data) if request.decoder else (data,):
                request.parts.append(piece)
                request.size += len(piece)
                if MAX_BODY.is_below(request.size):
                    raise ProtocolError(f"the response exceeds {MAX_BODY} bytes")
        except ProtocolError as error:
            self._cancel(stream_id, error)
            return
        if is_last:
            self._requests.pop(stream_id).done.set()
        else:
            self._receiving_at = anyio.current_time()

    def on_trailers(self, stream_id: int, headers: Headers) -> None:
        """Complete a response and ignore its trailers."""
        self._requests.pop(stream_id).done.set()

    def on_reset(self, stream_id: int, code: int) -> None:
        """Fail a request that the server has reset."""
        kind = UnansweredError if code == ErrorCode.REFUSED_STREAM else TransportError
        self._cancel(stream_id, kind(f"the server reset the request (code {code})"))

    def on_drained(self, stream_id: int) -> None:
        """Do nothing, because requests have no body."""

    def _cancel(self, stream_id: int, error: TransportError | None = None) -> None:
        request = self._requests.pop(stream_id, None)
        if request is not None:
            self._core.reset(stream_id, ErrorCode.CANCEL)
            self._has_output.set()
            request.error = error
            request.done.set()

    # --- The background task

    async def _run(self, connect: Connect) -> None:
        stream: ByteStream | None = None
        try:
            with self._scope:
                stream = await self._connect(connect)
                if stream is not None and self._offers_http2(stream):
                    if self._is_additional:
                        self.settled.set()
                    async with anyio.create_task_group() as group:
                        group.start_soon(self._read, stream)
                        group.start_soon(self._write, stream)
                        await self._enforce_timeouts()
        finally:
            self._fail(UnansweredError, "the connection was closed")
            try:
                if stream is not None:
                    await anyio.aclose_forcefully(stream)
            finally:
                self.settled.set()
                self._finished.set()

    async def _connect(self, connect: Connect) -> ByteStream | None:
        started_at = anyio.current_time()
        try:
            with anyio.fail_after(CONNECT_TIMEOUT):
                stream = await connect()
            self._last_used = anyio.current_time()
            self.connect_s = self._last_used - started_at
            return stream
        except ClientError as error:
            self.connect_error = error
        except OSError as error:
            self.connect_error = connect_error(error)
        return None

    def _offers_http2(self, stream: ByteStream) -> bool:
        from anyio.streams.tls import TLSAttribute

        self.is_http1_only = stream.extra(TLSAttribute.alpn_protocol, "h2") != "h2"
        return not self.is_http1_only

    async def _handshake(self, stream: ByteStream) -> bool:
        """Read the server's preface, and return whether it accepts requests."""
        data, started_at = b"", anyio.current_time()
        try:
            with anyio.fail_after(REPLY_TIMEOUT_S):
                while not self._core.is_established:
                    data = await stream.receive()
                    self._core.feed(data)
                    self._core.process(anyio.current_time())
        except RemoteProtocolError:
            # The connection limiter responds with 429 before it reads anything.
            self.is_http1_only = data[9:12] != b"429"
            return False
        except _STREAM_ERRORS:
            return False
        if self._core.can_open and self.max_streams > 0:
            self.round_trip_s = anyio.current_time() - started_at
        return self.is_established

    async def _read(self, stream: ByteStream) -> None:
        if not await self._handshake(stream):
            self._fail(UnansweredError, "the connection was closed")
            return
        self.settled.set()
        self._has_output.set()
        try:
            while True:
                self._core.feed(await stream.receive(_READ_BYTES))
                self._ping_deadline = math.inf
                self._core.process(anyio.current_time())
                if self._core.has_partial_frame:
                    self._receiving_at = anyio.current_time()
                if self._core.has_output:
                    self._has_output.set()
        except RemoteProtocolError as error:
            self._fail(ProtocolError, f"malformed HTTP/2 response: {error}")
        except _STREAM_ERRORS:
            self._fail(UnansweredError, "the server closed the connection")

    async def _write(self, stream: ByteStream) -> None:
        try:
            while True:
                self._has_output = anyio.Event()
                if data := self._core.data_to_send():
                    await stream.send(data)
                await self._has_output.wait()
        except _STREAM_ERRORS:
            self._fail(UnansweredError, "the server closed the connection")

    async def _enforce_timeouts(self) -> None:
        while True:
            now = anyio.current_time()
            for stream_id, request in list(self._requests.items()):
                if self._deadline(request) <= now:
                    text = f"no response within {request.within:g} s"
                    self._cancel(stream_id, TransportError(text))
                    self._check_liveness(now)
            deadlines = map(self._deadline, self._requests.values())
            deadline = min(deadlines, default=self._last_used + self._idle_s)
            deadline = min(deadline, self._ping_deadline)
            if deadline <= now:
                self._fail(UnansweredError, "the server stopped responding")
            self._timer = anyio.CancelScope(deadline=deadline)
            with self._timer:
                await anyio.sleep_forever()

    def _wake_by(self, deadline: float) -> None:
        if deadline < self._timer.deadline:
            self._timer.deadline = deadline

    def _deadline(self, request: _Request) -> float:
        return expiry(request.within, request.sent_at, self._receiving_at)

    def _check_liveness(self, now: float) -> None:
        """Send a PING, unless one is pending, to test that the connection is alive."""
        if self._ping_deadline == math.inf:
            self._ping_deadline = now + REPLY_TIMEOUT_S
            self._core.ping()

    def _fail(self, kind: type[TransportError], text: str) -> None:
        self.is_closed = True
        for stream_id in list(self._requests):
            self._cancel(stream_id, kind(text))
        self._scope.cancel()


def _spawn(
    run: Callable[[Connect], Coroutine[Any, Any, None]], connect: Connect
) -> object:
    """Start ``run(connect)`` as an asyncio or trio background task; return the task.

    The task belongs to no task group, and can run until the event loop ends.
    """
    if is_asyncio():
        return asyncio.create_task(run(connect))
    return import_module("trio").lowlevel.spawn_system_task(run, connect)
