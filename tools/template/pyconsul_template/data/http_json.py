"""The ``http_json`` lookup, which polls a URL for JSON.

A URL behaves like a Consul view: templates that use it are rendered again when the
response changes, and the last response stays in use during an outage.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit

import msgspec

from pyconsul_client.backoff import Backoff
from pyconsul_client.errors import ApiError, ClientError, OptionsError, ProtocolError
from pyconsul_client.limits import Limit
from pyconsul_client.options import resolve
from pyconsul_client.queries import Query
from pyconsul_client.transport import HttpTransport
from pyconsul_template.data.source import SCHEMES, QueryResult, redact_url

if TYPE_CHECKING:
    from pyconsul_template.data.providers import Listener
    from pyconsul_template.settings.plans import Settings

FETCH_S = 10.0
"""Request timeout in seconds."""
RETRY_S = 1.0
"""Initial retry delay in seconds; it doubles up to the polling interval."""
RESPONSE_BYTES_MAX = Limit(16 * 1024 * 1024, "template_answer_bytes")
"""Bytes in the response of a URL that a template reads; a larger response counts as a
failure.
"""
INTERVAL = "interval"


class UrlResult:
    """The latest response from a URL."""

    def __init__(self) -> None:
        """Start without a response."""
        self.ready = False
        self.data: Any = None
        self.error: Exception | None = None
        self.index = 0
        """The number of times that the response changed, including the first
        response.
        """
        self.body = b""


class UrlProvider:
    """The ``Provider`` of URL queries."""

    def __init__(self, settings: Settings, listener: Listener) -> None:
        del settings
        self._listener = listener
        self._found: dict[Query, UrlResult] = {}
        self._tasks: dict[Query, asyncio.Task[None]] = {}

    def get(self, query: Query) -> QueryResult:
        """Return the view of a query, starting it on first use."""
        found = self._found.get(query)
        if found is None:
            found = self._found[query] = UrlResult()
            self._tasks[query] = asyncio.create_task(self._poll(query, found))
        return found

    def keep(self, queries: set[Query]) -> None:
        """Stop the views of all queries except ``queries``."""
        for query in self._found.keys() - queries:
            del self._found[query]
            self._tasks.pop(query).cancel()

    def reload(self, settings: Settings) -> None:
        """Fetch every URL again."""
        del settings
        self.keep(set())

    async def aclose(self) -> None:
        """Stop all views."""
        tasks = list(self._tasks.values())
        self.keep(set())
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _poll(self, query: Query, found: UrlResult) -> None:
        interval = float(dict(query.params)[INTERVAL])
        backoff = Backoff(RETRY_S, interval)
        while True:
            try:
                body = await _fetch(query.path)
                if body != found.body or not found.ready:
                    found.data = _decoded(query.path, body)
                    found.body, found.ready = body, True
                    found.index += 1
                    self._listener.changed(query)
                found.error = None
                backoff.reset()
                await asyncio.sleep(interval)
            except ClientError as error:
                found.error = error
                self._listener.failed(query, error)
                await asyncio.sleep(backoff.next_delay())


async def _fetch(url: str) -> bytes:
    parts = urlsplit(url)
    target = parts.path or "/"
    if parts.query:
        target += f"?{parts.query}"
    host = parts.netloc.rpartition("@")[2]
    # Ignore the environment, so that the Consul token is not sent to other servers.
    options = resolve({}, address=f"{parts.scheme}://{host}")
    if parts.username is not None:
        options.auth = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
    transport = HttpTransport(options, http2=False)
    try:
        response = await transport.fetch(target, FETCH_S)
    finally:
        await transport.aclose()
    if response.status != 200:
        raise ApiError(
            response.status, f"{redact_url(url)} returned status {response.status}"
        )
    if len(response.body) > RESPONSE_BYTES_MAX:
        raise ProtocolError(f"{redact_url(url)}: over {RESPONSE_BYTES_MAX} bytes")
    return response.body


def _decoded(url: str, body: bytes) -> Any:
    try:
        return msgspec.json.decode(body)
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"{redact_url(url)}: {error}") from error


def check_url(url: str) -> str:
    """Return the reason why a URL is invalid, or ``""`` if it is valid."""
    if not url.startswith(SCHEMES):
        return "is not http:// or https://"
    if not url.isascii() or not url.isprintable() or " " in url:
        return "contains characters that must be %-encoded"
    try:
        parts = urlsplit(url)
        resolve({}, address=f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}")
    except (ValueError, OptionsError) as error:
        return str(error)
    return "" if parts.hostname else "has no host"
