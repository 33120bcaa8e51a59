"""An HTTP/1.x server connection, with its request queue and flow control.

A connection handles one request at a time, so pipelined responses keep their order.
``request_parser.py`` fills the queue, and ``exchange.py`` runs each request.
"""

from __future__ import annotations

import asyncio
import math
import time
from typing import cast

import httptools

from pyconsul.http.admission import admit_body
from pyconsul.http.app import STATUS_LINES
from pyconsul.http.response_cache import MAX_REQUEST, TIMED_HITS
from pyconsul.http.routing import TEXT, Request, Response
from pyconsul.http.wire.context import FIRST_REQUEST_S, ServerContext
from pyconsul.http.wire.exchange import Exchange
from pyconsul.http.wire.http2 import Http2Connection
from pyconsul.http.wire.request_parser import (
    UNCOUNTED_BACKLOG,
    QueuedRequest,
    RequestParser,
)
from pyconsul.http.wire.stream import Stream
from pyconsul.http.wire.uploads import close_upload
from pyconsul.lib.input_accounts import open_account
from pyconsul.lib.input_budget import SMALL_REQUEST_BYTES, Account, Refusal
from pyconsul_support.limits import Limit

MAX_BACKLOG = Limit(64, "http_pipelined")
"""Pipelined requests queued on one connection; reading pauses until a response is
sent.
"""

LINGER_SECONDS = 5.0
"""Seconds that a client has to read an error response before the socket is closed."""

HALF_CLOSED_SECONDS = 1.0
"""Seconds that a request may still run after its client has stopped sending."""

_PARSE_BYTES = 1 << 14
_COUNT_AFTER_S = 1.0  # The delay before a small unfinished request gets its deadline.
_MAX_JOINED_BODY = 4096
_HTTP2_PREFACE = b"PRI *"
_CLOSE = b"Connection: close\r\n"
_CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
_TOO_MANY = b"HTTP/1.1 429 Too Many Requests\r\nConnection: close\r\n\r\n"


class Connection(Exchange, asyncio.Protocol):
    """An HTTP/1.x connection from one client."""

    __slots__ = (
        "_account",
        "_admissions",
        "_backlog",
        "_cached_responses",
        "_close_after",
        "_delayed",
        "_final",
        "_flights",
        "_half_closed",
        "_is_batched",
        "_is_http10",
        "_is_last",
        "_is_tls",
        "_keep_alive",
        "_opened_at",
        "_parser",
        "_paused",
        "_reading",
        "_remote",
        "_requests",
        "_unparsed",
        "_will_count",
        "_written",
    )

    def __init__(self, server: ServerContext) -> None:
        super().__init__(server)
        self._cached_responses = server.app.response_cache.entries
        self._flights = server.coalescer
        self._parser: RequestParser | None = None  # lazy, because it takes a kilobyte
        self._remote = ""
        self._account: Account | None = None  # opened when a request must be counted
        self._will_count = False
        self._admissions = 0  # large bodies that wait for a token check
        self._backlog: list[QueuedRequest] = []
        self._keep_alive, self._is_http10 = True, False  # of the current request
        self._requests = server.requests
        self._unparsed = b""  # input that waits for its batch or in ``_requests``
        self._is_batched = self._is_tls = False
        self._delayed = False  # the first queued request waits in ``_requests``
        self._half_closed = False
        self._paused = False
        self._written = b""  # the body that is currently being written
        self._reading = True
        self._close_after = False
        self._final = False
        self._is_last = False  # a restart closes the connection after its response
        self._opened_at = -math.inf  # set only for TLS during a restart

    # --- asyncio's callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection, or send status 429 if the client has too many."""
        self.transport = cast("asyncio.Transport", transport)
        self._is_tls = transport.get_extra_info("ssl_object") is not None
        if self._is_tls and self.server.ends_tls_connections:
            self.expect_restart(True)
            self._opened_at = self.server.loop.time()
        if addresses := self.server.admit(self, transport):
            self._remote, self.peer = addresses
        else:
            self.transport.write(_TOO_MANY)
            self.transport.close()
            self._close_after = True

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the client's pending requests and release their resources."""
        self.server.leave(self)
        self._close_after = True
        self._discard_input()
        self.cancel()

    def _discard_input(self) -> None:
        if self._account is not None:
            self._account.close()
        for request, *_ in self._backlog:
            close_upload(request)
        self._backlog.clear()
        if self._parser is not None:
            self._parser.close()
        self._parser, self._unparsed = None, b""

    def eof_received(self) -> bool:
        """Handle the end of the client's data; return whether to stay connected.

        A client such as ``nc -N`` still reads. The connection stays open while a
        request is queued, and briefly while one runs, unless that is a blocking query.
        """
        self._run_batched()
        self._half_closed = True
        is_running = self.pending is not None and not self.is_blocking
        if is_running:
            self.server.loop.call_later(HALF_CLOSED_SECONDS, self._close_unless_delayed)
        self._final |= self._delayed or is_running
        return self._delayed or is_running

    def data_received(self, data: bytes) -> None:
        """Handle bytes received from the client.

        A complete request is served from the response cache, or coalesced with an
        identical request, where possible. Otherwise the bytes are parsed.

        A read over TLS that misses the cache waits until the event loop has decrypted
        the input of all sockets, because such a batch runs 10 % faster.
        """
        if self._close_after or self._final:
            return
        if self._unparsed:
            self._unparsed += data
            return
        if self.subscribed_to is not None:
            # The client is pipelining, so run its coalesced request first.
            flight = self.subscribed_to
            self.run_request(flight.key, flight.leave(self))
        idle = (
            (self._parser is None or not self._parser.in_message)
            and self.pending is None
            and self.stream is None
            and not self._backlog
        )
        if len(data) > MAX_REQUEST:
            if not (idle and self._start_http2(data)):
                self._unparsed = data
                self._feed_unparsed()
            return
        if idle and not self._paused:
            cached = self._cached_responses.get(data)
            if cached is not None:
                began = 0.0 if cached.hits % TIMED_HITS else time.perf_counter()
                head = self.server.use_cached(cached, self.peer, self.transport)
                if head is not None:
                    if cached.body is None:
                        self.transport.write(head)
                    else:
                        self._write(head, cached.body)
                    if began:
                        cached.seconds = time.perf_counter() - began
                    return
            if self._is_tls and not self._is_batched and data.startswith(b"GET"):
                self._unparsed, self._is_batched = data, True
                self.server.loop.call_soon(self._run_batched)
                return
            self._is_http10, self.began = False, time.perf_counter()
            flight = None if self._is_last else self._flights.get(data)
            if flight is not None and flight.enroll(self):
                if self.server.audit is not None:
                    assert flight.request is not None
                    self.audited = self.server.audit.start(flight.request, self.peer)
                return
            if self._handle_without_parser(data):
                return
        self._feed(data, idle)

    def pause_writing(self) -> None:
        """Stop sending responses because the client is reading slowly."""
        self._paused = True
        if self.stream is not None:
            self.stream.pause()
        size = self.transport.get_write_buffer_size()
        self.server.write_backlog.add(self, size, self._written)

    def resume_writing(self) -> None:
        """Resume sending responses after the write buffer has drained."""
        self._paused = False
        self.server.write_backlog.remove(self)
        if self.stream is not None:
            self.stream.resume()
        self._pump()

    def abort(self) -> None:
        """Drop the connection."""
        self.transport.abort()

    # --- restarts

    @property
    def is_tls(self) -> bool:
        """Whether the connection uses TLS."""
        return self._is_tls

    @property
    def is_transferable(self) -> bool:
        """Whether another process can continue this connection between requests."""
        is_open = not (self._close_after or self._final or self.transport.is_closing())
        return is_open and not self._is_tls and self.stream is None

    def expect_restart(self, is_expected: bool) -> None:
        """Set whether the next response over TLS tells the client to reconnect."""
        if self._is_tls:
            self._is_last = is_expected
            cache = self.server.app.response_cache.entries
            self._cached_responses = {} if is_expected else cache

    @property
    def is_busy(self) -> bool:
        """Whether a request other than a blocking query or a stream is unfinished."""
        has_output = self.transport.get_write_buffer_size() > 0
        if self._close_after or self.transport.is_closing():
            return has_output
        if self.stream is not None:
            return self.is_running
        has_input = self._is_receiving or self._unparsed or self._backlog
        return not self.is_waiting and bool(has_output or has_input or self.is_running)

    @property
    def _is_receiving(self) -> bool:
        return self._parser is not None and self._parser.in_message

    def awaits_first_request(self, limit_s: float) -> bool:
        """Return whether TLS was set up within ``limit_s``, and no request followed."""
        is_used = self.is_running or self._close_after
        return not is_used and self.server.loop.time() < self._opened_at + limit_s

    def hold(self) -> None:
        """Read no request after the current one, if the connection is transferable."""
        if self.is_transferable and self._reading:
            if self._is_receiving:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()

    def wind_down(self) -> bool:
        """Take a step toward having at most a blocking query; return whether more are
        needed.
        """
        self.hold()
        return self.is_busy or self.awaits_first_request(FIRST_REQUEST_S)

    def finish_all(self) -> bool:
        """Take a step toward being idle or closed; return whether more are needed."""
        self.end_wait()
        if self.wind_down() or self.is_waiting:
            return True
        is_open = not (self._close_after or self.transport.is_closing())
        if is_open and self._is_tls and self.stream is None:
            self.transport.close()
            return True
        return False

    def resume(self) -> None:
        """Read requests again after ``hold``."""
        if self._reading and not (self._is_tls or self.transport.is_closing()):
            self.transport.resume_reading()

    # --- input

    def _run_batched(self) -> None:
        """Handle the input that ``data_received`` has postponed, if there is any."""
        if self._is_batched:
            data, self._unparsed = self._unparsed, b""
            self.data_received(data)
            self._is_batched = False

    def _feed_unparsed(self, is_admitted: bool = False) -> None:
        """Parse the buffered input from the client in small pieces.

        One socket read can hold thousands of requests, so parsing pauses when the event
        loop iteration's time budget is spent. ``is_admitted`` is true when parsing
        resumes after a pause. The first piece is then parsed regardless of the budget.
        """
        data, self._unparsed = self._unparsed, b""
        for at in range(0, len(data), _PARSE_BYTES):
            if self._close_after or self._final:
                break
            if not (is_admitted or self._is_uploading() or self._requests.has_time()):
                self._unparsed = data[at:]
                self._requests.delay(self._feed_unparsed, True)
                break
            is_admitted = False
            self._feed(data[at : at + _PARSE_BYTES], False)
        self._pump()

    def _is_uploading(self) -> bool:
        """Return whether the next bytes are a large body, which needs no parsing."""
        request = self._parser and self._parser.request
        return request is not None and request.is_body_checked and not request.chunked

    def run_request(self, key: bytes, left_s: float = 0.0) -> None:
        """Parse and run a request that no longer waits for a shared response."""
        if self._close_after or self._final:
            return
        self.left_s, self.began = left_s, time.perf_counter()
        if self._paused or not self._handle_without_parser(key):
            self._feed(key, True)

    def _handle_without_parser(self, data: bytes) -> bool:
        """Handle a request whose headers are in the header cache, or return false."""
        parts = self.server.header_cache.find(data)
        if parts is None:
            return False
        method, target, headers, body = parts
        request = self.server.app.open(method, target, headers, self._remote)
        if body:
            route = request.route
            if route is None or route.spooled or len(body) > route.body_limit:
                return False
            request.body = body
            request.body_length = len(body)
        key = data if method == "GET" else None
        if self._requests.has_time() or _is_probe(request):
            self.dispatch(request, key)
        else:
            self._backlog.append((request, True, False, key, self.began))
            self._delay()
        return True

    def _feed(self, data: bytes, idle: bool) -> None:
        backlog, parser = self._backlog, self._parser
        if parser is None:
            if idle and self._start_http2(data):
                return
            parser = RequestParser(
                self.server.app, self._remote, backlog, self._check_token
            )
            self._parser = parser
        queued = len(backlog)
        try:
            data = parser.feed(data, idle)
        except httptools.HttpParserUpgrade:
            self._stop_reading(None)  # data after a CONNECT is not a request
        except httptools.HttpParserError:
            self._stop_reading(400)
            self._pump()
            return
        if idle and not parser.in_message and len(backlog) == 1:
            request, keep_alive, is_http10, _, began = backlog[0]
            if keep_alive and not is_http10:
                if not request.chunked and b"expect" not in request.headers:
                    header_cache = self.server.header_cache
                    header_cache.learn(data, request.headers, request.body_length)
                if request.method == "GET":
                    backlog[0] = (request, keep_alive, is_http10, data, began)
        if (
            parser.raw_bytes > SMALL_REQUEST_BYTES
            or len(backlog) > UNCOUNTED_BACKLOG
            or (self._account is not None and self._account.size)
        ):
            parser.count_input(self._open_account(), queued)
        elif parser.in_message and not self._will_count:
            # Many clients send a small body right after the headers.
            self._will_count = True
            self.server.loop.call_later(_COUNT_AFTER_S, self._count_if_unfinished)
        if parser.in_message and (status := parser.check_limits()):
            self._stop_reading(status)
            return
        self._final |= parser.has_rejected
        self._pump()

    def _start_http2(self, data: bytes) -> bool:
        """Switch to HTTP/2 if ``data`` starts with its preface; return whether it did.

        A TLS connection is never switched here, because it must negotiate HTTP/2 with
        ALPN.
        """
        if self._parser is not None or not data.startswith(_HTTP2_PREFACE):
            return False
        if self._paused or self._is_tls:
            return False
        self.connection_lost(None)
        successor = Http2Connection(self.server)
        self.transport.set_protocol(successor)
        successor.connection_made(self.transport)
        successor.data_received(data)
        return True

    # --- limits

    def _check_token(self, request: Request) -> None:
        """Pause reading a large body until the request's ACL token has been checked."""
        admission = admit_body(request)
        if admission is None:
            return

        def decided(done: asyncio.Future[Response | None]) -> None:
            self._admissions -= 1
            if done.cancelled() or self.transport.is_closing():
                return
            if (denial := done.result()) is None:
                self._open_account().authenticate()
            elif self._parser is not None and self._parser.request is request:
                self._open_account().release(request)
                close_upload(request)
                self._parser.reject(request, denial)
                self._final = True
            self._pump()

        self._admissions += 1
        admission.add_done_callback(decided)

    def _open_account(self) -> Account:
        if self._account is None:
            self._account = open_account(self.transport, self._on_refused)
        return self._account

    def _count_if_unfinished(self) -> None:
        self._will_count = False
        if self._parser is not None and self._parser.in_message:
            self._parser.count_input(self._open_account(), len(self._backlog))

    def _release_input(self, request: Request) -> None:
        self._open_account().release(request)
        if self._parser is not None:
            self._parser.release_head()

    def _on_refused(self, refusal: Refusal) -> None:
        """Drop all input and close, with an error response if one can be sent now."""
        is_busy = self._backlog or self.pending or self.stream
        self._discard_input()
        if is_busy or self._paused or self._close_after:
            self._close_after = True
            self.abort()
        else:
            status = 408 if refusal is Refusal.DEADLINE else 429
            self._stop_reading(status, refusal.value.encode())
            self._pump()

    def _stop_reading(self, status: int | None, text: bytes = b"") -> None:
        """Stop reading requests and close the connection after any pending responses.

        If no response is pending and ``status`` is given, send an error with that HTTP
        status first.
        """
        self._final = True
        if self._backlog or self.pending is not None:
            return
        if status is not None and self.stream is None:
            text = text or STATUS_LINES[status].removeprefix(b"HTTP/1.1 ").rstrip()
            self.transport.write(
                b"%b%b%bContent-Length: %d\r\n\r\n%b"
                % (STATUS_LINES[status], TEXT, _CLOSE, len(text), text)
            )
        self._linger_and_close()

    def _linger_and_close(self) -> None:
        """Close gracefully while the client might still be sending.

        Incoming data is discarded for a while. After an immediate close, many clients
        would fail on their write and never read the response.
        """
        self._close_after = True
        self._discard_input()
        transport = self.transport
        if not transport.is_closing():
            if transport.can_write_eof():
                transport.write_eof()
            self.server.loop.call_later(LINGER_SECONDS, transport.close)

    # --- the request queue

    def _pump(self, is_admitted: bool = False) -> None:
        """Run the connection's queued requests in order, until one has to wait.

        This method also pauses reading from the socket while too many requests are
        queued or an ACL check is pending, and resumes reading afterwards.

        When the agent is overloaded, requests are delayed. ``is_admitted`` is true if
        the first request has already been delayed and must run now.
        """
        backlog = self._backlog
        while backlog and self.pending is None and self.stream is None:
            if self._paused or self._close_after or self._delayed:
                break
            if not (
                is_admitted
                or self._requests.has_time()
                or (len(backlog) == 1 and _is_probe(backlog[0][0]))
            ):
                self._delay()
                break
            is_admitted = False
            request, self._keep_alive, self._is_http10, key, self.began = backlog.pop(0)
            self.dispatch(request, key)
        parser = self._parser
        if (
            parser is not None
            and parser.expects_continue
            and not (backlog or self.pending is not None or self._admissions)
        ):
            parser.expects_continue = False
            self.transport.write(_CONTINUE)
        if len(backlog) > MAX_BACKLOG or self._admissions or self._unparsed:
            if self._reading:
                MAX_BACKLOG.is_below(len(backlog))  # Counts if the limit is the reason.
                self._reading = False
                self.transport.pause_reading()
        elif not self._reading and not self.transport.is_closing():
            self._reading = True
            self.transport.resume_reading()

    def run_next(self) -> None:
        """Continue with the requests that were queued behind a pending response."""
        parser = self._parser
        if self._backlog or not self._reading or (parser and parser.expects_continue):
            self._pump()

    def _delay(self) -> None:
        self._delayed = True
        self._requests.delay(self._run_delayed)

    def _run_delayed(self) -> None:
        self._delayed = False
        self._pump(is_admitted=True)
        if self._half_closed and not self._delayed:
            self.server.loop.call_later(LINGER_SECONDS, self._close_unless_delayed)

    def _close_unless_delayed(self) -> None:
        """Close a connection whose client has stopped sending and is probably gone.

        This ends any blocking query of that client. The connection stays open if a
        request is still queued because the agent is overloaded.
        """
        if not self._delayed:
            self.transport.close()

    # --- responses

    def write_response(
        self, request: Request, head: bytes, body: bytes, shared: bytes | None
    ) -> None:
        """Write a whole response, and close the connection if it is the last one."""
        if request.head_bytes:
            self._release_input(request)
        is_last = (self._final or self._is_last) and not self._backlog
        keep_alive = self._keep_alive and not is_last
        if not keep_alive:
            head += _CLOSE
            self._close_after = True
        elif shared is not None:
            self.write_shared(shared)
            return
        elif self._is_http10:
            head += b"Connection: keep-alive\r\n"
        if request.method == "HEAD":
            body = b""
        if len(body) <= _MAX_JOINED_BODY:
            self.transport.write(b"%b\r\n%b" % (head, body))
        else:
            self._write(head + b"\r\n", body)
        if self._final and not (keep_alive or self._half_closed):
            self._linger_and_close()
        elif not keep_alive:
            self.transport.close()

    def write_shared(self, data: bytes) -> None:
        """Write an encoded response that other connections also send."""
        if len(data) <= _MAX_JOINED_BODY:
            self.transport.write(data)
        else:
            self._write(b"", data)

    def _write(self, head: bytes, body: bytes) -> None:
        """Write the header bytes and the body to the transport.

        The body is not copied, because other connections might share it.
        """
        self._written = body
        self.transport.writelines([head, body])
        self._written = b""

    def start_stream(self, request: Request, head: bytes) -> Stream:
        """Start a response that is chunked, or that ends with the connection."""
        if request.head_bytes:
            self._release_input(request)
        is_last = self._is_http10 or (
            (self._final or self._is_last) and not self._backlog
        )
        keep_alive = self._keep_alive and not is_last
        head += _CLOSE if not keep_alive else b""
        if not self._is_http10:
            head += b"Transfer-Encoding: chunked\r\n"
        self.transport.write(head + b"\r\n")

        def ended() -> None:
            self.stream = None
            if keep_alive:
                self._pump()
            else:
                self._close_after = True
                self.transport.close()

        return Stream(self.transport, not self._is_http10, ended)


def _is_probe(request: Request) -> bool:
    """Return whether a request is a liveness probe, which overload does not delay."""
    return request.path == "/v1/status/leader"
