"""The HTTP client that auth methods use to call JWT issuers, Kubernetes and AWS."""

from __future__ import annotations

import asyncio
import ssl
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import msgspec

from pyconsul.types.errors import ConsulError
from pyconsul_client.errors import ProtocolError
from pyconsul_client.http.compression import take_decoder
from pyconsul_support.outbound import http_client, tls_context

if TYPE_CHECKING:
    from httpx import AsyncClient

TIME_LIMIT_S: Final = 10
SIZE_MAX: Final = 1 << 20
REASON_MAX: Final = 500


class ProviderError(ConsulError):
    """The service behind an auth method failed, so it has not judged the login."""


class _ErrorStatus(msgspec.Struct):
    """An error response of Kubernetes, or of an OAuth 2.0 server."""

    kind: str = ""
    message: str = ""
    error: str = ""
    error_description: str = ""


def check_url(field: str, url: str, ca_pem: str) -> None:
    """Raise ``ConsulError`` unless an auth method's URL and CA certificates are valid.

    ``field`` is the name of the URL's setting, for the error message. ``ca_pem`` holds
    the trusted CA certificates in PEM format. It may be empty, in which case the
    system's CAs are trusted.
    """
    try:
        parts = urlsplit(url)
        is_url = parts.scheme in ("http", "https") and bool(parts.hostname)
        _ = parts.port
    except ValueError:
        is_url = False
    if not is_url:
        raise ConsulError(
            f'{field} "{url}" is not a valid URL: expected https://HOST/PATH'
        )
    if ca_pem:
        try:
            tls_context(ca_pem)
        except ssl.SSLError, ValueError:
            raise ConsulError(
                f"the CA certificate for {field} is not a valid PEM certificate"
            ) from None


def _client(ca_pem: str, *, redirects: bool) -> AsyncClient:
    return http_client(tls_context(ca_pem), timeout=TIME_LIMIT_S, redirects=redirects)


async def fetch_json(
    url: str,
    ca_pem: str,
    *,
    authorization: str = "",
    body: object = None,
    form: dict[str, str] | None = None,
) -> dict[str, Any]:
    """Fetch a JSON object with GET, or with POST if ``body`` or ``form`` is given.

    ``ca_pem`` holds the trusted CA certificates. A request with an ``authorization``
    header or a ``form`` has secrets, so it follows no redirects. On failure, this
    function raises ``ProviderError`` with the URL and the reason.
    """
    headers: dict[str, str] = {}
    if authorization:
        if not (authorization.isascii() and authorization.isprintable()):
            raise ProviderError(f"the credential for {url} has invalid characters")
        headers["Authorization"] = authorization
    status, data = await fetch(url, ca_pem, headers, body=body, form=form)
    if status not in (200, 201):
        raise ProviderError(f"{url} returned status {status}{_reason(data)}")
    try:
        return msgspec.json.decode(data, type=dict[str, Any])
    except msgspec.DecodeError as error:
        raise ProviderError(f"{url} did not return a JSON object: {error}") from None


async def fetch(
    url: str,
    ca_pem: str,
    headers: dict[str, str],
    *,
    body: object = None,
    form: dict[str, str] | None = None,
    content: bytes | None = None,
) -> tuple[int, bytes]:
    """Send a request as ``fetch_json`` does, and return the status and the body."""
    # Importing httpx and loading the system's certificates is slow.
    client = await asyncio.to_thread(_client, ca_pem, redirects=not (headers or form))
    import httpx

    client.headers["Accept-Encoding"] = "identity"
    method = "GET" if body is None and form is None and content is None else "POST"
    data = bytearray()
    try:
        async with (
            asyncio.timeout(TIME_LIMIT_S),
            client,
            client.stream(
                method,
                url,
                headers=headers,
                json=body,
                data=form,
                content=content,
            ) as response,
        ):
            # An object store serves a compressed file as it is, whatever was requested.
            decoder = take_decoder(dict(response.headers))
            async for raw in response.aiter_raw():
                for piece in decoder.feed(raw) if decoder else [raw]:
                    data += piece
                    if len(data) > SIZE_MAX:
                        text = f"{url} returned more than {SIZE_MAX} bytes"
                        raise ProviderError(text)
        return response.status_code, bytes(data)
    except TimeoutError, httpx.TimeoutException:
        raise ProviderError(f"{url} did not respond within {TIME_LIMIT_S}s") from None
    except (httpx.HTTPError, httpx.InvalidURL, ProtocolError) as error:
        raise ProviderError(f"request to {url} failed: {error}") from None


def _reason(data: bytes) -> str:
    """Return ``": MESSAGE"`` for a known kind of error response, or else ``""``."""
    try:
        status = msgspec.json.decode(data, type=_ErrorStatus)
    except msgspec.DecodeError:
        return ""
    if status.error:
        return f": {status.error} {status.error_description}".rstrip()[:REASON_MAX]
    return f": {status.message[:REASON_MAX]}" if status.kind == "Status" else ""
