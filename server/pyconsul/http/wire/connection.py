"""One client connection: bytes to requests and answers to bytes, in order.

An ``asyncio.Protocol`` on httptools; a held (blocking) request is a future and
needs no task. Requests of one connection are answered one after the other, so
pipelined ones keep their order. A client that goes away cancels the future it
waits for.
"""

from __future__ import annotations

import asyncio
import time
from typing import Any, Protocol, cast

import httptools

from pyconsul.http.app import STATUS_LINES, HttpApp
from pyconsul.http.errors import error_response
from pyconsul.http.options import DEFAULT_HEAD_BYTES
from pyconsul.http.response_cache import (
    MAX_REQUEST,
    TIMED_HITS,
    CachedResponse,
    RequestCounter,
)
from pyconsul.http.routing import TEXT, Request, Response, text_response
from pyconsul.http.wire.blocking_coalescing import CoalescedBlockingRead
from pyconsul.http.wire.coalescing import CoalescedRead, RequestCoalescer
from pyconsul.http.wire.header_cache import HeaderCache
from pyconsul.http.wire.request_line import normalize_request_line
from pyconsul.http.wire.slow_clients import WriteBacklog
from pyconsul.http.wire.stream import Stream
from pyconsul.http.wire.uploads import close_upload, spool
from pyconsul.lib.futures import when_done
from pyconsul_client.limits import Limit
from pyconsul_client.system.listen import peer_address

MAX_BACKLOG = Limit(64, "http_pipelined")
"""Requests of one connection that wait for an answer; no more are read until there is
one."""

HEAD_SECONDS = 60.0
"""Time a client has to send a request's head."""

LINGER_SECONDS = 5.0
"""Time a client has to read why the rest of its request is not wanted."""

_DRAIN = 1 << 20
_JOINED = 4096
_CLOSE = b"Connection: close\r\n"
_CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
_OF_HOSTS = (
    b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789!$%&'()*+,-.:;=[]_~"
)
"""What a ``Host`` may be made of (observed: Consul 1.8)."""
_JOINED_HEADERS = frozenset((b"host", b"transfer-encoding"))
"""Of these it matters whether there are several."""
_NO_HEADERS: dict[bytes, bytes] = {}
_TOO_MANY = b"HTTP/1.1 429 Too Many Requests\r\nConnection: close\r\n\r\n"


class Measure(Protocol):
    """Counts and times requests."""

    def __call__(self, request: Request, began: float) -> None:
        """Take a request that is answered now; ``began`` is ``perf_counter``'s."""
        ...

    def tally(self, request: Request) -> RequestCounter:
        """Return what counts requests of this kind, for a kept answer."""
        ...


class Client(Protocol):
    """A connection, as the server counts it."""

    def overdue(self, now: float) -> bool:
        """Say whether a head has been under way for too long."""
        ...

    def abort(self) -> None:
        """Drop the connection."""
        ...


class Shared(Protocol):
    """What a connection uses of the ``HttpServer`` that it shares with others."""

    app: HttpApp
    flights: RequestCoalescer
    heads: HeaderCache
    loop: asyncio.AbstractEventLoop
    measure: Measure | None
    unread: WriteBacklog

    def admit(self, connection: Client, remote: str) -> bool:
        """Count a connection; say whether its client may have one more."""
        ...

    def leave(self, connection: Client, remote: str) -> None:
        """Forget a connection that was admitted."""
        ...

    def begin_flight(
        self, key: bytes, request: Request
    ) -> CoalescedRead | CoalescedBlockingRead | None:
        """Let equal requests share the answer of one that waits."""
        ...

    def kept_head(self, answer: CachedResponse) -> bytes | None:
        """Return the head of a kept answer, ``None`` when it may not be given."""
        ...

    def lead(self, status: int) -> bytes:
        """Return the status line and the date."""
        ...

    def tally(self, request: Request) -> RequestCounter | None:
        """Return what counts requests like this one."""
        ...


class Connection(asyncio.Protocol):
    """One client connection."""

    __slots__ = (
        "_app",
        "_backlog",
        "_began",
        "_body",
        "_close_after",
        "_continues",
        "_counted",
        "_final",
        "_flight",
        "_flights",
        "_head_again",
        "_head_bytes",
        "_head_done",
        "_headers",
        "_held",
        "_hot",
        "_in_message",
        "_left_s",
        "_method",
        "_paused",
        "_pending",
        "_raw_bytes",
        "_reading",
        "_remote",
        "_request",
        "_server",
        "_started",
        "_stream",
        "_target",
        "_transport",
        "_written",
        "parser",
        "subscribed_to",
    )

    def __init__(self, server: Shared) -> None:
        self._server = server
        self._app = server.app
        self._hot = server.app.hot.answers
        self._flights = server.flights
        self._transport: asyncio.Transport = cast("asyncio.Transport", None)
        self.parser: Any = None  # made when it is needed: it takes a kilobyte
        self._method = ""  # one that the parser does not know
        self._remote = ""
        self._counted = False
        self._target = b""
        self._headers = _NO_HEADERS
        self._request: Request | None = None
        self._body: list[bytes] = []
        self._in_message = False
        self._head_done = False
        self._head_again = False  # the parser is told a head that is known
        self._head_bytes = 0
        self._raw_bytes = 0
        self._continues = False  # the client waits for leave to send a body
        self._started = 0.0
        self._began = 0.0
        # What waits to be answered: request, keep-alive, HTTP/1.0, hot key.
        self._backlog: list[tuple[Request, bool, bool, bytes | None]] = []
        self._held: asyncio.Future[Response] | None = None
        self._flight: CoalescedRead | CoalescedBlockingRead | None = (
            None  # others wait for what is held
        )
        self.subscribed_to: CoalescedRead | CoalescedBlockingRead | None = None
        self._left_s = 0.0  # of the time of the next request, if not all
        self._stream: Stream | None = None
        self._paused = False
        self._written = b""  # what is just being written
        self._reading = True
        self._close_after = False
        self._final = False

    # --- asyncio's callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Count the client; one above the limit gets a bare 429."""
        self._transport = cast("asyncio.Transport", transport)
        peer = transport.get_extra_info("peername")
        if isinstance(peer, tuple):
            self._remote = peer_address(cast("tuple[Any, ...]", peer))
        if not self._server.admit(self, self._remote):
            self._transport.write(_TOO_MANY)
            self._transport.close()
            self._close_after = True
            return
        self._counted = True

    def connection_lost(self, exc: Exception | None) -> None:
        """Give up what the client waited for."""
        if self._counted:
            self._server.leave(self, self._remote)
        self._server.unread.remove(self)
        self._close_after = True
        for waiting, *_ in self._backlog:
            close_upload(waiting)
        self._backlog.clear()
        if self._request is not None:
            close_upload(self._request)
        if self._held is not None:
            self._held.cancel()
            self._held = None
        if self.subscribed_to is not None:
            self.subscribed_to.leave(self)
        if self._flight is not None:
            flight, self._flight = self._flight, None
            flight.lost()
        if self._stream is not None:
            self._stream.lost()
            self._stream = None
        self.parser = None

    def data_received(self, data: bytes) -> None:
        """Answer a known request at once; else parse."""
        if self._close_after or self._final:
            return
        if self.subscribed_to is not None:
            # Pipelined: the request that waits unread goes first.
            flight = self.subscribed_to
            self.ask(flight.key, flight.leave(self))
        idle = not self._in_message and self._held is None and not self._backlog
        if idle and len(data) <= MAX_REQUEST and self._stream is None:
            answer = self._hot.get(data)
            if answer is not None and not self._paused:
                head = self._server.kept_head(answer)
                if head is not None:
                    hits = answer.hits
                    answer.hits = hits + 1
                    began = 0.0 if hits % TIMED_HITS else time.perf_counter()
                    if answer.body is None:
                        self._transport.write(head)
                    else:
                        self._write(head, answer.body)
                    if began:
                        answer.seconds = time.perf_counter() - began
                    return
            flight = self._flights.get(data)
            if flight is not None and not self._paused and flight.enroll(self):
                self._began = time.perf_counter()
                return
            if not self._paused and self._answer_known(data):
                return
        else:
            idle = False
        self._take(data, idle)

    def ask(self, data: bytes, left_s: float = 0.0) -> None:
        """Answer a whole request that waited unread, within ``left_s`` if not 0."""
        if self._close_after or self._final:
            return
        self._left_s = left_s
        if self._paused or not self._answer_known(data):
            self._take(data, True)

    def on_response(self, request: Request, answer: bytes | Response) -> None:
        """Take an answer that another connection asked for."""
        if isinstance(answer, Response):
            self._send(request, answer, True, False, None)
            return
        if self._server.measure is not None:
            self._server.measure(request, self._began)
        if len(answer) <= _JOINED:
            self._transport.write(answer)
        else:
            self._write(b"", answer)

    def _answer_known(self, data: bytes) -> bool:
        """Answer a whole request that needs no parser, if it is one."""
        found = self._server.heads.find(data)
        if found is None:
            return False
        self._began = time.perf_counter()
        method, target, headers, body = found
        request = self._app.open(method, target, headers, self._remote)
        if body:
            route = request.route
            if route is None or route.spooled or len(body) > route.body_limit:
                return False
            request.body = body
            request.body_length = len(body)
        self._answer(request, True, False, data if method == "GET" else None)
        return True

    def _take(self, data: bytes, idle: bool) -> None:
        if self._in_message:
            self._raw_bytes += len(data)
            if not self._head_done:
                self._head_bytes += len(data)
        else:
            self._raw_bytes = self._head_bytes = len(data)
        if self.parser is None:
            self.parser = httptools.HttpRequestParser(self)
        try:
            try:
                self._parse(data)
            except httptools.HttpParserError:
                plain = (
                    normalize_request_line(data) if idle and not self._final else None
                )
                if plain is None:
                    raise
                self._method, data = plain
                self.parser = httptools.HttpRequestParser(self)
                self._parse(data)
        except httptools.HttpParserUpgrade:
            self._give_up(None)  # what follows a CONNECT is no request
        except httptools.HttpParserError:
            self._give_up(400)
            self._pump()
            return
        if idle and not self._in_message and len(self._backlog) == 1:
            request, alive, old, _ = self._backlog[0]
            if alive and not old:
                if not request.chunked and b"expect" not in request.headers:
                    heads = self._server.heads
                    heads.learn(data, request.headers, request.body_length)
                if request.method == "GET":
                    self._backlog[0] = (request, alive, old, data)
        if self._in_message and self._over_limits():
            return
        self._pump()

    def _parse(self, data: bytes) -> None:
        """Parse, and answer in HTTP/1.1 who would like another protocol.

        Java's client asks for HTTP/2 with the first request of each connection, and
        the parser takes no body then. So another goes on behind the head.
        """
        while True:
            try:
                self.parser.feed_data(data)
                return
            except httptools.HttpParserUpgrade as stopped:
                if self._final or not self._in_message:
                    raise
                data = data[stopped.args[0] :]
            headers, version = self._headers, self.parser.get_http_version().encode()
            lines = [
                b"%b: %b\r\n" % (name, headers[name])
                for name in (b"content-length", b"transfer-encoding")
                if name in headers
            ]
            if b"close" in headers.get(b"connection", b"").lower():
                lines.append(b"connection: close\r\n")
            self.parser = httptools.HttpRequestParser(self)
            self._head_again = True
            self.parser.feed_data(
                b"POST / HTTP/%b\r\n%b\r\n" % (version, b"".join(lines))
            )

    def pause_writing(self) -> None:
        """The client reads slowly: stop answering."""
        self._paused = True
        if self._stream is not None:
            self._stream.pause()
        size = self._transport.get_write_buffer_size()
        self._server.unread.add(self, size, self._written)

    def resume_writing(self) -> None:
        """The client has caught up."""
        self._paused = False
        self._server.unread.remove(self)
        if self._stream is not None:
            self._stream.resume()
        self._pump()

    # --- httptools' callbacks

    def on_message_begin(self) -> None:
        """A request starts."""
        if self._head_again:
            return
        self._in_message = True
        self._head_done = False
        self._target = b""
        self._headers = {}
        self._request = None
        self._body = []
        self._started = self._server.loop.time()
        self._began = time.perf_counter()

    def on_url(self, url: bytes) -> None:
        """A piece of the target came."""
        self._target += url

    def on_header(self, name: bytes, value: bytes) -> None:
        """A header came; trailers are ignored."""
        if self._head_done:
            return
        name = name.lower()
        if name in _JOINED_HEADERS and name in self._headers:
            value = b"%b, %b" % (self._headers[name], value)
        self._headers[name] = value

    def on_headers_complete(self) -> None:
        """Find the route, whose limit the body has to keep."""
        if self._head_again:
            self._head_again = False
            return
        self._head_done = True
        if self._final:
            return
        method = self._method or self.parser.get_method().decode("latin-1")
        self._method = ""
        request = self._request = self._app.open(
            method, self._target, self._headers, self._remote
        )
        length = self._headers.get(b"content-length")
        if length is not None and length.isdigit():
            request.body_length = int(length)
        elif b"transfer-encoding" in self._headers:
            request.chunked = True
        refusal = self._misframed()
        if refusal is None and b"expect" in self._headers:
            refusal = self._unexpected(request)
            self._continues = refusal is None
        if refusal is not None:
            self._refuse(request, refusal)

    def _misframed(self) -> Response | None:
        """Return what to say to a head that leaves host or body unclear."""
        headers = self._headers
        host = headers.get(b"host")
        if host is None and self.parser.get_http_version() != "1.0":
            return text_response(400, "400 Bad Request: missing required Host header")
        if host and host.translate(None, _OF_HOSTS):
            what = "too many Host headers" if b", " in host else "malformed Host header"
            return text_response(400, f"400 Bad Request: {what}")
        coding = headers.get(b"transfer-encoding")
        if coding is not None and coding.lower() != b"chunked":
            return text_response(501, "Unsupported transfer encoding")
        return None

    def _unexpected(self, request: Request) -> Response | None:
        """Return the answer to a client that need not send its body."""
        if self._headers[b"expect"].lower() != b"100-continue":
            return Response(417)
        if request.route is None:
            return request.early or Response(404)
        if request.body_length > request.route.body_limit:
            return self._app.too_large(request)
        return None

    def _refuse(self, request: Request, answer: Response) -> None:
        """Answer in its turn a request that is not read to its end, then close."""
        request.route, request.early = None, answer
        self._backlog.append((request, False, False, None))
        self._request = None
        self._in_message = self._continues = False
        self._final = True

    def on_body(self, body: bytes) -> None:
        """Keep a piece of the body, unless there is too much of it."""
        request = self._request
        if request is None or request.route is None:
            return
        if request.chunked:
            request.body_length += len(body)
        if request.body_length > request.route.body_limit:
            self._body.clear()
            close_upload(request)
        elif request.route.spooled:
            spool(request, body)
        else:
            self._body.append(body)

    def on_message_complete(self) -> None:
        """A request is complete; it is answered in its turn."""
        request = self._request
        if request and request.method != "CONNECT" and self.parser.should_upgrade():
            return  # its body comes yet
        self._in_message = self._continues = False
        if request is None:
            return
        if self._body:
            body, self._body = self._body, []
            request.body = body[0] if len(body) == 1 else b"".join(body)
        old = self.parser.get_http_version() == "1.0"
        self._backlog.append((request, self.parser.should_keep_alive(), old, None))
        self._request = None

    # --- limits

    def _over_limits(self) -> bool:
        if not self._head_done:
            if self._head_bytes > self._app.options.max_head_bytes:
                DEFAULT_HEAD_BYTES.reached()
                self._give_up(431)
                return True
            return False
        request = self._request
        if request is None:
            return False
        limit = request.route.body_limit if request.route else 0
        if request.body_length > limit + _DRAIN:
            # Too much to read and throw away.
            self._refuse(request, request.early or self._app.too_large(request))
            self._pump()
            return True
        head = self._app.options.max_head_bytes
        if request.chunked and self._raw_bytes > head + 32 * request.body_length:
            self._give_up(400)
            return True
        return False

    def overdue(self, now: float) -> bool:
        """Say whether a head has been under way for too long."""
        return (
            self._in_message
            and not self._head_done
            and now - self._started > HEAD_SECONDS
        )

    def abort(self) -> None:
        """Drop the connection."""
        self._transport.abort()

    def _give_up(self, status: int | None) -> None:
        """Read no more: answer what is due, or say ``status``, then close."""
        self._final = True
        if self._backlog or self._held is not None:
            return
        if status is not None and self._stream is None:
            text = STATUS_LINES[status].removeprefix(b"HTTP/1.1 ").rstrip()
            self._transport.write(
                b"%b%b%bContent-Length: %d\r\n\r\n%b"
                % (STATUS_LINES[status], TEXT, _CLOSE, len(text), text)
            )
        self._part()

    def _part(self) -> None:
        """End a connection whose client may still be sending.

        What comes is thrown away for a while: were the connection closed at once,
        many a client would fail as it sends, and never read the answer.
        """
        self._close_after = True
        transport = self._transport
        if not transport.is_closing():
            if transport.can_write_eof():
                transport.write_eof()
            self._server.loop.call_later(LINGER_SECONDS, transport.close)

    # --- answers

    def _pump(self) -> None:
        """Answer what is next, as long as nothing has to be waited for."""
        backlog = self._backlog
        while backlog and self._held is None and self._stream is None:
            if self._paused or self._close_after:
                break
            self._answer(*backlog.pop(0))
        if self._continues and not backlog and self._held is None:
            self._continues = False
            self._transport.write(_CONTINUE)
        if len(backlog) > MAX_BACKLOG:
            if self._reading:
                MAX_BACKLOG.reached()
                self._reading = False
                self._transport.pause_reading()
        elif not self._reading and not self._transport.is_closing():
            self._reading = True
            self._transport.resume_reading()

    def _answer(
        self, request: Request, alive: bool, old: bool, key: bytes | None
    ) -> None:
        """Have a request answered, now or when its handler is done."""
        if self._left_s:
            request.left_s, self._left_s = self._left_s, 0.0
        answer = self._app.answer(request)
        if request.upload is not None:
            close_upload(request)
        if isinstance(answer, Response):
            self._send(request, answer, alive, old, key)
        elif answer.done():
            self._send(request, outcome(answer), alive, old, None)
        else:
            self._hold(request, answer, alive, old)
            if key is not None:
                self._flight = self._server.begin_flight(key, request)

    def _hold(
        self,
        request: Request,
        answer: asyncio.Future[Response],
        alive: bool,
        old: bool,
    ) -> None:
        self._held = answer

        def settled(done: asyncio.Future[Response]) -> None:
            if self._held is not done:
                if not done.cancelled():
                    done.exception()
                return
            self._held = None
            flight, self._flight = self._flight, None
            self._send(request, outcome(done), alive, old, None, flight)
            self._pump()

        when_done(answer, settled)

    def _send(
        self,
        request: Request,
        response: Response,
        alive: bool,
        old: bool,
        key: bytes | None,
        flight: CoalescedRead | CoalescedBlockingRead | None = None,
    ) -> None:
        """Write an answer; keep it if it may be given again."""
        transport = self._transport
        if transport.is_closing():
            if flight is not None:
                flight.lost()
            return
        if self._server.measure is not None:
            self._server.measure(request, self._began)
        head, body = self._app.render(request, response)
        lead = self._server.lead(response.status)
        if self._final and not self._backlog:
            alive = False
        whole = response.stream is None and response.status in (200, 404)
        if key is not None and response.cells and whole:
            self._app.hot.offer(
                key,
                response.status,
                head + b"\r\n",
                body,
                response.cells,
                response.max_contact_ms,
                self._server.tally(request),
            )
        if flight is not None and response.stream is not None:
            flight.complete(request, response)
        elif flight is not None:
            data = b"%b%b\r\n%b" % (lead, head, body)
            if alive:
                self._write(b"", data)
                flight.complete(request, data)
                return
            flight.complete(request, data)
        if response.stream is not None:
            self._start_stream(response, lead + head, alive, old)
            return
        if not alive:
            head += _CLOSE
            self._close_after = True
        elif old:
            head += b"Connection: keep-alive\r\n"
        if request.method == "HEAD":
            body = b""
        if len(body) <= _JOINED:
            transport.write(b"%b%b\r\n%b" % (lead, head, body))
        else:
            self._write(b"%b%b\r\n" % (lead, head), body)
        if self._final and not alive:
            self._part()
        elif not alive:
            transport.close()

    def _write(self, head: bytes, body: bytes) -> None:
        """Write a body that is not copied: others may share it."""
        self._written = body
        self._transport.writelines([head, body])
        self._written = b""

    def _start_stream(
        self, response: Response, head: bytes, alive: bool, old: bool
    ) -> None:
        assert response.stream is not None
        alive = alive and not old
        head += _CLOSE if not alive else b""
        if not old:
            head += b"Transfer-Encoding: chunked\r\n"
        self._transport.write(head + b"\r\n")

        def ended() -> None:
            self._stream = None
            if alive:
                self._pump()
            else:
                self._close_after = True
                self._transport.close()

        self._stream = Stream(self._transport, not old, ended)
        response.stream(self._stream)


def outcome(done: asyncio.Future[Response]) -> Response:
    """Return what a handler that is done answers."""
    if done.cancelled():
        return Response(503)
    error = done.exception()
    return done.result() if error is None else error_response(error)
