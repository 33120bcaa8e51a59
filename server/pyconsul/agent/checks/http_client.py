"""A minimal HTTP client for checks, with one request per connection."""

from __future__ import annotations

import re

from pyconsul_client.errors import TransportError
from pyconsul_client.http.asyncio_connection import Exchange, ResponseParser
from pyconsul_support.redaction import HIDDEN

_TOKEN = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
MAX_HEAD = 256 << 10
"""The maximum size of the response headers in bytes."""
MAX_BODY = 16 << 20
"""The maximum number of response body bytes that a check reads.

A longer body is truncated, and the status code still determines the check result.
"""


def response_parser(keep: int) -> ResponseParser:
    """Return a strict parser that keeps the last ``keep`` bytes of the body."""
    return ResponseParser(tail=keep, max_body=MAX_BODY, max_head=MAX_HEAD)


async def request_once(
    exchange: Exchange, request: bytes, response: ResponseParser
) -> None:
    """Send one HTTP request over the connection ``exchange``, and then close it.

    The received bytes are fed to the parser ``response``. Raises ``ValueError`` if
    sending or receiving fails.
    """
    try:
        await exchange.ask(request, response)
    except TransportError as error:
        raise ValueError(str(error)) from None
    finally:
        exchange.close()


def request_bytes(
    method: str, target: str, headers: list[tuple[str, str]], body: bytes = b""
) -> bytes:
    """Encode an HTTP/1.1 request; raise ``ValueError`` for a bad method or header."""
    if not _TOKEN.fullmatch(method):
        raise ValueError(f'net/http: invalid method "{method}"')
    lines = [f"{method} {target} HTTP/1.1"]
    for name, value in headers:
        if not name or any(letter in name for letter in " :\r\n\0"):
            # The name can be a whole line, such as "Authorization: Bearer SECRET".
            shown = re.sub(r"(?s)([ :]+)[^ :].*", rf"\1{HIDDEN}", name, count=1)
            raise ValueError(f'net/http: invalid header field name "{shown}"')
        if any(letter in value for letter in "\r\n\0"):
            raise ValueError(f'net/http: invalid header field value for "{name}"')
        lines.append(f"{name}: {value}")
    return ("\r\n".join(lines) + "\r\n\r\n").encode("utf-8", "replace") + body
