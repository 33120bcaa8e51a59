"""A minimal HTTP/2 client for checks, with one request per connection."""

from __future__ import annotations

import asyncio
import time
from typing import cast

from pyconsul.agent.checks.http_client import MAX_BODY
from pyconsul.agent.checks.http_response import CheckResponse
from pyconsul.lib.futures import fail, succeed
from pyconsul_support.http2 import core, hpack
from pyconsul_support.http2.errors import RemoteProtocolError
from pyconsul_support.http2.messages import CONNECTION_SPECIFIC, Headers

RESPONSE_BYTES_MAX = 1 << 20
"""A gRPC or ping check fails if a server sends more bytes than this."""


class Http2Exchange(asyncio.Protocol):
    """An HTTP/2 client connection that sends one request, or else a PING.

    The future ``ended`` resolves when the response is complete. It fails with
    ``OSError`` if the connection closes, and with ``ValueError`` if the server does not
    speak HTTP/2.
    """

    bytes_max = RESPONSE_BYTES_MAX

    def __init__(
        self, headers: list[hpack.Field] | None = None, body: bytes = b""
    ) -> None:
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # Nothing awaits a connection that was not chosen.
        self.ended.add_done_callback(lambda done: done.cancelled() or done.exception())
        self._http = core.Connection(
            self, is_client=True, ignored_headers=CONNECTION_SPECIFIC
        )
        self._transport: asyncio.Transport
        self._received = 0
        self._is_ping = headers is None
        self._fields: dict[bytes, str] = {}  # The response's headers and trailers.
        self._body = bytearray()
        if headers is None:
            self._http.ping()
        else:
            block = hpack.encode(headers)
            stream_id = self._http.open_stream(block, is_last=not body)
            self._http.send_data(stream_id, body, is_last=True)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the request or the PING."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.write(self._http.data_to_send())

    def data_received(self, data: bytes) -> None:
        """Process frames until the exchange has ended."""
        if self.ended.done():
            return
        try:
            self._read(data)
        except RemoteProtocolError as error:
            fail(self.ended, ValueError(f"HTTP/2: {error}"))
        self._transport.write(self._http.data_to_send())

    def _read(self, data: bytes) -> None:
        # Parsed as a frame header, this would announce a frame of several megabytes.
        if not self._received and data.startswith(b"HTTP/1"):
            raise RemoteProtocolError("the server responded with HTTP/1")
        self._received += len(data)
        if self._received > self.bytes_max:
            raise RemoteProtocolError("the response is too long")
        self._http.feed(data)
        self._http.process(time.monotonic())
        if self._is_ping and self._http.is_ping_acknowledged:
            succeed(self.ended, None)
        elif self._is_ping and self._http.is_closing:
            self.on_reset(0, 0)

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail an exchange that has not ended."""
        if self._http.is_closing:
            self.on_reset(0, 0)
        fail(self.ended, exc or ConnectionError("transport is closing"))

    def on_headers(self, stream_id: int, headers: Headers, is_last: bool) -> None:
        """Store the response's headers."""
        for name, value in headers.items():
            self._fields[name] = value.decode(errors="replace")
        self.on_data(stream_id, b"", is_last)

    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None:
        """Store a part of the body."""
        self._body += data
        if is_last:
            succeed(self.ended, None)

    def on_trailers(self, stream_id: int, headers: Headers) -> None:
        """Store the trailers, which end the response."""
        self.on_headers(stream_id, headers, True)

    def on_reset(self, stream_id: int, code: int) -> None:
        """Fail the exchange."""
        text = "no response" if self._is_ping else "the server ended the call"
        fail(self.ended, ConnectionError(text))

    def on_drained(self, stream_id: int) -> None:
        """Do nothing, because the whole request is already queued."""


class Http2Request(Http2Exchange):
    """Sends an HTTP check's request, if the TLS handshake has selected HTTP/2."""

    bytes_max = 2 * MAX_BODY

    def __init__(
        self, fields: list[hpack.Field], body: bytes, response: CheckResponse
    ) -> None:
        super().__init__(fields, body)
        self._response = response

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the request, or fail."""
        if transport.get_extra_info("ssl_object").selected_alpn_protocol() == "h2":
            super().connection_made(transport)
        else:
            fail(self.ended, ValueError("the server does not support HTTP/2"))

    def on_headers(self, stream_id: int, headers: Headers, is_last: bool) -> None:
        """Apply the response's headers, and ignore its trailers."""
        if status := headers.get(b":status"):
            self._response.begin_body(int(status), headers)
        self.on_data(stream_id, b"", is_last)

    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None:
        """Pass a part of the body to the response."""
        self._response.on_body(data)
        if is_last or self._response.is_complete:
            succeed(self.ended, None)


def request_fields(
    method: str, target: str, headers: list[tuple[str, str]]
) -> list[hpack.Field]:
    """Convert an HTTPS request, whose first header is ``Host``, to HTTP/2."""
    (_, host), *rest = headers
    line = {":method": method, ":scheme": "https", ":authority": host, ":path": target}
    fields = [
        (name.lower().encode(errors="replace"), value.strip().encode(errors="replace"))
        for name, value in (*line.items(), *rest)
    ]
    return [field for field in fields if field[0] not in CONNECTION_SPECIFIC]
