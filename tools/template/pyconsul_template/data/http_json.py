"""The ``http_json`` lookup, which polls a URL for JSON.

A URL behaves like a watched Consul query: templates that use it are rendered again when
the response changes, and the last response stays in use during an outage.
"""

from __future__ import annotations

from urllib.parse import urlsplit

from pyconsul_client.errors import ApiError, OptionsError
from pyconsul_client.options import resolve
from pyconsul_client.queries import Query
from pyconsul_support.limits import Limit
from pyconsul_support.timeouts import IdleTimeout
from pyconsul_template.data.polling import PollingProvider
from pyconsul_template.data.source import SCHEMES, redact_url
from pyconsul_toolkit.probes import get_url

FETCH_S = IdleTimeout(10.0)
"""Seconds to wait for a response, or for more of it."""
RESPONSE_BYTES_MAX = Limit(16 * 1024 * 1024, "template_answer_bytes")
"""Bytes in the response of a URL that a template reads; a larger response counts as a
failure.
"""
INTERVAL = "interval"


class UrlProvider(PollingProvider):
    """Polls the URLs that templates read with ``http_json``."""

    def _interval(self, query: Query) -> float:
        return float(dict(query.params)[INTERVAL])

    async def _fetch(self, query: Query) -> bytes:
        return await _fetch(query.path)


async def _fetch(url: str) -> bytes:
    response = await get_url(url, FETCH_S, max_body=RESPONSE_BYTES_MAX)
    if response.status != 200:
        raise ApiError(
            response.status, f"{redact_url(url)} returned status {response.status}"
        )
    return response.body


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
