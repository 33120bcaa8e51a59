"""An httpx transport for the service mesh, where a URL's host is a service name."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Any, cast

import httpcore
import httpx

from ..errors import ClientError

if TYPE_CHECKING:
    from .stream import Stream

    Opened = tuple[Stream, Callable[[], None]]

_READ = 1 << 16


class MeshTransport(httpx.AsyncBaseTransport):
    """A transport for ``httpx.AsyncClient`` that pools connections to mesh services."""

    def __init__(self, dial: Callable[[str], Awaitable[Opened]]) -> None:
        self._pool = httpcore.AsyncConnectionPool(network_backend=_Backend(dial))

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request to a healthy instance of the service."""
        url = request.url
        extensions: dict[str, Any] = {**request.extensions}
        if url.scheme != "http":
            raise httpx.UnsupportedProtocol(
                f"use http://{url.host}/, because the mesh already encrypts the "
                "connection",
                request=request,
            )
        try:
            response = await self._pool.handle_async_request(
                httpcore.Request(
                    request.method,
                    httpcore.URL(
                        scheme=b"http",
                        host=url.raw_host,
                        port=url.port,
                        target=url.raw_path,
                    ),
                    headers=request.headers.raw,
                    content=cast("AsyncIterable[bytes]", request.stream),
                    extensions=extensions,
                )
            )
        except httpcore.ConnectError as error:
            raise httpx.ConnectError(str(error), request=request) from error
        except httpcore.TimeoutException as error:
            raise httpx.TimeoutException(str(error), request=request) from error
        except (httpcore.NetworkError, httpcore.ProtocolError) as error:
            raise httpx.TransportError(str(error), request=request) from error
        return httpx.Response(
            response.status,
            headers=response.headers,
            stream=_Body(response),
            extensions=cast("Any", response).extensions,
        )

    async def aclose(self) -> None:
        """Close all connections."""
        await self._pool.aclose()


class _Body(httpx.AsyncByteStream):
    def __init__(self, response: httpcore.Response) -> None:
        self._response = response

    async def __aiter__(self) -> AsyncGenerator[bytes]:
        async for part in self._response.aiter_stream():
            yield part

    async def aclose(self) -> None:
        await self._response.aclose()


class _Backend(httpcore.AsyncNetworkBackend):
    def __init__(self, dial: Callable[[str], Awaitable[Opened]]) -> None:
        self._dial = dial

    async def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,  # noqa: ASYNC109
        local_address: str | None = None,
        socket_options: Iterable[Any] | None = None,
    ) -> httpcore.AsyncNetworkStream:
        try:
            return _Network(*await self._dial(host))
        except ClientError as error:
            raise httpcore.ConnectError(str(error)) from error


class _Network(httpcore.AsyncNetworkStream):
    def __init__(self, stream: Stream, release: Callable[[], None]) -> None:
        self._stream = stream
        self._release = release

    async def read(
        self,
        max_bytes: int,
        timeout: float | None = None,  # noqa: ASYNC109
    ) -> bytes:
        try:
            async with asyncio.timeout(timeout):
                return await self._stream.read(min(max_bytes, _READ))
        except TimeoutError as error:
            raise httpcore.ReadTimeout from error
        except (OSError, ssl.SSLError) as error:
            raise httpcore.ReadError(str(error)) from error

    async def write(
        self,
        buffer: bytes,
        timeout: float | None = None,  # noqa: ASYNC109
    ) -> None:
        try:
            async with asyncio.timeout(timeout):
                await self._stream.write(buffer)
        except TimeoutError as error:
            raise httpcore.WriteTimeout from error
        except (OSError, ssl.SSLError) as error:
            raise httpcore.WriteError(str(error)) from error

    async def aclose(self) -> None:
        if not self._stream.writer.is_closing():
            self._release()
            self._stream.writer.close()

    def get_extra_info(self, info: str) -> Any:
        if info == "is_readable":  # True if the peer has closed the connection.
            return self._stream.reader.at_eof()
        return self._stream.writer.get_extra_info(info)
