"""HTTP/1.1 on asyncio and httptools, where many requests have to be cheap.

``ResponseParser`` turns the bytes of an answer into its parts, without I/O;
``Exchange`` is the socket's side, and all that a check needs. ``FastConnection``
keeps a connection and asks one question at a time: views, replication. Ordinary
calls go by httpx, those of short commands by ``oneshot``.
"""

from __future__ import annotations

import asyncio
import re
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

import httptools

from ..errors import (
    ConnectionRefusedByLimitError,
    ProtocolError,
    TransportError,
    UnansweredError,
    reason_of,
)
from .responses import (
    CONNECT_TIMEOUT,
    MAX_BODY,
    MAX_HEAD,
    Response,
    of_the_limiter,
)

if TYPE_CHECKING:
    import ssl

    from ..options import Options

BUFFER_SIZE = 256 * 1024
_TARGET = re.compile(r"/[!-~]*")
_FRAMING = frozenset(("content-length", "transfer-encoding"))
_MAX_NAMES = 64
_names: dict[bytes, str] = {}
"""Names of headers as they came, in lower case: an agent's are always the same."""

T = TypeVar("T")

Connect = Callable[[Callable[[], asyncio.BaseProtocol]], Awaitable[object]]
"""Connects a protocol made by the factory."""


class ResponseParser:
    """One answer as it comes: bytes in by ``feed``, an end of them by ``end``.

    With ``tail`` only that many bytes of the body's end are kept, and the answer
    counts from its head on: a body over ``max_body`` or cut short ends it. Else
    both are errors.
    """

    __slots__ = (
        "_head_size",
        "_is_framed",
        "_kept_size",
        "_max_body",
        "_max_head",
        "_parser",
        "_parts",
        "_received",
        "_tail",
        "_takes_body",
        "headers",
        "is_reusable",
        "is_whole",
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
    ) -> None:
        """``takes_body`` is false for the answer to ``HEAD``."""
        self._parser: Any = httptools.HttpResponseParser(self)
        self._tail = tail
        self._max_body = max_body
        self._max_head = max_head
        self._takes_body = takes_body
        self._parts: list[bytes] = []
        self._received = self._head_size = self._kept_size = 0
        self._is_framed = False
        self.status = 0
        """0 until the head is complete."""
        self.reason = ""
        self.headers: dict[str, str] = {}
        """Names are in lower case."""
        self.size = 0
        """Bytes of the body so far, kept or not."""
        self.is_whole = False
        self.is_reusable = False
        """Whether the connection can carry another question."""

    @property
    def body(self) -> bytes:
        """The body, or as much of its end as was asked for."""
        parts = self._parts
        body = parts[0] if len(parts) == 1 else b"".join(parts)
        return body[-self._tail :] if self._tail else body

    def feed(self, data: bytes | memoryview) -> bool:
        """Take bytes; return whether the answer is whole. Raises ProtocolError."""
        self._received += len(data)
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade:
            self.is_whole, self.is_reusable = True, False
        except httptools.HttpParserError as error:
            if not self.is_whole:
                raise ProtocolError(f"malformed HTTP response: {error}") from error
            # Nobody asked for more: it could pass for the next answer.
            self.is_reusable = False
        if self._head_size > self._max_head or (
            not self.status and self._received > self._max_head
        ):
            raise ProtocolError(
                f"server response headers exceeded {self._max_head} bytes; aborted"
            )
        if self.size > self._max_body:
            if not self._tail:
                raise ProtocolError(f"an answer over {self._max_body} bytes")
            self.is_whole, self.is_reusable = True, False
        return self.is_whole

    def end(self, error: OSError | None) -> None:
        """Take note that no more bytes come; raises TransportError unless whole."""
        if not self._received:
            raise UnansweredError(f"read: {reason_of(error)}" if error else "EOF")
        if self.status and (self._tail or self._is_ended_by(error)):
            self.is_whole = True
        elif error is not None:
            raise TransportError(f"read: {reason_of(error)}")
        else:
            raise ProtocolError("unexpected EOF")

    def close(self) -> None:
        """Read no more: with its parser it is a cycle, which would live on."""
        self._parser = None

    def _is_ended_by(self, error: OSError | None) -> bool:
        """Whether the end of the connection may be the end of the answer."""
        if error is None:
            return not self._is_framed
        # The limiter does not read the question: its bare 429 ends in a reset.
        return self.status == 429 and not self._parts

    # --- httptools' callbacks

    def on_message_begin(self) -> None:
        """End the parsing when an answer follows that nobody asked for."""
        if self.is_whole:
            raise ValueError("a second answer")

    def on_status(self, reason: bytes) -> None:
        """Take a piece of the reason."""
        self._head_size += len(reason)
        self.reason += reason.decode("latin-1")

    def on_header(self, name: bytes, value: bytes) -> None:
        """Take a header."""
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
        """Take the status; an interim answer is forgotten."""
        status = self._parser.get_status_code()
        if status < 200 and status != 101:
            self.headers, self.reason, self._is_framed = {}, "", False
            return
        self.status = status
        self.is_whole = not self._takes_body

    def on_body(self, body: bytes) -> None:
        """Take a part of the body."""
        self.size += len(body)
        parts = self._parts
        parts.append(body)
        if self._tail:
            self._kept_size += len(body)
            while self._kept_size - len(parts[0]) >= self._tail:
                self._kept_size -= len(parts.pop(0))

    def on_message_complete(self) -> None:
        """The answer is whole, unless it was an interim one."""
        if self.status:
            self.is_whole = True
            self.is_reusable = self._parser.should_keep_alive()


class _Buffer(threading.local):
    """Where a thread's connections receive, one after the other.

    asyncio's own way is 256 KiB anew for each read, which can take longer than
    all the rest of a small answer.
    """

    def __init__(self) -> None:
        self.view = memoryview(bytearray(BUFFER_SIZE))


_buffer = _Buffer()


class Exchange(asyncio.BufferedProtocol):
    """One connection; ``ask`` fills a reader with the answer to a request."""

    __slots__ = ("_done", "_early", "_reader", "_transport")

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._early: bytes | None = b""
        """What came before the first question: who turns us away does not read."""
        self._reader: ResponseParser | None = None
        self._done: asyncio.Future[None] | None = None

    @property
    def is_open(self) -> bool:
        """Whether another question may be asked."""
        return self._transport is not None and not self._transport.is_closing()

    async def ask(self, question: bytes, reader: ResponseParser) -> None:
        """Send a request and read its answer; raises TransportError."""
        early, self._early = self._early, None
        try:
            if early and reader.feed(early):
                reader.is_reusable = False
            elif self._transport is None or self._transport.is_closing():
                reader.end(None)
            else:
                self._reader = reader
                self._done = asyncio.get_running_loop().create_future()
                self._transport.write(question)
                await self._done
        finally:
            self._reader = self._done = None
            reader.close()
            if not reader.is_reusable:
                self.close()

    def close(self) -> None:
        """Close without ceremony."""
        if self._transport is not None:
            self._transport.abort()

    async def aclose(self) -> None:
        """Close; never waits."""
        self.close()

    # --- asyncio's callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport."""
        # Not an assertion: uvloop's transports are no subclass.
        self._transport = cast("asyncio.Transport", transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return where to put what comes; ``buffer_updated`` follows at once."""
        return _buffer.view

    def buffer_updated(self, nbytes: int) -> None:
        """Read a piece of the answer."""
        data = _buffer.view[:nbytes]
        reader, done = self._reader, self._done
        if reader is None or done is None or done.done():
            if self._early is not None and len(self._early) < MAX_HEAD:
                self._early += data
            else:
                # Nobody asked: it could pass for the next answer.
                self.close()
            return
        try:
            if reader.feed(data):
                done.set_result(None)
        except TransportError as error:
            done.set_exception(error)

    def connection_lost(self, exc: Exception | None) -> None:
        """End the answer, or all hope for it."""
        self._transport = None
        reader, done = self._reader, self._done
        if reader is None or done is None or done.done():
            return
        try:
            reader.end(cast("OSError | None", exc))
            done.set_result(None)
        except TransportError as error:
            done.set_exception(error)


class Asking(Protocol):
    """An open connection as kept connections use it: an ``Exchange``, or like one."""

    @property
    def is_open(self) -> bool:
        """Whether another question may be asked."""
        ...

    async def ask(self, question: bytes, reader: ResponseParser) -> None:
        """Send a request and read its answer; raises TransportError."""
        ...

    async def aclose(self) -> None:
        """Close without ceremony; safe under cancellation."""
        ...


class KeepAliveConnection(ABC):
    """Asks one question at a time; connects when first used.

    A request that fails on a used connection before the first byte of an answer
    is sent once more on a new one: the server may have closed it meanwhile.
    """

    __slots__ = ("_exchange", "_headers", "max_body")

    def __init__(self, headers: Callable[[], bytes], max_body: int) -> None:
        """``headers`` gives the lines that each request has."""
        self._headers = headers
        self._exchange: Asking | None = None
        self.max_body = max_body

    @abstractmethod
    async def _open(self) -> Asking:
        """Connect; raises OSError."""

    @abstractmethod
    async def _within(self, seconds: float, step: Coroutine[Any, Any, T]) -> T:
        """Return what a step gives; raises TimeoutError after some seconds."""

    @property
    def is_open(self) -> bool:
        """Whether a connection is held."""
        return self._exchange is not None and self._exchange.is_open

    async def get(self, target: str, within: float) -> Response:
        """Return the answer to ``GET target``; see ``ask``."""
        return await self.ask("GET", target, within)

    async def ask(
        self, method: str, target: str, within: float, body: bytes | None = None
    ) -> Response:
        """Return the answer to a request; ``within`` is in seconds, for all of it.

        Raises TransportError; ConnectionRefusedByLimitError when a new
        connection was turned away. After any error, cancellation included, the
        connection is closed and the next call opens another.
        """
        if _TARGET.fullmatch(target) is None:
            raise ProtocolError("malformed HTTP: illegal target characters")
        question = f"{method} {target} HTTP/1.1\r\n".encode("ascii") + self._headers()
        if body is None:
            question += b"\r\n"
        else:
            question += b"Content-Length: %d\r\n\r\n" % len(body) + body
        try:
            return await self._within(within, self._answer(question))
        except TimeoutError as error:
            raise TransportError(f"no answer within {within:g} s") from error

    async def _answer(self, question: bytes) -> Response:
        fresh = not self.is_open
        try:
            reader = ResponseParser(max_body=self.max_body)
            try:
                await (await self._opened()).ask(question, reader)
            except UnansweredError:
                if fresh:
                    raise
                await self.aclose()
                fresh = True
                reader = ResponseParser(max_body=self.max_body)
                await (await self._opened()).ask(question, reader)
            response = Response(reader.status, reader.headers, reader.body)
            if fresh and of_the_limiter(response):
                raise ConnectionRefusedByLimitError("too many concurrent connections")
        except UnansweredError as error:
            await self.aclose()
            text = f"the connection was closed without an answer: {error}"
            raise UnansweredError(text) from error
        except BaseException:
            await self.aclose()
            raise
        return response

    async def _opened(self) -> Asking:
        if self._exchange is not None and self._exchange.is_open:
            return self._exchange
        try:
            exchange = await self._within(CONNECT_TIMEOUT, self._open())
        except TimeoutError as error:
            raise TransportError("connecting timed out") from error
        except OSError as error:
            # The numbers of TLS errors are OpenSSL's, and their texts for people.
            tls = getattr(error, "verify_message", "") or getattr(error, "reason", "")
            text = f"TLS: {tls}" if tls else reason_of(error)
            raise TransportError(f"cannot connect: {text}") from error
        self._exchange = exchange
        return exchange

    async def aclose(self) -> None:
        """Close without ceremony; safe under cancellation."""
        exchange, self._exchange = self._exchange, None
        if exchange is not None:
            await exchange.aclose()


class FastConnection(KeepAliveConnection):
    """A kept connection on asyncio."""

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
        """Close at once, where nothing can be awaited."""
        exchange, self._exchange = self._exchange, None
        if isinstance(exchange, Exchange):
            exchange.close()

    async def _within(self, seconds: float, step: Coroutine[Any, Any, T]) -> T:
        async with asyncio.timeout(seconds):
            return await step


def connector(options: Options, tls: Callable[[], ssl.SSLContext]) -> Connect:
    """Return what connects to the agent; ``tls`` gives a connection's context."""

    async def connect(factory: Callable[[], asyncio.BaseProtocol]) -> object:
        loop = asyncio.get_running_loop()
        if options.socket_path:
            return await loop.create_unix_connection(factory, options.socket_path)
        name = options.server_name or options.host
        return await loop.create_connection(
            *(factory, options.host, options.port),
            ssl=tls() if options.tls else None,
            server_hostname=name if options.tls else None,
        )

    return connect


def header_lines(options: Options, agent: str) -> Callable[[], bytes]:
    """Return what gives the headers of a request; ``agent`` names who asks."""
    known: tuple[str, bytes] | None = None

    def lines() -> bytes:
        nonlocal known
        options.renew_token()
        if known is None or known[0] != options.token:
            named = {"Host": options.authority, "User-Agent": agent}
            named |= options.headers()
            text = "".join(f"{name}: {value}\r\n" for name, value in named.items())
            known = options.token, text.encode("latin-1", "replace")
        return known[1]

    return lines
