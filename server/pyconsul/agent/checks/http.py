"""HTTP health checks.

By default, a 2xx response is passing, 429 is warning, and anything else is critical.
Each probe uses a new connection and keeps only the end of the response body. Redirects
are followed in the same way as by Go's HTTP client, and so are the proxy variables.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import quote, unquote, urljoin, urlsplit

from pyconsul.agent.checks.dial import ClientTls, Context, dial
from pyconsul.agent.checks.http2_client import Http2Request, request_fields
from pyconsul.agent.checks.http_client import request_bytes, request_once
from pyconsul.agent.checks.http_proxy import Proxy, basic_authorization
from pyconsul.agent.checks.http_response import REDIRECTS, SEARCHED_BYTES, CheckResponse
from pyconsul.agent.checks.runner import Probe
from pyconsul_client.http.asyncio_connection import Exchange
from pyconsul_support.secrecy import redact_url

MAX_REDIRECTS = 10
_SAFE_METHODS = ("GET", "HEAD")
_UNPROCESSED = frozenset({421, 426, 464, 505})
"""The statuses that demand HTTP/2, and show that the request had no effect."""
_HTTP1_REJECTIONS = _UNPROCESSED | {400, 403}
"""The statuses with which a server can demand HTTP/2."""
_HEADER_REJECTIONS = frozenset({400, 403, 404, 406, 415})
"""The statuses with which a server can demand other headers, such as for gzip."""
_DEFAULT_HEADERS = {
    "User-Agent": "Consul Health Check",
    "Accept": "text/plain, text/*, */*",
}
_PHRASES = {status.value: status.phrase for status in HTTPStatus}
_BRACKETED_IPV4 = re.compile(r"^(\w+://)\[([\d.]+)\]")
_PLAIN = "/?%:@!$&'()*+,;=~[]-._"
_PRIVATE = ("authorization", "cookie", "cookie2", "www-authenticate")
_FOR_PROXY = ("proxy-authorization", "proxy-authenticate")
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
        expected_status: Sequence[int] = (),
        expected_body: str = "",
    ) -> None:
        """Create the probe of an HTTP health check.

        ``exposed`` is a function. It returns the host and port of the mesh proxy that
        exposes this check (``expose.checks``), or ``None`` if no proxy does.
        """
        self.timeout = timeout
        self._url = _BRACKETED_IPV4.sub(r"\1\2", url)
        self._method = (method or "GET").upper()
        self._output_max = output_max
        self._header = header or {}
        self._body = body.encode()
        self._expected_status = expected_status
        self._expected_body = expected_body.encode("utf-8", "replace")
        self._followed = REDIRECTS.difference(
            REDIRECTS if disable_redirects else expected_status
        )
        self._tls = tls or ClientTls()
        self._skip_verify = tls_skip_verify
        self._server_name = tls_server_name
        self._exposed = exposed
        self._first: _Hop | None = None
        self._current_url = self._url
        self._response: CheckResponse | None = None

    async def run(self) -> tuple[str, str]:
        """Send the request, follow redirects and return the check status and output."""
        if self._first is None:
            self._first = self._hop(self._url, self._method, self._body)
        hop, method, body = self._first, self._method, self._body
        url = self._url
        response = await self._through_proxy(hop)
        if response is None:
            response = await self._send_until_accepted(hop, method, url, body)
        visited: list[str] = []
        while response.location:
            if len(visited) == MAX_REDIRECTS:
                raise _error(method, url, "stopped after 10 redirects")
            visited.append(url)
            location = quote(response.location, _PLAIN + "#", errors="surrogateescape")
            url = urljoin(url, location)
            if response.status in (301, 302, 303) and method not in _SAFE_METHODS:
                method, body = "GET", b""
            hop = self._hop(url, method, body, visited)
            response = await self._send_until_accepted(hop, method, url, body, visited)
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
        return "critical", str(_error(self._method, self._current_url, what))

    def _result(self, response: CheckResponse) -> tuple[str, str]:
        status = response.status
        text = response.body.decode("utf-8", "replace")
        reason = response.reason or _PHRASES.get(status, "")
        url = _shown(self._url)
        verdict, problem = "passing", ""
        if status not in (self._expected_status or range(200, 300)):
            verdict = "warning" if status == 429 else "critical"
            if expected := ", ".join(map(str, self._expected_status)):
                problem = f" (expected_status is {expected})"
        elif not response.has_searched_text:
            is_cut = response.size > SEARCHED_BYTES
            where = f"first {SEARCHED_BYTES} bytes" if is_cut else "body"
            verdict, problem = "critical", f" (expected_body is not in the {where})"
        summary = f"HTTP {self._method} {url}: {status} {reason}{problem}"
        return verdict, f"{summary} Output: {text}"

    async def _through_proxy(self, hop: _Hop) -> CheckResponse | None:
        """Send the check's HTTP request ``hop`` through the mesh proxy that exposes it.

        Return the response. Return ``None`` if no proxy exposes the check, if the check
        uses HTTPS, or if the request fails and can be repeated.
        """
        place = self._exposed()
        if place is None or hop.secure:
            return None
        try:
            if hop.proxy is not None:
                hop = self._hop(self._url, self._method, self._body, direct=True)
            there = hop._replace(host=place[0], port=place[1])
            return await self._send(there, self._method, self._url)
        except ValueError:
            if self._can_repeat(self._method):
                return None
            raise

    def _can_repeat(self, method: str) -> bool:
        """Return whether a request that has failed can be sent again."""
        sent = self._response
        return sent is None or (method in _SAFE_METHODS and not sent.status)

    async def _send_until_accepted(
        self, hop: _Hop, method: str, url: str, body: bytes, visited: Sequence[str] = ()
    ) -> CheckResponse:
        """Send a request, and repeat it with Consul's headers if it is rejected."""
        response = await self._send(hop, method, url)
        status = response.status
        is_rejected = status // 100 == 4 if visited else status in _HEADER_REJECTIONS
        is_final = status in (429, *self._expected_status)
        if is_rejected and method in _SAFE_METHODS and not is_final:
            second = self._hop(url, method, body, visited, as_consul=True)
            if second.request != hop.request:
                with suppress(ValueError):
                    return await self._send(second, method, url)
        return response

    async def _send(self, hop: _Hop, method: str, url: str) -> CheckResponse:
        """Send a request over HTTP/1.1, or over HTTP/2 if the server requires that."""
        self._current_url = url
        self._response = None
        context = self._tls.context(self._skip_verify) if hop.secure else None
        try:
            _, exchange = await self._connect(Exchange, hop, context)
            response = self._response = self._new_response(method)
            await request_once(exchange, hop.request, response)
        except (OSError, ValueError) as error:
            was_reached = self._response is not None or str(error).startswith("tls:")
            can_repeat = was_reached and self._can_repeat(method)
            if can_repeat and (retried := await self._send_http2(hop, method)):
                return retried
            raise _error(method, url, str(error)) from None
        rejections = _HTTP1_REJECTIONS if method in _SAFE_METHODS else _UNPROCESSED
        if response.status in rejections.difference(self._expected_status):
            return await self._send_http2(hop, method) or response
        return response

    async def _send_http2(self, hop: _Hop, method: str) -> CheckResponse | None:
        if not hop.secure:
            return None
        response = self._new_response(method)
        make = partial(Http2Request, hop.fields, hop.body, response)
        with suppress(OSError, ValueError):
            context = self._tls.context(self._skip_verify, http2=True)
            transport, request = await self._connect(make, hop, context)
            try:
                await request.ended
            finally:
                transport.abort()
                if response.status:
                    self._response = response
        return response if response.status else None

    async def _connect[P: asyncio.BaseProtocol](
        self, make: Callable[[], P], hop: _Hop, tls: Context | None
    ) -> tuple[asyncio.Transport, P]:
        if hop.proxy and hop.proxy.is_http and not hop.secure:
            return await hop.proxy.connect(make)
        tunnel, name = hop.proxy.tunnel if hop.proxy else None, self._server_name
        return await dial(make, hop.host, hop.port, tls, name, tunnel=tunnel)

    def _new_response(self, method: str) -> CheckResponse:
        return CheckResponse(
            self._output_max,
            takes_body=method != "HEAD",
            searched=self._expected_body,
            followed=self._followed,
        )

    def _hop(
        self,
        url: str,
        method: str,
        body: bytes,
        visited: Sequence[str] = (),
        *,
        direct: bool = False,
        as_consul: bool = False,
    ) -> _Hop:
        """Build the request for a check's URL, or for a redirect after ``visited``."""
        parts = urlsplit(url)
        secure = parts.scheme == "https"
        if parts.scheme not in ("http", "https"):
            raise _error(method, url, f'unsupported protocol scheme "{parts.scheme}"')
        if not (authority := _authority(url)):
            raise _error(method, url, "http: no Host in request URL")
        try:
            port = parts.port or (443 if secure else 80)
        except ValueError:
            raise ValueError(f'parse "{_shown(url)}": invalid port') from None
        target = quote(parts.path, safe=_PLAIN) or "/"
        if parts.query:
            target += "?" + quote(parts.query, safe=_PLAIN)
        tls = partial(self._tls.context, self._skip_verify)
        proxy = None if direct else Proxy.for_url(url, tls)
        to_proxy = proxy is not None and proxy.is_http and not secure
        headers = self._headers(url, method, visited, to_proxy, as_consul)
        if proxy is not None and to_proxy:
            target = f"http://{authority}{target}"
            headers += proxy.headers
        if body or method in ("POST", "PUT", "PATCH"):
            headers.append(("Content-Length", str(len(body))))
        request = request_bytes(method, target, headers, body)
        fields = request_fields(method, target, headers) if secure else []
        host = _ascii_host(parts.hostname or "")
        return _Hop(host, port, secure, request, fields, body, proxy)

    def _headers(
        self,
        url: str,
        method: str,
        visited: Sequence[str],
        to_proxy: bool,
        as_consul: bool,
    ) -> list[tuple[str, str]]:
        """Return the headers of a request.

        Some targets reject the headers that only ``as_consul`` adds:
        ``Accept-Encoding``, ``Referer``, and defaults for empty values.
        """
        parts, own = urlsplit(url), urlsplit(self._url)
        same = parts.netloc == own.netloc
        # An unrelated host must not choose another recipient of the credentials.
        is_related = all(_is_within(one, self._url) for one in (*visited, url))
        previous = visited[-1] if visited else ""
        given = {k.lower(): next(filter(None, v), "") for k, v in self._header.items()}
        headers = [("Host", (same and given.get("host")) or _authority(url))]
        defaults = dict(_DEFAULT_HEADERS)
        if parts.username is not None:
            defaults["Authorization"] = basic_authorization(parts)
        if as_consul and method != "HEAD" and "range" not in given:
            defaults["Accept-Encoding"] = "gzip"
        origin = urlsplit(previous)
        if as_consul and previous and origin.scheme in ("http", parts.scheme):
            # The query can have a secret.
            path = quote(origin.path, safe=_PLAIN)
            defaults["Referer"] = f"{origin.scheme}://{_authority(previous)}{path}"
        present = {name for name, value in given.items() if value or not as_consul}
        headers += (item for item in defaults.items() if item[0].lower() not in present)
        skipped = {name.lower() for name, _ in headers}
        skipped |= {"content-length", "connection", "transfer-encoding"}
        if not (same or is_related):
            skipped.update(_PRIVATE, () if to_proxy else _FOR_PROXY)
        for name, values in self._header.items():
            if name.lower() not in skipped:
                headers.extend((name, value) for value in values)
        return [*headers, ("Connection", "close")]


def _ascii_host(host: str) -> str:
    """Return a URL's host as the resolver needs it."""
    host = host.replace("%25", "%") if ":" in host else unquote(host)
    return host if host.isascii() else host.encode("idna").decode()


def _is_within(url: str, own_url: str) -> bool:
    """Return whether a URL has the host of ``own_url``, or a subdomain of it."""
    host, own = (_ascii_host(urlsplit(one).hostname or "") for one in (url, own_url))
    is_subdomain = own and re.fullmatch(rf"[\w.-]+\.{re.escape(own)}", host)
    return host == own or bool(is_subdomain)


def _authority(url: str) -> str:
    """Return a URL's ``Host`` header, which has no IPv6 zone."""
    authority = urlsplit(url).netloc.rpartition("@")[2]
    if authority.startswith("["):
        return re.sub(r"%[^]]*", "", authority)
    host, colon, port = authority.partition(":")
    return _ascii_host(host) + colon + port


class _Hop(NamedTuple):
    """An encoded HTTP request and the host and port to send it to.

    A check creates one for its configured URL and one for each redirect.
    """

    host: str
    port: int
    secure: bool
    request: bytes
    fields: list[tuple[bytes, bytes]]
    """The headers for HTTP/2."""
    body: bytes
    proxy: Proxy | None = None


def _error(method: str, url: str, text: str) -> ValueError:
    """Return an error that names the method and URL as Go's HTTP client does."""
    return ValueError(f'{method.title()} "{_shown(url)}": {text}')


def _shown(url: str) -> str:
    """Return a URL for the check's output, which has its query, as in Consul."""
    return redact_url(url, keeps_query=True)
