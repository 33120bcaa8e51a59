"""One request a connection, for checks; of a body only the tail is kept."""

from __future__ import annotations

from pyconsul_client.errors import TransportError
from pyconsul_client.http.asyncio_connection import Exchange, ResponseParser

MAX_HEAD = 256 << 10
"""Bytes of an answer's head; a longer one is an error."""
MAX_BODY = 16 << 20
"""A larger body ends the reading; its status still counts."""


def answer_reader(keep: int, *, takes_body: bool = True) -> ResponseParser:
    """Return a reader that keeps ``keep`` bytes of the body's end."""
    return ResponseParser(
        tail=keep, max_body=MAX_BODY, max_head=MAX_HEAD, takes_body=takes_body
    )


async def ask_once(exchange: Exchange, request: bytes, answer: ResponseParser) -> None:
    """Send a request, fill ``answer``, close; raises ``ValueError``."""
    try:
        await exchange.ask(request, answer)
    except TransportError as error:
        raise ValueError(str(error)) from None
    finally:
        exchange.close()


def request_bytes(
    method: str, target: str, headers: list[tuple[str, str]], body: bytes = b""
) -> bytes:
    """Return a request; raises ``ValueError`` for what would break its frame."""
    if not method.isascii() or not method.replace("-", "").isalnum():
        raise ValueError(f'net/http: invalid method "{method}"')
    lines = [f"{method} {target} HTTP/1.1"]
    for name, value in headers:
        if not name or any(letter in name for letter in " :\r\n\0"):
            raise ValueError(f'net/http: invalid header field name "{name}"')
        if any(letter in value for letter in "\r\n\0"):
            raise ValueError(f'net/http: invalid header field value for "{name}"')
        lines.append(f"{name}: {value}")
    return ("\r\n".join(lines) + "\r\n\r\n").encode("utf-8", "replace") + body
