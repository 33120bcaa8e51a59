"""A kept connection over any anyio stream: for trio, and streams of one's own."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, TypeVar

import anyio
from anyio.abc import ByteStream

from .asyncio_connection import KeepAliveConnection, ResponseParser
from .responses import MAX_BODY

if TYPE_CHECKING:
    import ssl

    from ..options import Options

T = TypeVar("T")


class _StreamExchange:
    """What ``fast.Exchange`` does, over a stream."""

    __slots__ = ("_stream", "is_open")

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self.is_open = True

    async def ask(self, question: bytes, reader: ResponseParser) -> None:
        try:
            await self._exchange(question, reader)
        finally:
            reader.close()
        if not reader.is_reusable:
            await self.aclose()

    async def _exchange(self, question: bytes, reader: ResponseParser) -> None:
        try:
            await self._stream.send(question)
        except (anyio.BrokenResourceError, anyio.ClosedResourceError):
            # A server that turns us away answers before it reads.
            pass
        while not reader.is_whole:
            try:
                reader.feed(await self._stream.receive())
            except anyio.EndOfStream:
                reader.end(None)
            except (anyio.BrokenResourceError, OSError) as error:
                reader.end(ConnectionResetError(errno.ECONNRESET, str(error)))

    async def aclose(self) -> None:
        self.is_open = False
        await anyio.aclose_forcefully(self._stream)


class Connection(KeepAliveConnection):
    """Asks one question at a time; ``connect`` gives a stream when one is needed."""

    __slots__ = ("_connect",)

    def __init__(
        self,
        connect: Callable[[], Awaitable[ByteStream]],
        headers: Callable[[], bytes],
        max_body: int = MAX_BODY,
    ) -> None:
        super().__init__(headers, max_body)
        self._connect = connect

    async def _open(self) -> _StreamExchange:
        try:
            return _StreamExchange(await self._connect())
        except (anyio.BrokenResourceError, anyio.EndOfStream) as error:
            raise ConnectionError(str(error) or "EOF") from error

    async def _within(self, seconds: float, step: Coroutine[Any, Any, T]) -> T:
        with anyio.fail_after(seconds):
            return await step


def stream_connector(
    options: Options, tls: Callable[[], ssl.SSLContext]
) -> Callable[[], Awaitable[ByteStream]]:
    """Return what ``fast.connector`` does, for anyio's streams."""

    async def connect() -> ByteStream:
        if options.socket_path:
            return await anyio.connect_unix(options.socket_path)
        if not options.tls:
            return await anyio.connect_tcp(options.host, options.port)
        return await anyio.connect_tcp(
            options.host,
            options.port,
            ssl_context=tls(),
            tls_hostname=options.server_name or options.host,
            # HTTP frames its messages: no need to wait for a close_notify.
            tls_standard_compatible=False,
        )

    return connect
