"""Send a watch's JSON payload as the body of an HTTP request.

The request matches Consul's: an ``X-Consul-Index`` header, any custom headers, and JSON
followed by a newline.
"""

from __future__ import annotations

import logging
import os
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, urlsplit

import anyio
import anyio.to_thread

from pyconsul_client.errors import system_error
from pyconsul_client.process import OUTPUT_MAX, Tail
from pyconsul_support.outbound import http_client, tls_context
from pyconsul_support.redaction import HIDDEN

from .handlers import HandlerResult

if TYPE_CHECKING:
    import httpx

    from .change_filter import Invocation
    from .plans import HttpHandler

# Users see and filter the name of the logger, so it is not the name of this package.
_log = logging.getLogger("pyconsul_client")


def _has_stray_password(parts: SplitResult) -> bool:
    """Return whether a mistake in the URL can have put a password outside its place."""
    if "@" in parts.path:
        return ":" in parts.netloc or not parts.netloc
    port = parts.netloc.rpartition("]")[2].partition(":")[2]
    is_cut = "@" not in parts.netloc and bool(port) and not port.isdigit()
    return is_cut and "@" in parts.query + parts.fragment


class RequestHandler:
    """A handler that sends each change to one URL; a non-2xx response is a failure.

    As in Consul, every redirect is followed. One that loses TLS or the body is logged,
    or with ``strict_redirects`` is a failure.
    """

    def __init__(self, options: HttpHandler, *, strict_redirects: bool = False) -> None:
        self._strict_redirects = strict_redirects
        self._options = options
        parts = urlsplit(options.path)
        # A webhook has its secret in the path, so logs have only the host.
        self._host = parts.netloc.rpartition("@")[2]
        self._safe_url = f"{parts.scheme}://{self._host}"
        self._path = parts.path
        if _has_stray_password(parts):
            self._host = self._safe_url = HIDDEN
        self._client: httpx.AsyncClient | None = None

    async def call(self, call: Invocation) -> HandlerResult:
        """Send the HTTP request for one change; a failed request is not retried."""
        if self._client is None:
            self._client = await anyio.to_thread.run_sync(self._open)
        # Imported late, so that watches without an HTTP handler start faster.
        import httpx

        options = self._options
        headers = [*options.header]
        if "content-type" not in {name.lower() for name, _ in headers}:
            headers.append(("Content-Type", "application/json"))
        headers.append(("X-Consul-Index", str(call.index)))
        if call.event:
            headers.append(("X-Consul-Event", call.event))
        limit = options.timeout
        tail = Tail()
        try:
            with anyio.fail_after(limit):
                async with self._client.stream(
                    options.method,
                    options.path,
                    content=call.text.encode() + b"\n",
                    headers=headers,
                ) as response:
                    async for piece in response.aiter_raw():
                        tail.add(piece)
                        if tail.total > OUTPUT_MAX:
                            break
        except TimeoutError:
            return HandlerResult(f"{self._safe_url}: timed out")
        except (httpx.HTTPError, httpx.InvalidURL, OSError, ValueError) as error:
            return HandlerResult(f"{self._safe_url}: {self._reason(error)}")
        if response.is_success:
            return HandlerResult(output=tail.text())
        body = tail.text()
        if self._path.strip("/"):  # An error page often quotes the path.
            body = body.replace(self._path, HIDDEN)
        reason = f"{self._safe_url}: status {response.status_code}: {body}"
        return HandlerResult(reason.rstrip(": \n"))

    def _open(self) -> httpx.AsyncClient:
        tls = tls_context(verify=not self._options.tls_skip_verify)
        warn = None if self._strict_redirects else self._warn
        return http_client(tls, timeout=None, redirects=True, on_lossy_redirect=warn)

    def _warn(self, loss: str) -> None:
        _log.warning("watch handler at %s: %s", self._host, loss)

    def _reason(self, error: Exception) -> str:
        """Describe a failed request, using the OS error message if there is one."""
        import httpx

        # The messages of these errors quote a header or part of a password.
        if isinstance(error, httpx.LocalProtocolError):
            return "invalid method or header; remove line breaks and outer spaces"
        if isinstance(error, httpx.InvalidURL):
            return "invalid URL; check its port, and percent-encode its password"
        number = system_error(error)
        if number is None:
            return str(error) or type(error).__name__
        return f"dial tcp {self._host}: {os.strerror(number).lower()}"

    def send_signal(self, number: int) -> None:
        """Do nothing, because this handler has no process to signal."""

    async def aclose(self) -> None:
        """Close the HTTP connections."""
        client, self._client = self._client, None
        if client is not None:
            await client.aclose()
