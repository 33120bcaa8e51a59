"""A keep-alive HTTP connection over an anyio stream, for trio and custom streams."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import anyio
from anyio.abc import ByteStream, SocketAttribute

from pyconsul_support.keepalive import enable_keepalive

from .asyncio_connection import KeepAliveConnection, ResponseParser, Step
from .responses import MAX_BODY

if TYPE_CHECKING:
    import ssl

    from ..options import Options


class _StreamExchange:
    """An open HTTP/1.1 connection over an anyio stream.

    Its ``ask`` method sends a request and reads the response.
    ``asyncio_connection.Exchange`` does the same on asyncio.
    """

    __slots__ = ("_stream", "is_open")

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self.is_open = True

    def fileno(self) -> int | None:
        sock = self._stream.extra(SocketAttribute.raw_socket, None)
        return None if sock is None else sock.fileno()

    async def ask(self, request: bytes, reader: ResponseParser) -> None:
        try:
            await self._exchange(request, reader)
        finally:
            reader.close()
        if not reader.is_reusable:
            await self.aclose()

    async def _exchange(self, request: bytes, reader: ResponseParser) -> None:
        try:
            await self._stream.send(request)
        except anyio.BrokenResourceError, anyio.ClosedResourceError:
            # A server that rejects the connection can respond before it reads.
            pass
        while not reader.is_complete:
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
    """A keep-alive connection that opens its stream with ``connect`` when needed."""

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
        return _StreamExchange(await self._connect())

    async def _within[T](self, seconds: float, step: Step[T]) -> T:
        def restart() -> None:
            timer.deadline = anyio.current_time() + seconds

        with anyio.fail_after(seconds) as timer:
            return await step(restart)


def stream_connector(
    options: Options, tls: Callable[[], ssl.SSLContext]
) -> Callable[[], Awaitable[ByteStream]]:
    """Return a function that opens an anyio stream to the agent or raises OSError."""

    async def connect() -> ByteStream:
        if options.socket_path:
            return await anyio.connect_unix(options.socket_path)
        stream = await connect_tcp()
        enable_keepalive(
            stream.extra(SocketAttribute.raw_socket, None), options.keepalive
        )
        return stream

    async def connect_tcp() -> ByteStream:
        if not options.tls:
            return await anyio.connect_tcp(options.host, options.port)
        try:
            return await anyio.connect_tcp(
                options.host,
                options.port,
                ssl_context=tls(),
                tls_hostname=options.server_name or options.host,
                # HTTP frames its messages, so close_notify is not needed.
                tls_standard_compatible=False,
            )
        except (anyio.BrokenResourceError, anyio.EndOfStream) as error:
            raise ConnectionError(str(error) or "EOF") from error

    return connect
