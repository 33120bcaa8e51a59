"""A low-overhead HTTP/1.1 client on asyncio and httptools.

``ResponseParser`` is the sans-IO response parser. ``Exchange`` is the socket protocol,
which is all that a health check needs. ``FastConnection`` adds keep-alive and sends one
request at a time, for API calls and views. Short-lived commands use ``oneshot``.
"""

from __future__ import annotations

import asyncio
import re
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, cast

import httptools

from pyconsul_support.keepalive import enable_keepalive
from pyconsul_support.platform.sockets import is_readable
from pyconsul_support.timeouts import IdleTimeout

from ..errors import (
    ConnectionRefusedByLimitError,
    OptionsError,
    ProtocolError,
    TransportError,
    UnansweredError,
    reason_of,
    system_error,
)
from .compression import GzipDecoder, take_decoder
from .responses import (
    CONNECT_TIMEOUT,
    MAX_BODY,
    MAX_HEAD,
    Response,
    is_connection_limit,
)

if TYPE_CHECKING:
    import ssl

    from ..options import Options

BUFFER_SIZE = 256 * 1024
_TARGET = re.compile(r"/[!-~]*")
_FRAMING = frozenset(("content-length", "transfer-encoding"))
_MAX_NAMES = 64
_names: dict[bytes, str] = {}
"""Cache of lowercased header names; an agent always sends the same few."""

type Step[T] = Callable[[Callable[[], None]], Awaitable[T]]
"""An operation under a timeout. Its argument is a function that restarts the timer."""
Connect = Callable[[Callable[[], asyncio.BaseProtocol]], Awaitable[object]]
"""A function that opens a connection, given an asyncio protocol factory."""


class ResponseParser:
    """An incremental parser for one HTTP response.

    Call ``feed`` with each chunk of received bytes, and call ``end`` at EOF. By
    default, it is an error if the body is truncated or exceeds the size limit. If the
    parser is created with ``tail=N``, it keeps only the last N bytes of the body, and a
    truncated or oversized body completes the response without an error.
    """

    __slots__ = (
        "_buffered_size",
        "_decoder",
        "_decompresses",
        "_head_size",
        "_is_framed",
        "_keeps_body",
        "_max_body",
        "_max_head",
        "_parser",
        "_parts",
        "_received",
        "_tail",
        "_takes_body",
        "headers",
        "is_complete",
        "is_reusable",
        "on_progress",
        "reason",
        "size",
        "status",
    )

    def __init__(
        self,
        *,
        tail: int = 0,
        max_body: int = MAX_BODY,
        max_head: int = MAX_HEAD,
        takes_body: bool = True,
        keeps_body: bool = True,
        decompresses: bool = False,
    ) -> None:
        """Create a parser; pass ``takes_body=False`` for a response to ``HEAD``."""
        self._parser: Any = httptools.HttpResponseParser(self)
        self._tail = tail
        self._max_body = max_body
        self._max_head = max_head
        self._takes_body = takes_body
        self._keeps_body = keeps_body
        self._decompresses = decompresses
        self._decoder: GzipDecoder | None = None
        self.on_progress: Callable[[], None] | None = None
        """Called after bytes have arrived that do not complete the response."""
        self._parts: list[bytes] = []
        self._received = self._head_size = self._buffered_size = 0
        self._is_framed = False
        self.status = 0
        """The status code, or 0 until the headers are complete."""
        self.reason = ""
        self.headers: dict[str, str] = {}
        """The response headers, with lowercase names."""
        self.size = 0
        """The number of body bytes received so far, including discarded bytes."""
        self.is_complete = False
        self.is_reusable = False
        """Whether the connection can be used for another request."""

    @property
    def body(self) -> bytes:
        """The response body, or only its last N bytes if the parser has ``tail=N``."""
        parts = self._parts
        body = parts[0] if len(parts) == 1 else b"".join(parts)
        return body[-self._tail :] if self._tail else body

    def feed(self, data: bytes | memoryview) -> bool:
        """Parse more bytes; return whether the response is complete.

        Raises ProtocolError if the response is malformed or too large.
        """
        self._received += len(data)
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade:
            self.is_complete, self.is_reusable = True, False
        except httptools.HttpParserError as error:
            if isinstance(error.__context__, ProtocolError):  # It is from a callback.
                raise ProtocolError(str(error.__context__)) from error
            if not self.is_complete:
                raise ProtocolError(f"malformed HTTP response: {error}") from error
            # Unsolicited extra bytes could be mistaken for the next response.
            self.is_reusable = False
        if self._head_size > self._max_head or (
            not self.status and self._received > self._max_head
        ):
            raise ProtocolError(
                f"server response headers exceeded {self._max_head} bytes; aborted"
            )
        if self.size > self._max_body:
            self.is_complete, self.is_reusable = True, False
        if not self.is_complete and self.on_progress is not None:
            self.on_progress()
        return self.is_complete

    def end(self, error: OSError | None) -> None:
        """Finish parsing the response after the connection has closed.

        ``error`` is the socket error, or ``None`` for a clean close. Raises
        TransportError or ProtocolError if the response is incomplete.
        """
        if not self._received:
            raise UnansweredError(f"read: {reason_of(error)}" if error else "EOF")
        if self.status and (self._tail or self._is_ended_by(error)):
            self._finish_body()
            self.is_complete = True
        elif error is not None:
            raise TransportError(f"read: {reason_of(error)}")
        else:
            raise ProtocolError("unexpected EOF")

    def close(self) -> None:
        """Break the reference cycle with httptools, and free a failed response."""
        self._parser = None
        if not self._tail and (not self.is_complete or self.size > self._max_body):
            self._parts = []  # The error's traceback keeps the parser alive.

    def _is_ended_by(self, error: OSError | None) -> bool:
        """Return whether the response is complete now that the connection has closed.

        ``error`` is the socket error that closed it, or ``None`` for a clean close.
        """
        if error is None:
            return not self._is_framed
        # The connection limiter sends a bare 429 without reading, which causes a reset.
        return self.status == 429 and not self.size

    # --- httptools' callbacks

    def on_message_begin(self) -> None:
        """Stop parsing if a second, unsolicited response begins."""
        if self.is_complete:
            raise ValueError("unexpected second response")

    def on_status(self, reason: bytes) -> None:
        """Append received bytes to the status line's reason phrase."""
        self._head_size += len(reason)
        self.reason += reason.decode("latin-1")

    def on_header(self, name: bytes, value: bytes) -> None:
        """Store a header; the first value of a repeated header wins."""
        self._head_size += len(name) + len(value)
        key = _names.get(name)
        if key is None:
            key = name.decode("latin-1").lower()
            if len(_names) < _MAX_NAMES:
                _names[name] = key
        if key in _FRAMING:
            self._is_framed = True
        self.headers.setdefault(key, value.decode("latin-1"))

    def on_headers_complete(self) -> None:
        """Store the status code, or discard an interim (1xx) response."""
        status = self._parser.get_status_code()
        if status < 200 and status != 101:
            self.headers, self.reason, self._is_framed = {}, "", False
            return
        self.status = status
        self.is_complete = not self._takes_body
        if self._decompresses:
            self._decoder = take_decoder(self.headers)

    def on_body(self, body: bytes) -> None:
        """Store a chunk of the body, and decompress it only up to the size limit."""
        for piece in (body,) if self._decoder is None else self._decoder.feed(body):
            self._store(piece)
            if self.size > self._max_body and not self._tail:
                raise ProtocolError(
                    f"the response is larger than {self._max_body} bytes"
                )

    def _finish_body(self) -> None:
        if self._decoder is not None:
            self._decoder.finish()

    def _store(self, body: bytes) -> None:
        """Store a chunk of the body, dropping old chunks if only the tail is kept."""
        self.size += len(body)
        if not self._keeps_body:
            return
        parts = self._parts
        parts.append(body)
        if self._tail:
            self._buffered_size += len(body)
            while self._buffered_size - len(parts[0]) >= self._tail:
                self._buffered_size -= len(parts.pop(0))

    def on_message_complete(self) -> None:
        """Mark the response as complete, unless it was an interim (1xx) response."""
        if self.status:
            self._finish_body()
            self.is_complete = True
            self.is_reusable = self._parser.should_keep_alive()


class _Buffer(threading.local):
    """A receive buffer that all connections of a thread share.

    By default, asyncio allocates 256 KiB for each read, which can take longer than
    processing a small response.
    """

    def __init__(self) -> None:
        self.view = memoryview(bytearray(BUFFER_SIZE))


_buffer = _Buffer()


class Exchange(asyncio.BufferedProtocol):
    """An asyncio protocol for one connection; ``ask`` performs one request on it."""

    __slots__ = ("_done", "_early", "_reader", "_transport")

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._early: bytes | None = b""
        """Bytes received before the first request, such as an immediate rejection."""
        self._reader: ResponseParser | None = None
        self._done: asyncio.Future[None] | None = None

    @property
    def is_open(self) -> bool:
        """Whether the connection can be used for another request."""
        return self._transport is not None and not self._transport.is_closing()

    def fileno(self) -> int | None:
        """Return the socket's descriptor, if there is one."""
        sock = self._transport and self._transport.get_extra_info("socket")
        return None if sock is None else sock.fileno()

    async def ask(self, request: bytes, reader: ResponseParser) -> None:
        """Send a request and parse its response into ``reader``.

        Raises TransportError if the connection fails or the response is invalid.
        """
        early, self._early = self._early, None
        try:
            if early and reader.feed(early):
                reader.is_reusable = False
            elif self._transport is None or self._transport.is_closing():
                reader.end(None)
            else:
                self._reader = reader
                self._done = asyncio.get_running_loop().create_future()
                self._transport.write(request)
                await self._done
        finally:
            self._reader = self._done = None
            reader.close()
            if not reader.is_reusable:
                self.close()

    def close(self) -> None:
        """Abort the connection without flushing or a TLS shutdown."""
        if self._transport is not None:
            self._transport.abort()

    async def aclose(self) -> None:
        """Abort the connection; this never blocks."""
        self.close()

    # --- asyncio's callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport of the new connection."""
        # A cast, not an assertion: uvloop's transports are not subclasses.
        self._transport = cast("asyncio.Transport", transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the shared receive buffer; ``buffer_updated`` consumes it at once."""
        return _buffer.view

    def buffer_updated(self, nbytes: int) -> None:
        """Pass the received bytes to the parser of the pending response."""
        data = _buffer.view[:nbytes]
        reader, done = self._reader, self._done
        if reader is None or done is None or done.done():
            if self._early is not None and len(self._early) < MAX_HEAD:
                self._early += data
            else:
                # Unsolicited bytes could be mistaken for the next response.
                self.close()
            return
        try:
            if reader.feed(data):
                done.set_result(None)
        except TransportError as error:
            done.set_exception(error)

    def connection_lost(self, exc: Exception | None) -> None:
        """Complete or fail the pending response when the connection closes."""
        self._transport = None
        reader, done = self._reader, self._done
        if reader is None or done is None or done.done():
            return
        try:
            reader.end(cast("OSError | None", exc))
            done.set_result(None)
        except TransportError as error:
            done.set_exception(error)


class OpenConnection(Protocol):
    """The interface of an open connection that ``KeepAliveConnection`` requires."""

    @property
    def is_open(self) -> bool:
        """Whether the connection can be used for another request."""
        ...

    def fileno(self) -> int | None:
        """Return the socket's descriptor, if there is one."""
        ...

    async def ask(self, request: bytes, reader: ResponseParser) -> None:
        """Send a request and parse its response into ``reader``.

        Raises TransportError if the connection fails or the response is invalid.
        """
        ...

    async def aclose(self) -> None:
        """Abort the connection; this is safe to call during cancellation."""
        ...


class KeepAliveConnection(ABC):
    """An HTTP connection that opens on first use and sends one request at a time.

    If a reused connection fails before the first response byte, the request is retried
    once on a new connection, because the server might have closed the idle one.
    """

    __slots__ = ("_exchange", "_headers", "keeps_body", "max_body")

    def __init__(self, headers: Callable[[], bytes], max_body: int) -> None:
        """Create the connection object without connecting yet.

        ``headers`` is a function that returns the encoded header lines for each
        request. ``max_body`` is the size limit of a response body, in bytes.
        """
        self._headers = headers
        self._exchange: OpenConnection | None = None
        self.max_body = max_body
        self.keeps_body = True

    @abstractmethod
    async def _open(self) -> OpenConnection:
        """Open a new connection; raise OSError on failure."""

    @abstractmethod
    async def _within[T](self, seconds: float, step: Step[T]) -> T:
        """Return the result of ``step``; raise TimeoutError after ``seconds``."""

    @property
    def is_open(self) -> bool:
        """Whether the underlying connection is currently open."""
        return self._exchange is not None and self._exchange.is_open

    async def get(self, target: str, within: float) -> Response:
        """Return the response to ``GET target``; raise the same errors as ``ask``."""
        return await self.ask("GET", target, within)

    async def ask(
        self,
        method: str,
        target: str,
        within: float,
        body: bytes | None = None,
        *,
        headers: bytes = b"",
        may_repeat: bool = True,
        decompresses: bool = True,
    ) -> Response:
        """Send a request and return the response; ``within`` is the timeout in seconds.

        Raises TransportError on failure, or ConnectionRefusedByLimitError if the agent
        rejects a new connection. Any error, including cancellation, closes the
        connection, and the next call opens a new one.

        ``headers`` replaces the connection's header lines. Without ``may_repeat``, the
        request is sent at most once, because the server might have applied it.
        """
        if not may_repeat and self._exchange is not None and self._exchange.is_open:
            # The event loop might not have seen yet that the server has closed it.
            descriptor = self._exchange.fileno()
            if descriptor is not None and is_readable(descriptor):
                await self.aclose()
        request = b"%b %b HTTP/1.1\r\n" % (method.encode(), encode_target(target))
        request += headers or self._headers()
        if body is None:
            request += b"\r\n"
        else:
            request += b"Content-Length: %d\r\n\r\n" % len(body) + body

        def new_reader(restart_timer: Callable[[], None]) -> ResponseParser:
            reader = ResponseParser(
                max_body=self.max_body,
                takes_body=method != "HEAD",
                keeps_body=self.keeps_body,
                decompresses=decompresses,
            )
            if isinstance(within, IdleTimeout):
                reader.on_progress = restart_timer
            return reader

        step = partial(self._round_trip, request, may_repeat, new_reader)
        try:
            return await self._within(within, step)
        except TimeoutError as error:
            raise TransportError(f"no response within {within:g} s") from error

    async def _round_trip(
        self,
        request: bytes,
        may_repeat: bool,
        new_reader: Callable[[Callable[[], None]], ResponseParser],
        restart_timer: Callable[[], None],
    ) -> Response:
        fresh = not self.is_open
        try:
            reader = new_reader(restart_timer)
            try:
                await (await self._opened()).ask(request, reader)
            except UnansweredError:
                if fresh or not may_repeat:
                    raise
                await self.aclose()
                fresh = True
                reader = new_reader(restart_timer)
                await (await self._opened()).ask(request, reader)
            response = Response(reader.status, reader.headers, reader.body)
            if fresh and is_connection_limit(response):
                raise ConnectionRefusedByLimitError("too many concurrent connections")
        except UnansweredError as error:
            await self.aclose()
            text = f"the connection was closed without a response: {error}"
            raise UnansweredError(text) from error
        except BaseException:
            await self.aclose()
            raise
        return response

    async def _opened(self) -> OpenConnection:
        if self._exchange is not None and self._exchange.is_open:
            return self._exchange
        try:
            exchange = await self._within(CONNECT_TIMEOUT, lambda _: self._open())
        except OSError as error:
            raise connect_error(error) from error
        self._exchange = exchange
        return exchange

    async def aclose(self) -> None:
        """Abort the connection; this is safe to call during cancellation."""
        exchange, self._exchange = self._exchange, None
        if exchange is not None:
            await exchange.aclose()


class FastConnection(KeepAliveConnection):
    """The asyncio implementation of ``KeepAliveConnection``."""

    __slots__ = ("_connect",)

    def __init__(
        self,
        connect: Connect,
        headers: Callable[[], bytes],
        max_body: int = MAX_BODY,
    ) -> None:
        super().__init__(headers, max_body)
        self._connect = connect

    async def _open(self) -> Exchange:
        exchange = Exchange()
        await self._connect(lambda: exchange)
        return exchange

    def close(self) -> None:
        """Abort the connection synchronously, for callers that cannot await."""
        exchange, self._exchange = self._exchange, None
        if isinstance(exchange, Exchange):
            exchange.close()

    async def _within[T](self, seconds: float, step: Step[T]) -> T:
        def restart() -> None:
            if not timer.expired():
                timer.reschedule(asyncio.get_running_loop().time() + seconds)

        async with asyncio.timeout(seconds) as timer:
            return await step(restart)


def encode_target(target: str) -> bytes:
    """Return a request target as bytes; raises ProtocolError if it is invalid."""
    if _TARGET.fullmatch(target) is None:
        raise ProtocolError("malformed HTTP: illegal target characters")
    return target.encode("ascii")


def connect_error(error: OSError) -> TransportError:
    """Convert a failed connection attempt's ``OSError`` to a ``TransportError``."""
    if isinstance(error, TimeoutError):
        return TransportError("connecting timed out")
    # A TLS error's errno is OpenSSL's, not the system's, so use its message.
    tls = getattr(error, "verify_message", "") or getattr(error, "reason", "")
    if tls:
        return TransportError(f"cannot connect: TLS: {tls}")
    # anyio wraps the errors of the addresses that it has tried.
    number = None if error.errno else system_error(error)
    text = reason_of(error if number is None else OSError(number, ""))
    return TransportError(f"cannot connect: {text}")


def is_asyncio() -> bool:
    """Return whether an asyncio event loop is running, including under anyio."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def connector(options: Options, tls: Callable[[], ssl.SSLContext]) -> Connect:
    """Return a function that opens a connection to the agent.

    ``tls`` supplies the SSL context for HTTPS.
    """

    async def connect(factory: Callable[[], asyncio.BaseProtocol]) -> object:
        loop = asyncio.get_running_loop()
        if options.socket_path:
            return await loop.create_unix_connection(factory, options.socket_path)
        name = options.server_name or options.host
        transport, _ = await loop.create_connection(
            *(factory, options.host, options.port),
            ssl=tls() if options.tls else None,
            server_hostname=name if options.tls else None,
        )
        enable_keepalive(transport.get_extra_info("socket"), options.keepalive)
        return transport

    return connect


def header_lines(options: Options, agent: str) -> Callable[[], bytes]:
    """Return a function that encodes the request headers with the current ACL token.

    ``agent`` is the ``User-Agent`` value.
    """
    known: tuple[str, bytes] | None = None

    def lines() -> bytes:
        nonlocal known
        options.renew_token()
        if known is None or known[0] != options.token:
            known = options.token, encode_headers(options, {"User-Agent": agent})
        return known[1]

    return lines


def encode_headers(options: Options, extra: Mapping[str, str]) -> bytes:
    """Encode a request's header lines; ``extra`` overrides those of ``options``."""
    encoding = {} if options.is_local else {"Accept-Encoding": "gzip"}
    named = {"Host": options.host_header, **encoding, **options.headers(), **extra}
    lines = {name.lower(): f"{name}: {value}" for name, value in named.items()}.values()
    if any("\r" in line or "\n" in line for line in lines):
        raise OptionsError("a request header contains a line break")
    return "".join(f"{line}\r\n" for line in lines).encode("latin-1", "replace")
