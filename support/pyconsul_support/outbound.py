"""Choose an HTTP proxy from the environment, with address ranges in ``NO_PROXY``.

httpx and botocore ignore such ranges, which Go programs and curl honour.
"""

from __future__ import annotations

import ssl
from ipaddress import ip_address, ip_network
from typing import Any
from urllib.parse import urlsplit
from urllib.request import getproxies

import httpx

_DEFAULT_PORTS = {"http": 80, "https": 443}


def is_exempt(url: str, no_proxy: str) -> bool:
    """Return whether an entry of the comma-separated ``no_proxy`` matches ``url``."""
    target = urlsplit(url)
    port = target.port or _DEFAULT_PORTS.get(target.scheme)
    return any(
        _matches(entry.strip().lower(), target.scheme, target.hostname or "", port)
        for entry in no_proxy.split(",")
    )


def _matches(entry: str, scheme: str, host: str, port: int | None) -> bool:
    if entry == "*":
        return True
    entry_scheme, _, entry = entry.rpartition("://")
    if entry_scheme not in ("", "all", scheme):
        return False
    try:
        return ip_address(host) in ip_network(entry, strict=False)
    except ValueError:
        pass  # The host or the entry is a name, or the entry has a port.
    try:
        parts = urlsplit(f"//{entry}")
        if parts.port not in (None, port):
            return False
    except ValueError:
        return False
    name = (parts.hostname or "").removeprefix("*")
    return bool(name) and (host == name or host.endswith(f".{name.lstrip('.')}"))


class ProxyTransport(httpx.AsyncBaseTransport):
    """Sends each request directly or through a proxy, as the environment says.

    ``options`` are passed to httpx's transports. The constructor raises ValueError,
    ImportError or ``httpx.InvalidURL`` for an unsupported proxy.
    """

    def __init__(self, verify: ssl.SSLContext | bool, **options: Any) -> None:
        proxies = getproxies()
        self._no_proxy = proxies.get("no", "")
        if "*" in map(str.strip, self._no_proxy.split(",")):
            proxies = {}
        self._direct = httpx.AsyncHTTPTransport(verify, **options)
        self._proxied = {
            scheme: httpx.AsyncHTTPTransport(
                verify, proxy=url if "://" in url else f"http://{url}", **options
            )
            for scheme in _DEFAULT_PORTS
            if (url := proxies.get(scheme) or proxies.get("all"))
        }

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send one request, which can be the target of a redirect."""
        transport = self._proxied.get(request.url.scheme)
        if transport is None or is_exempt(str(request.url), self._no_proxy):
            transport = self._direct
        return await transport.handle_async_request(request)

    async def aclose(self) -> None:
        """Close all connections."""
        for transport in (self._direct, *self._proxied.values()):
            await transport.aclose()
