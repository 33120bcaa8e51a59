"""Many requests at a time on one connection of TLS, by HTTP/2.

Programs in Go take it where it is offered. One that watches hundreds of services
would else need as many connections, and reach the limit of those.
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
from pyconsul.http.wire.connection import Connection, Shared, outcome
from pyconsul.http.wire.stream import Stream
from pyconsul.http.wire.uploads import close_upload, spool
from pyconsul.lib.futures import when_done
from pyconsul_client.limits import Limit
from pyconsul_client.system.listen import peer_address

# It would tell of each header, tokens too, and take half the time of a request.
logging.getLogger("hpack").setLevel(logging.WARNING)

REQUESTS_MAX = 250
"""Of one connection at a time, as Consul allows (observed)."""
WINDOW_BYTES = 1 << 20
"""What a client may send before it hears that it was taken."""
BODIES_BYTES_MAX = Limit(8 << 20, "http2_body_bytes")
"""Bodies begun on one connection, but for a single one; the request is refused, and
may be sent again"""
CONTROL_BYTES_MAX = 1 << 20
"""Of heads and acknowledgements that a client may leave unread; it is disconnected."""
_TURN_S = 0.02
_PART = 1 << 10
"""Read at once: it may hold dozens of requests."""
_SLOW_BYTES = 1 << 16


class Http2Connection(asyncio.Protocol):
    """One client connection."""

    def __init__(self, server: Shared) -> None:
        self._server = server
        self._app = server.app
        self._transport: asyncio.Transport = cast("asyncio.Transport", None)
        self._remote = ""
        self._counted = False
        self._paused = False
        self._received = bytearray()
        self._is_reading = True
        self._is_over = False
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
        """Count the client, and greet it or send it away."""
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
        self._counted = self._server.admit(self, self._remote)
        if not self._counted:
            self._end(ErrorCodes.ENHANCE_YOUR_CALM)
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        """Give up what the client waited for."""
        if self._counted:
            self._server.leave(self, self._remote)
        for exchange in list(self._exchanges.values()):
            self._forget(exchange)
        self._server.unread.remove(self)

    def data_received(self, data: bytes) -> None:
        """Take what the client sends, and answer what is complete."""
        self._received += data
        if self._is_reading:
            self._read()

    def _read(self) -> None:
        """Read on, for a while: other clients have their turn, too."""
        ends = time.perf_counter() + _TURN_S
        received = self._received
        try:
            while received and not self._is_over:
                part = bytes(received[:_PART])
                del received[:_PART]
                for event in self._http.receive_data(part):
                    self._take(event)
                if received and time.perf_counter() > ends:
                    self._server.loop.call_soon(self._read)
                    break
        except ProtocolError:
            self._end(None)  # The client is told by what the library has to send.
        self.flush()
        self._read_on(not received)

    def _read_on(self, wanted: bool) -> None:
        """Have more data come, or wait with it."""
        if wanted != self._is_reading and not self._transport.is_closing():
            self._is_reading = wanted
            if wanted:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()

    def pause_writing(self) -> None:
        """The client reads slowly: stop answering."""
        self._paused = True

    def resume_writing(self) -> None:
        """The client has caught up."""
        self._paused = False
        self._go_on()

    def overdue(self, now: float) -> bool:
        """Say that it may stay: a head comes whole, or is not waited for."""
        return False

    def abort(self) -> None:
        """Drop the connection."""
        self._transport.abort()

    def _end(self, code: ErrorCodes | None) -> None:
        self._is_over = True
        self._received.clear()
        if code is not None:
            self._http.close_connection(code)
        self.flush()
        self._transport.close()

    def flush(self) -> None:
        """Send what is ready."""
        data = self._http.data_to_send()
        if data and not self._transport.is_closing():
            self._transport.write(data)
            # The rest of answers is kept back while the client reads slowly.
            if self._paused:
                size = self._transport.get_write_buffer_size()
                if size > CONTROL_BYTES_MAX:
                    self._transport.abort()

    # --- requests

    def _take(self, event: Event) -> None:
        if isinstance(event, RequestReceived):
            self._open(event)
        elif isinstance(event, DataReceived):
            size = event.flow_controlled_length
            self._http.acknowledge_received_data(size, event.stream_id)
            exchange = self._exchanges.get(event.stream_id)
            if exchange is not None and not exchange.is_asked:
                self._add(exchange, event.data)
        elif isinstance(event, StreamEnded):
            exchange = self._exchanges.get(event.stream_id)
            if exchange is not None and not exchange.is_asked:
                self._ask(exchange)
        elif isinstance(event, StreamReset):
            exchange = self._exchanges.get(event.stream_id)
            if exchange is not None:
                self._forget(exchange)
        elif isinstance(event, WindowUpdated):
            self._go_on()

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
            self._ask(exchange)
        elif b"expect" in headers:
            self._http.send_headers(event.stream_id, [(b":status", b"100")])

    def _add(self, exchange: Exchange, data: bytes) -> None:
        request = exchange.request
        assert request.route is not None
        if request.chunked:
            request.body_length += len(data)
        if request.body_length > request.route.body_limit:
            self._take_body(exchange)
            self._ask(exchange)
        elif request.route.spooled:
            spool(request, data)
        else:
            exchange.body.append(data)
            exchange.body_bytes += len(data)
            self._body_bytes += len(data)
            alone = self._body_bytes == exchange.body_bytes
            if not alone and BODIES_BYTES_MAX.is_below(self._body_bytes):
                # The client may send it again: nothing was done.
                self.reset(exchange, ErrorCodes.REFUSED_STREAM)

    def _take_body(self, exchange: Exchange) -> bytes:
        """Return what came of a body, and keep it no longer."""
        body = b"".join(exchange.body)
        exchange.body.clear()
        self._body_bytes -= exchange.body_bytes
        exchange.body_bytes = 0
        return body

    def _ask(self, exchange: Exchange) -> None:
        """Have a request answered, now or when its handler is done."""
        exchange.is_asked = True
        request = exchange.request
        request.body = self._take_body(exchange)
        answer = self._app.answer(request)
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

    # --- answers

    def _reply(self, exchange: Exchange, response: Response) -> None:
        request = exchange.request
        if self._server.measure is not None:
            self._server.measure(request, exchange.began)
        head, body = self._app.render(request, response)
        lines = (self._server.lead(response.status) + head).split(b"\r\n")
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
        except ProtocolError:  # The client has just given it up.
            self._forget(exchange)
            return
        if response.stream is not None:
            exchange.stream = Stream(exchange, False, partial(self._finish, exchange))
            response.stream(exchange.stream)
        elif body:
            self.keep(exchange, body)
        else:
            self._forget(exchange)

    def _finish(self, exchange: Exchange) -> None:
        """End the answer of a stream, once the client has taken it all."""
        exchange.is_complete = True
        if not exchange.unsent:
            try:
                self._http.end_stream(exchange.number)
            except ProtocolError:
                pass  # It is over already.
            self._forget(exchange)
            self.flush()

    def _send(self, exchange: Exchange) -> None:
        """Send as much of an answer as the client takes now."""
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
                    self._forget(exchange)
        except ProtocolError:  # The client has just given it up.
            self._forget(exchange)

    def keep(self, exchange: Exchange, data: bytes) -> None:
        """Send a piece of an answer, as soon as the client takes it."""
        exchange.unsent.append(memoryview(data))
        exchange.unsent_bytes += len(data)
        self._unsent_bytes += len(data)
        self._send(exchange)
        self._account()

    def _account(self) -> None:
        if self._unsent_bytes:
            self._server.unread.add(self, self._unsent_bytes)
        else:
            self._server.unread.remove(self)

    def _go_on(self) -> None:
        for exchange in list(self._exchanges.values()):
            if exchange.unsent:
                self._send(exchange)
            if exchange.stream is not None and exchange.unsent_bytes < _SLOW_BYTES:
                exchange.stream.resume()
        self._account()
        self.flush()

    def reset(
        self, exchange: Exchange, code: ErrorCodes = ErrorCodes.INTERNAL_ERROR
    ) -> None:
        """Break a request or an answer off: what was sent is not whole."""
        try:
            self._http.reset_stream(exchange.number, code)
        except ProtocolError:
            pass  # It is over already.
        self._forget(exchange)
        self.flush()

    def _forget(self, exchange: Exchange) -> None:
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
    """A request and its answer; where a ``Stream`` writes to."""

    __slots__ = (
        "_connection",
        "began",
        "body",
        "body_bytes",
        "held",
        "is_asked",
        "is_complete",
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
        self.is_asked = False  # what comes of the body after that is thrown away
        self.held: asyncio.Future[Response] | None = None
        self.stream: Stream | None = None
        self.unsent: deque[memoryview] = deque()
        self.unsent_bytes = 0
        self.is_complete = False  # the answer, as far as it is ours to give

    def write(self, data: bytes) -> None:
        """Send a piece of the answer, or keep it until the client reads."""
        if data:
            self._connection.keep(self, data)
            if self.stream is not None and self.unsent_bytes >= _SLOW_BYTES:
                self.stream.pause()

    def writelines(self, list_of_data: Iterable[bytes]) -> None:
        """Send several pieces."""
        for part in list_of_data:
            self.write(part)

    def get_write_buffer_size(self) -> int:
        """Return how much the client has not taken."""
        return self.unsent_bytes

    def abort(self) -> None:
        """Break the answer off."""
        self._connection.reset(self)


class AlpnSelector(asyncio.Protocol):
    """Becomes what the client and we agreed on as TLS began."""

    def __init__(self, server: Shared) -> None:
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Hand the connection over."""
        agreed = transport.get_extra_info("ssl_object").selected_alpn_protocol()
        kind = Http2Connection if agreed == "h2" else Connection
        protocol = kind(self._server)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
