"""HTTP health checks.

A 2xx response is passing, 429 is warning, and anything else is critical. Each probe
uses a new connection and keeps only the end of the response body. Redirects are
followed in the same way as by Go's HTTP client, and so are the proxy variables.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import quote, urljoin, urlsplit

from pyconsul.agent.checks.dial import ClientTls, dial
from pyconsul.agent.checks.http_client import (
    request_bytes,
    request_once,
    response_parser,
)
from pyconsul.agent.checks.http_proxy import Proxy, basic_authorization
from pyconsul.agent.checks.runner import Probe
from pyconsul.agent.secrets import hide_password
from pyconsul_client.http.asyncio_connection import Exchange, ResponseParser

MAX_REDIRECTS = 10
_REDIRECTS = frozenset({301, 302, 303, 307, 308})
_PLAIN = "/?%:@!$&'()*+,;=~[]-._"
_PRIVATE = ("authorization", "cookie", "cookie2", "www-authenticate")
_TIMEOUT_MESSAGE = (
    "context deadline exceeded (Client.Timeout exceeded while awaiting headers)"
)


class HttpProbe(Probe):
    """A health check probe that sends an HTTP request.

    The probe does not enforce its timeout; the check runner does.
    """

    def __init__(
        self,
        url: str,
        timeout: float,
        output_max: int,
        *,
        method: str = "",
        header: Mapping[str, list[str]] | None = None,
        body: str = "",
        disable_redirects: bool = False,
        tls: ClientTls | None = None,
        tls_skip_verify: bool = False,
        tls_server_name: str = "",
        exposed: Callable[[], tuple[str, int] | None] = lambda: None,
    ) -> None:
        """Create the probe of an HTTP health check.

        ``exposed`` is a function. It returns the host and port of the mesh proxy that
        exposes this check (``expose.checks``), or ``None`` if no proxy does.
        """
        self.timeout = timeout
        self._url = url
        self._method = (method or "GET").upper()
        self._output_max = output_max
        self._header = header or {}
        self._body = body.encode()
        self._redirects = 0 if disable_redirects else MAX_REDIRECTS
        self._tls = tls or ClientTls()
        self._skip_verify = tls_skip_verify
        self._server_name = tls_server_name
        self._exposed = exposed
        self._first: _Hop | None = None
        self._current_url = self._url
        self._response: ResponseParser | None = None

    async def run(self) -> tuple[str, str]:
        """Send the request, follow redirects and return the check status and output."""
        if self._first is None:
            self._first = self._hop(self._url, self._method, self._body, True)
        hop, method, body = self._first, self._method, self._body
        url = self._url
        response = await self._through_proxy(hop)
        if response is None:
            response = await self._send(hop, method, url)
        followed = 0
        while (
            response.status in _REDIRECTS
            and (location := response.headers.get("location"))
            and self._redirects
        ):
            if followed == self._redirects:
                raise ValueError(
                    f"{_error_prefix(method, url)}: stopped after 10 redirects"
                )
            followed += 1
            url = urljoin(url, location)
            if response.status in (301, 302, 303) and method not in ("GET", "HEAD"):
                method, body = "GET", b""
            same = urlsplit(url).netloc == urlsplit(self._url).netloc
            response = await self._send(self._hop(url, method, body, same), method, url)
        self._response = None
        return self._result(response)

    def timeout_text(self) -> tuple[str, str]:
        """Return the check status and output for a timeout."""
        response = self._response
        if response is not None and response.status:
            # The headers arrived in time, and they determine the status.
            return self._result(response)
        what = _TIMEOUT_MESSAGE
        if response is None:
            host = urlsplit(self._current_url).netloc.rpartition("@")[2]
            what = f"dial tcp {host}: i/o timeout"
        return "critical", f"{_error_prefix(self._method, self._current_url)}: {what}"

    def _result(self, response: ResponseParser) -> tuple[str, str]:
        status = response.status
        text = response.body.decode("utf-8", "replace")
        reason = response.reason or _phrase(status)
        url = hide_password(self._url)
        output = f"HTTP {self._method} {url}: {status} {reason} Output: {text}"
        if 200 <= status <= 299:
            return "passing", output
        return "warning" if status == 429 else "critical", output

    async def _through_proxy(self, hop: _Hop) -> ResponseParser | None:
        """Send the check's HTTP request ``hop`` through the mesh proxy that exposes it.

        Return the response. Return ``None`` if no proxy exposes the check, if the check
        uses HTTPS, or if the request fails.
        """
        place = self._exposed()
        if place is None or hop.secure:
            return None
        try:
            if hop.proxy is not None:
                hop = self._hop(self._url, self._method, self._body, True, direct=True)
            there = _Hop(*place, False, hop.request)
            return await self._send(there, self._method, self._url)
        except ValueError:
            return None

    async def _send(self, hop: _Hop, method: str, url: str) -> ResponseParser:
        self._current_url = url
        self._response = None
        context = self._tls.context(self._skip_verify) if hop.secure else None
        try:
            if hop.proxy is None:
                _, exchange = await dial(
                    Exchange, hop.host, hop.port, context, self._server_name
                )
            else:
                exchange = await hop.proxy.connect(
                    hop.host, hop.port, context, self._server_name
                )
            response = response_parser(self._output_max, takes_body=method != "HEAD")
            self._response = response
            await request_once(exchange, hop.request, response)
        except (OSError, ValueError) as error:
            raise ValueError(f"{_error_prefix(method, url)}: {error}") from None
        return response

    def _hop(
        self, url: str, method: str, body: bytes, same: bool, *, direct: bool = False
    ) -> _Hop:
        """Build the HTTP request for a health check's URL or for a redirect target.

        ``same`` is true if ``url`` has the same host as the check's configured URL. A
        request to another host omits the credential headers and the ``Host`` header
        that the check configures.
        """
        parts = urlsplit(url)
        secure = parts.scheme == "https"
        if parts.scheme not in ("http", "https"):
            text = f'unsupported protocol scheme "{parts.scheme}"'
            raise ValueError(f"{_error_prefix(method, url)}: {text}")
        if not parts.hostname:
            raise ValueError(
                f"{_error_prefix(method, url)}: http: no Host in request URL"
            )
        try:
            port = parts.port or (443 if secure else 80)
        except ValueError:
            raise ValueError(f'parse "{hide_password(url)}": invalid port') from None
        target = quote(parts.path, safe=_PLAIN) or "/"
        if parts.query:
            target += "?" + quote(parts.query, safe=_PLAIN)
        given = {name.lower(): values for name, values in self._header.items()}
        host = parts.netloc.rpartition("@")[2]
        proxy = None if direct else Proxy.for_url(url)
        proxy_headers: list[tuple[str, str]] = []
        if proxy is not None and not secure:
            target, proxy_headers = f"http://{host}{target}", proxy.headers
        if same and given.get("host"):
            host = given["host"][0]
        headers = [("Host", host), *proxy_headers]
        if "user-agent" not in given:
            headers.append(("User-Agent", "Consul Health Check"))
        if "accept" not in given:
            headers.append(("Accept", "text/plain, text/*, */*"))
        if parts.username is not None and "authorization" not in given:
            headers.append(("Authorization", basic_authorization(parts)))
        for name, values in self._header.items():
            low = name.lower()
            if low in ("host", "content-length", "connection", "transfer-encoding"):
                continue
            if same or low not in _PRIVATE:
                headers.extend((name, value) for value in values)
        headers.append(("Connection", "close"))
        if body or method in ("POST", "PUT", "PATCH"):
            headers.append(("Content-Length", str(len(body))))
        request = request_bytes(method, target, headers, body)
        return _Hop(parts.hostname, port, secure, request, proxy)


class _Hop(NamedTuple):
    """An encoded HTTP request and the host and port to send it to.

    A check creates one for its configured URL and one for each redirect.
    """

    host: str
    port: int
    secure: bool
    request: bytes
    proxy: Proxy | None = None


def _error_prefix(method: str, url: str) -> str:
    """Return the method and URL as they appear in Go's HTTP error messages."""
    return f'{method.title()} "{hide_password(url)}"'


def _phrase(status: int) -> str:
    try:
        return HTTPStatus(status).phrase
    except ValueError:
        return ""
