"""Requests to the servers that vouch for logins: issuers of tokens, Kubernetes."""

from __future__ import annotations

import asyncio
import ssl
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import msgspec

from pyconsul.types.errors import ConsulError

if TYPE_CHECKING:
    from httpx import AsyncClient

TIME_LIMIT_S: Final = 10
SIZE_MAX: Final = 1 << 20
REASON_MAX: Final = 500


class _Refusal(msgspec.Struct):
    kind: str
    message: str


def check_url(field: str, url: str, authority: str) -> None:
    """Raise ``ConsulError`` unless a server can be asked by this URL.

    ``authority`` has the certificates it is trusted by; without any the system's are.
    """
    try:
        parts = urlsplit(url)
        is_url = parts.scheme in ("http", "https") and bool(parts.hostname)
        _ = parts.port
    except ValueError:
        is_url = False
    if not is_url:
        raise ConsulError(f'{field} "{url}" is no URL: write https://HOST/PATH')
    if authority:
        try:
            ssl.create_default_context(cadata=authority)
        except (ssl.SSLError, ValueError):
            raise ConsulError(
                f"the CA certificate for {field} is no certificate in PEM"
            ) from None


def _client(authority: str) -> AsyncClient:
    import httpx

    trusted = ssl.create_default_context(cadata=authority or None)
    return httpx.AsyncClient(verify=trusted, trust_env=False, timeout=TIME_LIMIT_S)


async def fetch_json(
    url: str, authority: str, *, secret: str = "", body: object = None
) -> dict[str, Any]:
    """Return the JSON object that a server answers; a ``body`` is posted.

    Redirects are followed only if no bearer token is sent.

    Raises ``ConsulError`` with the URL and the reason.
    """
    # Loading the library and the system's certificates takes long.
    client = await asyncio.to_thread(_client, authority)
    import httpx

    headers = {"Accept-Encoding": "identity"}
    if secret:
        headers["Authorization"] = f"Bearer {secret}"
    method = "GET" if body is None else "POST"
    data = bytearray()
    try:
        async with (
            asyncio.timeout(TIME_LIMIT_S),
            client,
            client.stream(
                method, url, headers=headers, json=body, follow_redirects=not secret
            ) as response,
        ):
            ways = {one.url.scheme for one in (*response.history, response)}
            if url.startswith("https:") and ways != {"https"}:
                raise ConsulError(f"{url} leads to {response.url}, which has no TLS")
            async for piece in response.aiter_raw():
                data += piece
                if len(data) > SIZE_MAX:
                    raise ConsulError(f"{url} answers with more than {SIZE_MAX} bytes")
            if response.status_code not in (200, 201):
                raise ConsulError(
                    f"{url} answers with status {response.status_code}{_reason(data)}"
                )
        return msgspec.json.decode(data, type=dict[str, Any])
    except (TimeoutError, httpx.TimeoutException):
        raise ConsulError(f"{url} does not answer in {TIME_LIMIT_S}s") from None
    except (httpx.HTTPError, httpx.InvalidURL) as error:
        raise ConsulError(f"{url} cannot be asked: {error}") from None
    except msgspec.DecodeError as error:
        raise ConsulError(f"{url} answers with no JSON object: {error}") from None


def _reason(data: bytearray) -> str:
    """Return why Kubernetes refuses, such as a right that an account lacks."""
    try:
        refusal = msgspec.json.decode(data, type=_Refusal)
    except msgspec.DecodeError:
        return ""
    return f": {refusal.message[:REASON_MAX]}" if refusal.kind == "Status" else ""
