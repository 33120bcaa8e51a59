"""HTTP/2 server connections, negotiated with ALPN or started with prior knowledge.

With HTTP/1.1, a client that watches hundreds of services needs one connection per
service and hits the connection limit. HTTP/2 avoids that. ``pyconsul_support.http2``
implements the protocol. As with HTTP/1.1, a request is served from the response cache,
coalesced with an identical request, or passed to its handler.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from functools import partial
from typing import cast

from pyconsul.http.admission import UNCHECKED_BODY_BYTES, admit_body, count_request
from pyconsul.http.response_cache import MAX_REQUEST, TIMED_HITS
from pyconsul.http.routing import Request, Response
from pyconsul.http.wire.context import FIRST_REQUEST_S, ServerContext
from pyconsul.http.wire.exchange import Exchange
from pyconsul.http.wire.http2_format import request_key
from pyconsul.http.wire.stream import Stream
from pyconsul.http.wire.uploads import close_upload, spool
from pyconsul.lib.input_accounts import close_refused, count_frames, open_account
from pyconsul.lib.input_budget import SMALL_REQUEST_BYTES, Account, Refusal
from pyconsul.lib.timeslice import SlicedWork, run_sliced, run_to_end
from pyconsul_support.http2 import core, hpack
from pyconsul_support.http2.errors import ErrorCode, RemoteProtocolError
from pyconsul_support.http2.messages import Headers
from pyconsul_support.limits import Limit

BODIES_BYTES_MAX = Limit(8 << 20, "http2_body_bytes")
"""Request bodies buffered on one HTTP/2 connection, unless there is only one; the
stream is refused and can be retried.
"""
_INLINE_S = 0.001
"""Seconds that ``data_received`` spends on frames before it defers the remaining frames
to later event loop iterations.
"""
_FRAMES_PER_STEP = 8
_STEPS_BEFORE_WRITE = 2
"""The number of frame batches in one socket read after which responses are flushed.

The early write lets the client send more requests while the agent handles the rest.
"""
_SLOW_BYTES = 1 << 16
"""Number of unsent bytes at which a streamed response pauses."""
_GOAWAY_S = 0.05
"""Seconds that a client has to read GOAWAY before a restart closes its connection."""
_CONTINUE = hpack.encode([(b":status", b"100")])


class Http2Connection(asyncio.Protocol):
    """An HTTP/2 connection from one client."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self._app = server.app
        self._transport: asyncio.Transport = cast("asyncio.Transport", None)
        self._remote = ""
        self._peer = b""  # the client's address in the audit log
        self._is_paused = False
        self._is_reading = True
        self._has_input = False  # frames are left for the next time slice
        self._will_flush = False
        self._lead = self._lead_block = b""  # the last status and date, and their HPACK
        self._account = cast("Account", None)
        self._uncounted: dict[
            _StreamExchange, None
        ] = {}  # changed since the last count
        self._body_bytes = 0
        self._admissions = 0  # large bodies that wait for a token check
        self._requests = server.requests
        self._opened_at = server.loop.time()
        self._closes_at: float | None = None
        self._is_tls = False
        self._exchanges: dict[int, _StreamExchange] = {}
        self.core = core.Connection(
            self, is_client=False, max_header_bytes=self._app.options.max_head_bytes
        )

    # --- asyncio's callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection, or send GOAWAY if the client has too many."""
        self._transport = cast("asyncio.Transport", transport)
        self._is_tls = transport.get_extra_info("ssl_object") is not None
        self._account = open_account(transport, self._on_refused)
        if addresses := self._server.admit(self, transport):
            self._remote, self._peer = addresses
            count_frames(self._account, self.core)
            self._flush()
        else:
            self.core.close(ErrorCode.ENHANCE_YOUR_CALM, "too many connections")
            self._close()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the client's pending requests and release their resources."""
        self._server.leave(self)
        self.core.close()
        self._account.close()
        self._leave_flights()
        run_sliced(self._release_all())

    def _leave_flights(self) -> None:
        # No subscriber of this connection may take over a coalesced read.
        for exchange in self._exchanges.values():
            if exchange.subscribed_to is not None:
                exchange.subscribed_to.leave(exchange)

    def data_received(self, data: bytes) -> None:
        """Handle the frames in ``data``."""
        self.core.feed(data)
        if self._has_input:
            return
        # Responses are written together, when the frames have been handled.
        self._will_flush = True
        ends = time.perf_counter() + _INLINE_S
        is_overloaded = not self._requests.has_time()
        steps = 0
        while is_overloaded or self._process():
            steps += 1
            if steps == _STEPS_BEFORE_WRITE:
                self._flush()
                self._will_flush = True
            if is_overloaded or time.perf_counter() > ends:
                self._has_input = True
                self._update_reading()
                run_sliced(self._process_rest())
                break
        self._flush()

    def pause_writing(self) -> None:
        """Stop sending bodies and accepting requests, because the client is slow."""
        self._is_paused = True
        self._update_reading()

    def resume_writing(self) -> None:
        """Resume reading and sending after the write buffer has drained."""
        self._is_paused = False
        self._update_reading()
        self._flush_soon()

    def abort(self) -> None:
        """Drop the connection."""
        self._transport.abort()

    @property
    def is_tls(self) -> bool:
        """Whether the connection uses TLS."""
        return self._is_tls

    def running(self) -> list[Exchange]:
        """Return the unfinished requests, except blocking queries and streams."""
        return [
            exchange
            for exchange in self._exchanges.values()
            if (exchange.stream is None or exchange.is_running)
            and not exchange.is_waiting
        ]

    def awaits_first_request(self, limit_s: float) -> bool:
        """Return whether the connection is younger than ``limit_s``, and unused."""
        is_new = self._server.loop.time() < self._opened_at + limit_s
        return is_new and not self.core.has_had_request

    def wind_down(self) -> bool:
        """Take a step toward having only blocking queries; return whether more are
        needed.
        """
        if self._transport.is_closing():
            return self._transport.get_write_buffer_size() > 0
        if self._closes_at is None:
            # Some clients fail if GOAWAY precedes the first request of a connection.
            if self.awaits_first_request(FIRST_REQUEST_S):
                return True
            self.core.go_away()
            self._closes_at = self._server.loop.time() + _GOAWAY_S
        self._flush()
        return bool(self.running() or self._has_input or self.core.queued_bytes)

    def finish_all(self) -> bool:
        """Take a step toward closing gracefully; return whether more are needed."""
        if self._transport.is_closing():
            return self.wind_down()
        for exchange in list(self._exchanges.values()):
            exchange.end_wait()
        if self.wind_down() or any(one.is_waiting for one in self._exchanges.values()):
            return True
        if self._server.loop.time() >= (self._closes_at or 0):
            self.core.close()
            self._close()
        return True

    # --- input and output

    def _process(self) -> bool:
        """Process a few buffered frames, and return whether more might remain."""
        connection = self.core
        is_new = not connection.is_established
        try:
            # The first frame shows whether the connection is optional.
            frames = 1 if is_new else _FRAMES_PER_STEP
            has_more = connection.process(self._server.loop.time(), frames)
        except RemoteProtocolError:
            self._close()
            return False
        if is_new and connection.is_optional and self._server.is_crowded(self._remote):
            connection.close(text="the remaining connections are for other programs")
            self._close()
            return False
        if self._uncounted:
            self._count_requests()
        if not has_more and (connection.unfinished_bytes or self._account.size):
            count_frames(self._account, connection)
        return has_more

    def _count_requests(self) -> None:
        """Count the requests that the last frames left unfinished or made large."""
        exchanges, self._uncounted = self._uncounted, {}
        for exchange in exchanges:
            request, body = exchange.request, exchange.body
            if exchange.stream_id not in self._exchanges:
                continue
            if body is not None:
                count_request(self._account, request, len(body), is_unfinished=True)
            elif exchange.has_large_head or len(request.body) > SMALL_REQUEST_BYTES:
                size = len(request.body)
                count_request(self._account, request, size, is_unfinished=False)
            elif request.head_bytes:
                self._account.release(request)

    def _on_refused(self, refusal: Refusal) -> None:
        self.core.close(ErrorCode.ENHANCE_YOUR_CALM, refusal.value)
        self._flush()
        close_refused(self._transport)
        self._leave_flights()
        run_to_end(self._release_all())

    def _process_rest(self) -> SlicedWork[None]:
        try:
            while self._process():
                yield
        except Exception:
            self.abort()  # asyncio does the same when ``data_received`` fails.
            raise
        self._has_input = False
        self._update_reading()
        self._flush_soon()

    def _update_reading(self) -> None:
        wanted = not (self._has_input or self._is_paused or self._admissions)
        if wanted != self._is_reading and not self._transport.is_closing():
            self._is_reading = wanted
            if wanted:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()

    def _flush_soon(self) -> None:
        if not self._will_flush:
            self._will_flush = True
            self._server.loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._will_flush = False
        transport, connection = self._transport, self.core
        if transport.is_closing():
            return
        if data := connection.data_to_send(is_paused=self._is_paused):
            transport.write(data)
            if connection.has_output:
                self._flush_soon()
        unsent = connection.queued_bytes
        if self._is_paused:
            unsent += transport.get_write_buffer_size()
        if unsent:
            self._server.write_backlog.add(self, unsent)
        else:
            self._server.write_backlog.remove(self)

    def _close(self) -> None:
        self._flush()
        self._transport.close()

    # --- the core's callbacks

    def on_headers(self, stream_id: int, headers: Headers, is_last: bool) -> None:
        """Handle the headers of a new request.

        The request is served from the response cache, coalesced with an identical
        request, or prepared for its handler.
        """
        method = headers.pop(b":method")
        target = headers.pop(b":path", b"/")  # CONNECT has none.
        headers.pop(b":scheme", None)
        if b":authority" in headers:
            headers[b"host"] = headers.pop(b":authority")
        key = request_key(target, headers) if is_last and method == b"GET" else None
        if key is not None and len(key) > MAX_REQUEST:
            key = None
        if key is not None and self._send_cached(stream_id, key):
            return
        request = self._app.open(method.decode(), target, headers, self._remote)
        exchange = _StreamExchange(self._server, self, stream_id, request)
        self._exchanges[stream_id] = exchange
        exchange.transport, exchange.peer = self._transport, self._peer
        if (audit := self._server.audit) is not None:
            exchange.audited = audit.start(request, self._peer)
            key = None if exchange.audited.is_enforced else key
        flight = None if key is None else self._server.coalescer.get(key)
        if flight is not None and flight.enroll(exchange):
            return
        exchange.has_large_head = (
            key is None and self.core.header_bytes > SMALL_REQUEST_BYTES
        )
        if exchange.has_large_head or not is_last:
            self._uncounted[exchange] = None
        if is_last:
            exchange.dispatch(request, key)
            return
        length = headers.get(b"content-length")
        request.chunked = length is None
        request.body_length = int(length or 0)
        if request.route is None or request.body_length > request.route.body_limit:
            exchange.dispatch(request, None)
            return
        exchange.body = bytearray()
        is_large = request.body_length > UNCHECKED_BODY_BYTES
        if not (is_large and self._check_token(exchange)) and b"expect" in headers:
            self.core.send_headers(stream_id, _CONTINUE, is_last=False)

    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None:
        """Store a chunk of a request body in memory or in a temporary file.

        The chunk is discarded if the request has already been handled.
        """
        exchange = self._exchanges.get(stream_id)
        if exchange is None or exchange.body is None:
            return
        request = exchange.request
        assert request.route is not None
        self._uncounted[exchange] = None
        if request.chunked:
            request.body_length += len(data)
        if request.body_length > request.route.body_limit:
            self._pop_body(exchange)
            exchange.dispatch(request, None)
            return
        if request.body_length > UNCHECKED_BODY_BYTES and not request.is_body_checked:
            self._check_token(exchange)
        if not request.route.spooled:
            exchange.body += data
            self._body_bytes += len(data)
            is_alone = self._body_bytes == len(exchange.body)
            if not is_alone and BODIES_BYTES_MAX.is_below(self._body_bytes):
                self.reset(exchange, ErrorCode.REFUSED_STREAM)
                return
        elif data:
            try:
                spool(request, data)
            except OSError:
                self.reset(exchange, ErrorCode.INTERNAL_ERROR)
                return
        if is_last:
            request.body = self._pop_body(exchange)
            exchange.dispatch(request, None)

    def on_trailers(self, stream_id: int, headers: Headers) -> None:
        """Treat the request body as complete, and ignore the trailers."""
        self.on_data(stream_id, b"", True)

    def on_reset(self, stream_id: int, code: int) -> None:
        """Cancel the request on a stream that has been reset."""
        if (exchange := self._exchanges.get(stream_id)) is not None:
            self._release(exchange)

    def on_drained(self, stream_id: int) -> None:
        """Resume a streamed response after its queued data has been sent."""
        exchange = self._exchanges.get(stream_id)
        if exchange is not None and exchange.stream is not None:
            exchange.stream.resume()

    # --- requests

    def _check_token(self, exchange: _StreamExchange) -> bool:
        """Check the token for a large body; return whether reading pauses for that."""
        request = exchange.request
        admission = admit_body(request)
        if admission is None:
            return False
        expects_continue = b"expect" in request.headers and not request.chunked

        def decided(done: asyncio.Future[Response | None]) -> None:
            self._admissions -= 1
            denial = None if done.cancelled() else done.result()
            if denial is not None and exchange.body is not None:
                self._pop_body(exchange)
                close_upload(exchange.request)
                exchange.respond(request, denial, None)
            elif denial is None and not done.cancelled():
                self._account.authenticate()
                if expects_continue and exchange.body is not None:
                    self.core.send_headers(exchange.stream_id, _CONTINUE, is_last=False)
                    self._flush_soon()
            self._update_reading()

        self._admissions += 1
        self._update_reading()
        admission.add_done_callback(decided)
        return True

    def _pop_body(self, exchange: _StreamExchange) -> bytes:
        body, exchange.body = exchange.body, None
        if not body:
            return b""
        self._body_bytes -= len(body)
        return bytes(body)

    def _send_cached(self, stream_id: int, key: bytes) -> bool:
        cached = self._app.response_cache.entries.get(key)
        if cached is None:
            return False
        began = 0.0 if cached.hits % TIMED_HITS else time.perf_counter()
        head = self._server.use_cached(cached, self._peer, self._transport)
        if head is None:
            return False
        head, _, body = head.partition(b"\r\n\r\n")
        encode = self._server.head_encoder.encode
        if cached.tail is None:
            if not cached.hpack:
                block = encode(cached.head.partition(b"\r\n\r\n")[0])
                self._app.response_cache.store_hpack(cached, block)
            lead = self._server.status_prefix(cached.status)
            if lead is not self._lead:
                self._lead, self._lead_block = lead, encode(lead)
            block = self._lead_block + cached.hpack
        else:
            block = encode(head)
        self._send_block(stream_id, block, cached.body or body)
        if began:
            cached.seconds = time.perf_counter() - began
        return True

    # --- responses

    def finish(
        self, exchange: _StreamExchange, head: bytes, body: bytes | memoryview
    ) -> None:
        """Send a whole response, whose ``head`` holds HTTP/1.1 lines."""
        del self._exchanges[exchange.stream_id]
        if exchange.request.head_bytes:
            self._account.release(exchange.request)
        block = self._server.head_encoder.encode(head)
        self._send_block(exchange.stream_id, block, body)

    def start_stream(self, exchange: _StreamExchange, head: bytes) -> Stream:
        """Send the head of a streamed response, and return the sink for its body."""
        block = self._server.head_encoder.encode(head)
        self.core.send_headers(exchange.stream_id, block, is_last=False)
        self._flush_soon()
        return Stream(exchange, False, partial(self._end_stream, exchange))

    def _send_block(
        self, stream_id: int, block: bytes, body: bytes | memoryview
    ) -> None:
        self.core.send_headers(stream_id, block, is_last=not body)
        if body:
            self.core.send_data(stream_id, body, is_last=True)
        self._flush_soon()

    def send_data(
        self, exchange: _StreamExchange, data: bytes, *, is_last: bool
    ) -> None:
        """Send a part of a streamed response."""
        self.core.send_data(exchange.stream_id, data, is_last=is_last)
        self._flush_soon()

    def _end_stream(self, exchange: _StreamExchange) -> None:
        self.send_data(exchange, b"", is_last=True)
        self._release(exchange)

    def reset(self, exchange: _StreamExchange, code: ErrorCode) -> None:
        """Abort a request, so that the client sees an incomplete response."""
        self.core.reset(exchange.stream_id, code)
        self._flush_soon()
        self._release(exchange)

    def _release_all(self) -> SlicedWork[None]:
        for exchange in list(self._exchanges.values()):
            self._release(exchange)
            yield

    def _release(self, exchange: _StreamExchange) -> None:
        if self._exchanges.pop(exchange.stream_id, None) is None:
            return
        self._pop_body(exchange)
        self._account.release(exchange.request)
        close_upload(exchange.request)
        exchange.cancel()


class _StreamExchange(Exchange):
    """One HTTP/2 stream, which is also the transport of a streamed response."""

    __slots__ = ("_connection", "body", "has_large_head", "request", "stream_id")

    def __init__(
        self,
        server: ServerContext,
        connection: Http2Connection,
        stream_id: int,
        request: Request,
    ) -> None:
        Exchange.__init__(self, server)
        self._connection = connection
        self.stream_id = stream_id
        self.request = request
        self.began = time.perf_counter()
        self.body: bytearray | None = None
        """The request body received so far, or ``None`` if its data is discarded."""
        self.has_large_head = False

    def run_request(self, key: bytes, left_s: float = 0.0) -> None:
        self.left_s = left_s
        self.dispatch(self.request, key)

    def write_response(
        self, request: Request, head: bytes, body: bytes, shared: bytes | None
    ) -> None:
        self._connection.finish(self, head, b"" if request.method == "HEAD" else body)

    def write_shared(self, data: bytes) -> None:
        end = data.index(b"\r\n\r\n")
        self._connection.finish(self, data[:end], memoryview(data)[end + 4 :])

    def start_stream(self, request: Request, head: bytes) -> Stream:
        return self._connection.start_stream(self, head)

    def write(self, data: bytes) -> None:
        """Send a chunk of the response, and pause the stream if the client is slow."""
        self._connection.send_data(self, data, is_last=False)
        if self.stream is not None and self.get_write_buffer_size() >= _SLOW_BYTES:
            self.stream.pause()

    def writelines(self, list_of_data: Iterable[bytes]) -> None:
        """Send several chunks."""
        for part in list_of_data:
            self.write(part)

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes that are queued for sending on this stream."""
        return self._connection.core.queued_bytes_of(self.stream_id)

    def abort(self) -> None:
        """Abort the response."""
        self._connection.reset(self, ErrorCode.INTERNAL_ERROR)
