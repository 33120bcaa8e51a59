"""Connect an HTTP check through the proxy that the agent's environment names."""

from __future__ import annotations

import asyncio
import base64
import ssl
from functools import cache
from urllib.parse import SplitResult, unquote, urlsplit

from pyconsul.agent.checks.dial import dial, dial_error
from pyconsul.agent.checks.http_client import MAX_HEAD, request_bytes
from pyconsul_client.http.asyncio_connection import Exchange
from pyconsul_support.formats.host_port import join_host_port
from pyconsul_support.outbound import proxy_for, tls_context

_PORTS = {"http": 80, "https": 443}
_proxy_tls = cache(tls_context)


def basic_authorization(url: SplitResult) -> str:
    """Return the header value for the user and password in a URL."""
    user = f"{unquote(url.username or '')}:{unquote(url.password or '')}"
    return f"Basic {base64.b64encode(user.encode()).decode()}"


class Proxy:
    """An HTTP or HTTPS proxy."""

    def __init__(self, url: str) -> None:
        try:
            parts = urlsplit(url)
            default_port = _PORTS[parts.scheme]
            self._address = parts.hostname or "", parts.port or default_port
        except (KeyError, ValueError):
            raise ValueError(
                "proxyconnect: HTTP_PROXY and HTTPS_PROXY must be HTTP or HTTPS URLs"
            ) from None
        self._is_tls = parts.scheme == "https"
        self.headers: list[tuple[str, str]] = []
        """The request headers that only the proxy may receive."""
        if parts.username is not None:
            self.headers.append(("Proxy-Authorization", basic_authorization(parts)))

    @classmethod
    def for_url(cls, url: str) -> Proxy | None:
        """Return the proxy that Consul would use for a check's URL, if any."""
        proxy = proxy_for(url, fallbacks=False)
        return cls(proxy) if proxy else None

    async def connect(
        self, host: str, port: int, tls: ssl.SSLContext | None, server_name: str
    ) -> Exchange:
        """Connect to the proxy and, with ``tls``, tunnel to the host.

        Raises ``ValueError`` on failure.
        """
        own_tls = await asyncio.to_thread(_proxy_tls) if self._is_tls else None
        try:
            if tls is None:
                return (await dial(Exchange, *self._address, own_tls))[1]
            transport, reply = await dial(_ConnectReply, *self._address, own_tls)
        except ValueError as error:
            raise ValueError(f"proxyconnect tcp: {error}") from None
        address, exchange = join_host_port(host, port), Exchange()
        secured = None
        try:
            headers = [("Host", address), *self.headers]
            transport.write(request_bytes("CONNECT", address, headers))
            if not (status := await reply.status).startswith("2"):
                raise ValueError(f"proxyconnect: {status}")
            secured = await asyncio.get_running_loop().start_tls(
                transport, exchange, tls, server_hostname=server_name or host
            )
        except OSError as error:
            raise ValueError(dial_error("tcp", address, error)) from None
        finally:
            if secured is None:
                transport.abort()
        if secured is not None:
            exchange.connection_made(secured)
        return exchange


class _ConnectReply(asyncio.Protocol):
    """Reads the status and reason of the response to ``CONNECT``."""

    def __init__(self) -> None:
        self.status: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._head = b""

    def data_received(self, data: bytes) -> None:
        self._head += data
        if b"\r\n\r\n" in self._head:
            line = self._head.partition(b"\r\n")[0].decode("latin-1")
            self._finish(line.partition(" ")[2][:200])
        elif len(self._head) > MAX_HEAD:
            self._finish("the response headers are too large")

    def connection_lost(self, exc: Exception | None) -> None:
        self._finish("EOF")

    def _finish(self, status: str) -> None:
        if not self.status.done():
            self.status.set_result(status)
