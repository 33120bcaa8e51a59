"""HTTP/2 server connections over TLS.

Go clients use HTTP/2 when it is offered. Without it, a client that watches hundreds of
services would need as many connections and hit the connection limit.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Iterable
from functools import partial
from typing import cast

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import (
    DataReceived,
    Event,
    RequestReceived,
    StreamEnded,
    StreamReset,
    WindowUpdated,
)
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes, Settings

from pyconsul.http.routing import Request, Response
from pyconsul.http.wire.connection import Connection, ServerContext, outcome
from pyconsul.http.wire.stream import Stream
from pyconsul.http.wire.uploads import close_upload, spool
from pyconsul.lib.futures import when_done
from pyconsul_client.limits import Limit
from pyconsul_client.system.listen import peer_address

# hpack's debug log includes every header, even tokens, and doubles the request time.
logging.getLogger("hpack").setLevel(logging.WARNING)

REQUESTS_MAX = 250
"""Maximum concurrent streams per connection, as observed in Consul."""
WINDOW_BYTES = 1 << 20
"""The flow-control window for data from the client."""
BODIES_BYTES_MAX = Limit(8 << 20, "http2_body_bytes")
"""Request bodies buffered on one HTTP/2 connection, unless there is only one; the
stream is refused and can be retried.
"""
CONTROL_BYTES_MAX = 1 << 20
"""Bytes of unread headers and control frames at which a client is disconnected."""
_TIME_SLICE_S = 0.02
_PARSE_STEP_BYTES = 1 << 10
"""Bytes parsed per step. Even this much can contain dozens of requests."""
_SLOW_BYTES = 1 << 16


class Http2Connection(asyncio.Protocol):
    """An HTTP/2 connection from one client."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self._app = server.app
        self._transport: asyncio.Transport = cast("asyncio.Transport", None)
        self._remote = ""
        self._admitted = False
        self._paused = False
        self._received = bytearray()
        self._is_reading = True
        self._is_closed = False
        self._unsent_bytes = 0
        self._body_bytes = 0
        self._exchanges: dict[int, Exchange] = {}
        self._http = H2Connection(
            H2Configuration(
                client_side=False,
                header_encoding=None,
                validate_outbound_headers=False,
                normalize_outbound_headers=False,
            )
        )

    # --- asyncio's callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the HTTP/2 settings, and close if the client has too many
        connections.
        """
        self._transport = cast("asyncio.Transport", transport)
        peer = transport.get_extra_info("peername")
        if isinstance(peer, tuple):
            self._remote = peer_address(cast("tuple[object, ...]", peer))
        http, head_bytes = self._http, self._app.options.max_head_bytes
        http.local_settings = Settings(
            client=False,
            initial_values={
                SettingCodes.MAX_CONCURRENT_STREAMS: REQUESTS_MAX,
                SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
                SettingCodes.MAX_HEADER_LIST_SIZE: head_bytes,
            },
        )
        http.decoder.max_header_list_size = head_bytes
        http.initiate_connection()
        http.increment_flow_control_window(WINDOW_BYTES)
        self._admitted = self._server.admit(self, self._remote)
        if not self._admitted:
            self._end(ErrorCodes.ENHANCE_YOUR_CALM)
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the client's pending requests and release their resources."""
        if self._admitted:
            self._server.leave(self, self._remote)
        for exchange in list(self._exchanges.values()):
            self._discard(exchange)
        self._server.write_backlog.remove(self)

    def data_received(self, data: bytes) -> None:
        """Buffer data from the client and handle the complete requests."""
        self._received += data
        if self._is_reading:
            self._read()

    def _read(self) -> None:
        """Parse buffered data for one time slice, so that other clients are not
        starved.
        """
        ends = time.perf_counter() + _TIME_SLICE_S
        received = self._received
        try:
            while received and not self._is_closed:
                part = bytes(received[:_PARSE_STEP_BYTES])
                del received[:_PARSE_STEP_BYTES]
                for event in self._http.receive_data(part):
                    self._handle_event(event)
                if received and time.perf_counter() > ends:
                    self._server.loop.call_soon(self._read)
                    break
        except ProtocolError:
            self._end(None)  # h2 has already queued a GOAWAY frame.
        self.flush()
        self._set_reading(not received)

    def _set_reading(self, wanted: bool) -> None:
        """Pause or resume reading from the transport."""
        if wanted != self._is_reading and not self._transport.is_closing():
            self._is_reading = wanted
            if wanted:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()

    def pause_writing(self) -> None:
        """Stop sending response bodies because the client is reading slowly."""
        self._paused = True

    def resume_writing(self) -> None:
        """Resume sending responses after the write buffer has drained."""
        self._paused = False
        self._resume_sending()

    def overdue(self, now: float) -> bool:
        """Return ``False``: the header timeout does not apply to HTTP/2."""
        return False

    def abort(self) -> None:
        """Drop the connection."""
        self._transport.abort()

    def _end(self, code: ErrorCodes | None) -> None:
        self._is_closed = True
        self._received.clear()
        if code is not None:
            self._http.close_connection(code)
        self.flush()
        self._transport.close()

    def flush(self) -> None:
        """Write the pending HTTP/2 frames to the transport."""
        data = self._http.data_to_send()
        if data and not self._transport.is_closing():
            self._transport.write(data)
            # Bodies are held back while paused, so only control data accumulates.
            if self._paused:
                size = self._transport.get_write_buffer_size()
                if size > CONTROL_BYTES_MAX:
                    self._transport.abort()

    # --- requests

    def _handle_event(self, event: Event) -> None:
        if isinstance(event, RequestReceived):
            self._open(event)
        elif isinstance(event, DataReceived):
            size = event.flow_controlled_length
            self._http.acknowledge_received_data(size, event.stream_id)
            exchange = self._exchanges.get(event.stream_id)
            if exchange is not None and not exchange.is_dispatched:
                self._add_body(exchange, event.data)
        elif isinstance(event, StreamEnded):
            exchange = self._exchanges.get(event.stream_id)
            if exchange is not None and not exchange.is_dispatched:
                self._dispatch(exchange)
        elif isinstance(event, StreamReset):
            exchange = self._exchanges.get(event.stream_id)
            if exchange is not None:
                self._discard(exchange)
        elif isinstance(event, WindowUpdated):
            self._resume_sending()

    def _open(self, event: RequestReceived) -> None:
        headers: dict[bytes, bytes] = {}
        for name, value in event.headers:
            if name == b"cookie" and name in headers:
                value = b"%b; %b" % (headers[name], value)
            headers[name] = value
        method = headers.pop(b":method").decode("latin-1")
        target = headers.pop(b":path", b"/")  # CONNECT has none
        if b":authority" in headers:
            headers[b"host"] = headers.pop(b":authority")
        request = self._app.open(method, target, headers, self._remote)
        length = headers.get(b"content-length")
        if length is not None and length.isdigit():
            request.body_length = int(length)
        else:
            request.chunked = event.stream_ended is None
        exchange = Exchange(self, event.stream_id, request)
        self._exchanges[event.stream_id] = exchange
        if request.route is None or request.body_length > request.route.body_limit:
            self._dispatch(exchange)
        elif b"expect" in headers:
            self._http.send_headers(event.stream_id, [(b":status", b"100")])

    def _add_body(self, exchange: Exchange, data: bytes) -> None:
        request = exchange.request
        assert request.route is not None
        if request.chunked:
            request.body_length += len(data)
        if request.body_length > request.route.body_limit:
            self._take_body(exchange)
            self._dispatch(exchange)
        elif request.route.spooled:
            spool(request, data)
        else:
            exchange.body.append(data)
            exchange.body_bytes += len(data)
            self._body_bytes += len(data)
            alone = self._body_bytes == exchange.body_bytes
            if not alone and BODIES_BYTES_MAX.is_below(self._body_bytes):
                # Nothing was processed, so the client can retry the request.
                self.reset(exchange, ErrorCodes.REFUSED_STREAM)

    def _take_body(self, exchange: Exchange) -> bytes:
        """Return the buffered request body and release the buffer."""
        body = b"".join(exchange.body)
        exchange.body.clear()
        self._body_bytes -= exchange.body_bytes
        exchange.body_bytes = 0
        return body

    def _dispatch(self, exchange: Exchange) -> None:
        """Run a request's handler and send the response, now or when it completes."""
        exchange.is_dispatched = True
        request = exchange.request
        request.body = self._take_body(exchange)
        answer = self._app.handle(request)
        if request.upload is not None:
            close_upload(request)
        if isinstance(answer, Response):
            self._reply(exchange, answer)
            return
        exchange.held = answer
        when_done(answer, partial(self._settled, exchange))

    def _settled(self, exchange: Exchange, answer: asyncio.Future[Response]) -> None:
        if exchange.held is answer:
            exchange.held = None
            self._reply(exchange, outcome(answer))
            self.flush()
        elif not answer.cancelled():
            answer.exception()

    # --- responses

    def _reply(self, exchange: Exchange, response: Response) -> None:
        request = exchange.request
        if self._server.measure is not None:
            self._server.measure(request, exchange.began)
        head, body = self._app.render(request, response)
        lines = (self._server.status_prefix(response.status) + head).split(b"\r\n")
        headers = [(b":status", b"%d" % response.status)]
        for line in lines[1:-1]:
            name, _, value = line.partition(b":")
            headers.append((name.lower(), value.strip()))
        streams = response.stream is not None
        if request.method == "HEAD":
            body = b""
        exchange.is_complete = not streams
        ends = not streams and not body
        try:
            self._http.send_headers(exchange.number, headers, end_stream=ends)
        except ProtocolError:  # The client has just reset the stream.
            self._discard(exchange)
            return
        if response.stream is not None:
            exchange.stream = Stream(exchange, False, partial(self._finish, exchange))
            response.stream(exchange.stream)
        elif body:
            self.queue_data(exchange, body)
        else:
            self._discard(exchange)

    def _finish(self, exchange: Exchange) -> None:
        """End a streaming response once all its data has been sent."""
        exchange.is_complete = True
        if not exchange.unsent:
            try:
                self._http.end_stream(exchange.number)
            except ProtocolError:
                pass  # The stream is already closed.
            self._discard(exchange)
            self.flush()

    def _send(self, exchange: Exchange) -> None:
        """Send as much of a response as flow control currently allows."""
        http, number, unsent = self._http, exchange.number, exchange.unsent
        try:
            while unsent and not self._paused:
                size = min(
                    http.local_flow_control_window(number),
                    http.max_outbound_frame_size,
                )
                if size <= 0:
                    break
                piece = unsent.popleft()
                if len(piece) > size:
                    unsent.appendleft(piece[size:])
                    piece = piece[:size]
                exchange.unsent_bytes -= len(piece)
                self._unsent_bytes -= len(piece)
                ends = exchange.is_complete and not unsent
                http.send_data(number, bytes(piece), end_stream=ends)
                self.flush()
                if ends:
                    self._discard(exchange)
        except ProtocolError:  # The client has just reset the stream.
            self._discard(exchange)

    def queue_data(self, exchange: Exchange, data: bytes) -> None:
        """Queue a chunk of a response and send it as flow control allows."""
        exchange.unsent.append(memoryview(data))
        exchange.unsent_bytes += len(data)
        self._unsent_bytes += len(data)
        self._send(exchange)
        self._update_backlog()

    def _update_backlog(self) -> None:
        if self._unsent_bytes:
            self._server.write_backlog.add(self, self._unsent_bytes)
        else:
            self._server.write_backlog.remove(self)

    def _resume_sending(self) -> None:
        for exchange in list(self._exchanges.values()):
            if exchange.unsent:
                self._send(exchange)
            if exchange.stream is not None and exchange.unsent_bytes < _SLOW_BYTES:
                exchange.stream.resume()
        self._update_backlog()
        self.flush()

    def reset(
        self, exchange: Exchange, code: ErrorCodes = ErrorCodes.INTERNAL_ERROR
    ) -> None:
        """Reset an HTTP/2 stream, so that the client sees that it is incomplete."""
        try:
            self._http.reset_stream(exchange.number, code)
        except ProtocolError:
            pass  # The stream is already closed.
        self._discard(exchange)
        self.flush()

    def _discard(self, exchange: Exchange) -> None:
        if self._exchanges.pop(exchange.number, None) is None:
            return
        self._unsent_bytes -= exchange.unsent_bytes
        exchange.unsent_bytes = 0
        exchange.unsent.clear()
        self._take_body(exchange)
        close_upload(exchange.request)
        if exchange.held is not None:
            held, exchange.held = exchange.held, None
            held.cancel()
        if exchange.stream is not None:
            exchange.stream.lost()


class Exchange:
    """One HTTP/2 request and its response. A ``Stream`` can write to it."""

    __slots__ = (
        "_connection",
        "began",
        "body",
        "body_bytes",
        "held",
        "is_complete",
        "is_dispatched",
        "number",
        "request",
        "stream",
        "unsent",
        "unsent_bytes",
    )

    def __init__(
        self, connection: Http2Connection, number: int, request: Request
    ) -> None:
        self._connection = connection
        self.number = number
        self.request = request
        self.began = time.perf_counter()
        self.body: list[bytes] = []
        self.body_bytes = 0
        self.is_dispatched = False  # once dispatched, further body data is discarded
        self.held: asyncio.Future[Response] | None = None
        self.stream: Stream | None = None
        self.unsent: deque[memoryview] = deque()
        self.unsent_bytes = 0
        self.is_complete = False  # the whole response has been queued

    def write(self, data: bytes) -> None:
        """Send a response chunk, buffering it until the client can receive it."""
        if data:
            self._connection.queue_data(self, data)
            if self.stream is not None and self.unsent_bytes >= _SLOW_BYTES:
                self.stream.pause()

    def writelines(self, list_of_data: Iterable[bytes]) -> None:
        """Send several response chunks."""
        for part in list_of_data:
            self.write(part)

    def get_write_buffer_size(self) -> int:
        """Return the number of response bytes that have not been sent yet."""
        return self.unsent_bytes

    def abort(self) -> None:
        """Abort the response by resetting its stream."""
        self._connection.reset(self)


class AlpnSelector(asyncio.Protocol):
    """Selects HTTP/1.1 or HTTP/2 for a connection, as negotiated by ALPN."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Hand the transport over to the negotiated protocol."""
        agreed = transport.get_extra_info("ssl_object").selected_alpn_protocol()
        kind = Http2Connection if agreed == "h2" else Connection
        protocol = kind(self._server)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
