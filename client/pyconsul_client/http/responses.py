"""Sans-IO helpers that interpret the status and headers of HTTP responses."""

from __future__ import annotations

from collections.abc import Mapping
from urllib.parse import SplitResult, urljoin, urlsplit

import msgspec

from pyconsul_support.limits import Limit
from pyconsul_support.timeouts import IdleTimeout

from ..errors import ApiError, ProtocolError

MAX_BODY = Limit(256 * 1024 * 1024, "client_body_bytes")
"""Bytes of a response body that the client library reads, after decompression; a larger
body raises `ProtocolError`.
"""
MAX_HEAD = 64 * 1024
"""Maximum size in bytes of a response's status line and headers."""
CONNECT_TIMEOUT = 30.0
"""Timeout in seconds for the TCP connection and the TLS handshake together."""
REQUEST_TIMEOUT: float = IdleTimeout(60.0)
MAX_REDIRECTS = 5
REDIRECTS = frozenset((301, 302, 307, 308))
MAX_ERROR_TEXT = 4096


class Response(msgspec.Struct, frozen=True, gc=False):
    """An HTTP response, with lowercase header names."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def index(self) -> int:
        """The ``X-Consul-Index`` header, or 0 if it is absent or malformed."""
        return _number(self.headers.get("x-consul-index", ""))


class Freshness(msgspec.Struct, frozen=True, gc=False):
    """The response headers that show how up to date the data is."""

    index: int = 0
    last_contact: float = 0.0
    """Seconds since the responding server's last contact with the leader."""
    known_leader: bool = True
    content_hash: str = ""
    """The hash to block on, for endpoints that use hash-based blocking."""


def freshness_of(headers: Mapping[str, str]) -> Freshness:
    """Parse the freshness headers; a response without them is treated as fresh."""
    return Freshness(
        _number(headers.get("x-consul-index", "")),
        _number(headers.get("x-consul-lastcontact", "")) / 1000,
        headers.get("x-consul-knownleader", "true") != "false",
        headers.get("x-consul-contenthash", ""),
    )


def error_of(response: Response) -> ApiError:
    """Convert an error response into an ApiError."""
    text = response.body[:MAX_ERROR_TEXT].decode(errors="replace").strip()
    after = response.headers.get("retry-after", "")
    seconds = float(after) if after.isascii() and after.isdecimal() else None
    return ApiError(response.status, text, seconds)


def is_connection_limit(response: Response) -> bool:
    """Return whether a response is a 429 for the connection limit, not a rate limit."""
    if response.status != 429:
        return False
    return not response.body or b"concurrent conn" in response.body


def redirect_target(response: Response, base: str, target: str) -> str | None:
    """Return the path and query string to which a response redirects.

    Return ``None`` if the response is not a redirect. ``base`` is the agent's base URL,
    and ``target`` is the path that was requested. Raises ProtocolError for a redirect
    to another origin, which could leak the token.
    """
    if response.status not in REDIRECTS:
        return None
    location = response.headers.get("location", "")
    if not location:
        return None
    destination = urlsplit(urljoin(base + target, location))
    origin = urlsplit(base)
    if _origin(destination) != _origin(origin):
        raise ProtocolError(f"redirected to another origin: {destination.netloc}")
    path = destination.path or "/"
    path = path.removeprefix(origin.path) if origin.path else path
    return f"{path}?{destination.query}" if destination.query else path


def _origin(url: SplitResult) -> tuple[str, str]:
    default_port = ":443" if url.scheme == "https" else ":80"
    return url.scheme, url.netloc.removesuffix(default_port)


def _number(text: str) -> int:
    # Any unsigned 64-bit number has at most 20 digits.
    return int(text) if text.isascii() and text.isdecimal() and len(text) <= 20 else 0
