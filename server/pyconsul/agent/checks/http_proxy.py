"""Connect a check through the proxy that the agent's environment names."""

from __future__ import annotations

import asyncio
import base64
import ssl
from collections.abc import Callable
from functools import cache, partial
from ipaddress import ip_address
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit

from pyconsul.agent.checks.dial import Context, dial
from pyconsul.agent.checks.fallback import first_success
from pyconsul.agent.checks.http_client import MAX_HEAD, request_bytes
from pyconsul.agent.checks.http_response import BLANK_LINE
from pyconsul_support.formats.host_port import join_host_port
from pyconsul_support.outbound import proxy_for, tls_context

_PORTS = {"http": 80, "https": 443, "socks5": 1080, "socks5h": 1080}
_proxy_tls = cache(tls_context)


def _credentials(url: SplitResult) -> list[bytes]:
    return [unquote_to_bytes(part or "") for part in (url.username, url.password)]


def basic_authorization(url: SplitResult) -> str:
    """Return the header value for the user and password in a URL."""
    return f"Basic {base64.b64encode(b':'.join(_credentials(url))).decode()}"


class Proxy:
    """An HTTP, HTTPS or SOCKS5 proxy.

    An HTTPS proxy must satisfy either the host's CAs or the context ``check_tls``.
    """

    def __init__(self, url: str, check_tls: Context | None) -> None:
        try:
            parts = self._url = urlsplit(url)
            default_port = _PORTS[parts.scheme]
            self._address = parts.hostname or "", parts.port or default_port
        except KeyError, ValueError:
            raise ValueError(
                "proxyconnect: HTTP_PROXY and HTTPS_PROXY must be HTTP, HTTPS or "
                "SOCKS5 URLs"
            ) from None
        self._check_tls = check_tls
        self.is_http = parts.scheme.startswith("http")
        self.headers: list[tuple[str, str]] = []
        """The request headers that only the proxy may receive."""
        if parts.username is not None:
            self.headers.append(("Proxy-Authorization", basic_authorization(parts)))

    @classmethod
    def for_url(cls, url: str, check_tls: Context | None = None) -> Proxy | None:
        """Return the proxy that Consul would use for a check's URL, if any."""
        proxy = urlsplit(url).hostname and proxy_for(url, fallbacks=False)
        return cls(proxy, check_tls) if proxy else None

    async def connect[P: asyncio.BaseProtocol](
        self, make: Callable[[], P]
    ) -> tuple[asyncio.Transport, P]:
        """Connect to the proxy itself; raises ``ValueError``."""
        contexts: list[Context | None] = [None]
        if self._url.scheme == "https":
            contexts = [await asyncio.to_thread(_proxy_tls)]
            contexts += [self._check_tls] if self._check_tls else []
        attempts = [partial(dial, make, *self._address, tls) for tls in contexts]
        try:
            return await first_success(attempts, lambda made: made[0].abort())
        except ValueError as error:
            raise ValueError(f"proxyconnect tcp: {error}") from None

    async def tunnel[P: asyncio.BaseProtocol](
        self,
        make: Callable[[], P],
        host: str,
        port: int,
        context: ssl.SSLContext | None,
        name: str,
    ) -> tuple[asyncio.Transport, P]:
        """Open a connection through the proxy for ``dial``, with ``name`` as SNI."""
        transport, replies = await self.connect(_Replies)
        request = self._request_http if self.is_http else self._request_socks
        result = None
        try:
            await request(transport, replies, host, port)
            if context is None:
                result = transport
            else:
                replies = _Replies()
                result = await asyncio.get_running_loop().start_tls(
                    transport, replies, context, server_hostname=name
                )
        finally:
            if result is None:
                transport.abort()
        if result is None or result.is_closing():
            raise ValueError("proxyconnect: EOF")
        result.set_protocol(protocol := make())
        protocol.connection_made(result)
        if replies.unread and isinstance(protocol, asyncio.Protocol):
            protocol.data_received(bytes(replies.unread))  # HTTP/2 servers speak first.
        return result, protocol

    async def _request_http(
        self, transport: asyncio.Transport, replies: _Replies, host: str, port: int
    ) -> None:
        address = join_host_port(host, port)
        headers = [("Host", address), *self.headers]
        transport.write(request_bytes("CONNECT", address, headers))
        while not (end := BLANK_LINE.search(replies.unread)):
            await replies.wait()
        line = (await replies.read(end.end())).splitlines()[0].decode("latin-1")
        if not (status := line.partition(" ")[2].strip()).startswith("2"):
            raise ValueError(f"proxyconnect: {status[:200]}")

    async def _request_socks(
        self, transport: asyncio.Transport, replies: _Replies, host: str, port: int
    ) -> None:
        """Follow RFC 1928, and RFC 1929 for a user and password."""
        transport.write(b"\5" + _sized(b"\0\2" if self.headers else b"\0"))
        _, problem = await replies.read(2)
        if problem == 2:
            transport.write(b"\1" + b"".join(map(_sized, _credentials(self._url))))
            _, problem = await replies.read(2)
        if problem:
            raise ValueError("socks connect: authentication failed")
        try:
            packed = ip_address(host).packed
            address = (b"\1" if len(packed) == 4 else b"\4") + packed
        except ValueError:
            address = b"\3" + _sized(host.encode())
        transport.write(b"\5\1\0" + address + port.to_bytes(2))
        _, problem, _, kind = await replies.read(4)
        if problem:
            raise ValueError(f"socks connect: the proxy returned error {problem}")
        size = {1: 4, 4: 16}.get(kind) or (await replies.read(1))[0]
        await replies.read(size + 2)


def _sized(data: bytes) -> bytes:
    return bytes([len(data)]) + data


class _Replies(asyncio.Protocol):
    """Buffers the received bytes until a tunnel is open."""

    def __init__(self) -> None:
        self.unread = bytearray()
        self._changed = asyncio.Event()
        self._problem = ""

    def data_received(self, data: bytes) -> None:
        if len(self.unread) + len(data) > MAX_HEAD:
            self._problem = "the response headers are too large"
        else:
            self.unread += data
        self._changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._problem = self._problem or "EOF"
        self._changed.set()

    async def wait(self) -> None:
        if self._problem:
            raise ValueError(f"proxyconnect: {self._problem}")
        self._changed.clear()
        await self._changed.wait()

    async def read(self, size: int) -> bytes:
        while len(self.unread) < size:
            await self.wait()
        data = bytes(self.unread[:size])
        del self.unread[:size]
        return data
