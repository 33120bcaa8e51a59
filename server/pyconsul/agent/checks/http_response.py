"""A lenient parser for HTTP checks, whose targets can be shell scripts.

Only the status line and the headers must be valid. A broken body just ends early.
"""

from __future__ import annotations

import re
import zlib

from pyconsul.agent.checks.http_client import MAX_BODY, MAX_HEAD
from pyconsul_client.errors import ProtocolError
from pyconsul_client.http.asyncio_connection import ResponseParser

SEARCHED_BYTES = 1 << 20
"""How much of a decompressed body is searched for ``expected_body``."""
DECOMPRESSED_BYTES_MAX = 4 << 20
GZIP_MEMBERS_MAX = 1000
INTERIM_RESPONSES_MAX = 100
REDIRECTS = frozenset({301, 302, 303, 307, 308})
BLANK_LINE = re.compile(rb"\n\r?\n")
_STATUS_LINE = re.compile(rb"(?:HTTP|RTSP|ICE)/\d\.\d +(\d{3})(?: ([^\r\n]*))?\r*\n")
_HEADER = re.compile(
    rb"\n(content-length|transfer-encoding|content-encoding|location):"
    rb"(.*(?:\n[ \t].*)*)",
    re.IGNORECASE,
)


class CheckResponse(ResponseParser):
    """Parses the headers itself, and leaves the body's framing to the strict parser."""

    _received: int

    def __init__(
        self,
        keep: int,
        *,
        takes_body: bool = True,
        searched: bytes = b"",
        followed: frozenset[int] = frozenset(),
    ) -> None:
        """Keep the body's last ``keep`` bytes, unless a redirect is ``followed``."""
        super().__init__(tail=keep, max_body=MAX_BODY, takes_body=takes_body)
        self.location = ""
        """The target of a redirect that must be followed."""
        self._followed = followed
        self._head = bytearray()
        self._interim = 0
        self._searched = searched
        self._beginning = bytearray()
        self._gzip: _GzipBody | None = None

    @property
    def has_searched_text(self) -> bool:
        """Whether the beginning of the body contains ``searched``."""
        return self._searched in self._beginning

    def feed(self, data: bytes | memoryview) -> bool:
        """Parse more bytes of HTTP/1; return whether the response is complete."""
        if not self.status:
            self._received += len(data)
            data = self._read_head(data)
        if self.status and not self.is_complete:
            try:
                super().feed(data)
            except ProtocolError:
                self.is_complete = True
        return self.is_complete

    def _read_head(self, data: bytes | memoryview) -> bytes:
        """Consume the headers, and return the bytes after them."""
        head, start = self._head, max(0, len(self._head) - 2)
        head += data
        while not self.status:
            if head.startswith((b"\r", b"\n")):
                head[:] = head.lstrip(b"\r\n")
            if not any(n.startswith(head[:4]) for n in (b"HTTP", b"RTSP", b"ICE/")):
                raise _malformed(head)
            end = BLANK_LINE.search(head, start)
            size = self._received - (len(head) - end.end() if end else 0)
            if size > MAX_HEAD:
                raise ProtocolError(
                    f"server response headers exceeded {MAX_HEAD} bytes; aborted"
                )
            if end is None:
                return b""
            self._parse_head(bytes(head[: end.end()]))
            del head[: end.end()]
            start = 0
        return bytes(head)

    def _parse_head(self, head: bytes) -> None:
        line = _STATUS_LINE.match(head)
        if line is None:
            raise _malformed(head)
        status = int(line[1])
        if status < 200 and status != 101:
            self._interim += 1
            if self._interim > INTERIM_RESPONSES_MAX:
                raise ProtocolError("too many 1xx informational responses")
            return
        found: list[tuple[bytes, bytes]] = _HEADER.findall(head)
        fields = [(name.lower(), value.strip()) for name, value in found]
        headers = dict(reversed(fields))
        lengths = {value for name, value in fields if name == b"content-length"}
        if len(lengths) > 1 or not all(n.isdigit() for n in lengths if n):
            raise ProtocolError("malformed HTTP response: invalid Content-Length")
        framing = b""
        if headers.get(b"transfer-encoding", b"").lower().endswith(b"chunked"):
            framing = b"Transfer-Encoding: chunked\r\n"
        elif length := headers.get(b"content-length"):
            framing = b"Content-Length: %s\r\n" % length
        super().feed(b"HTTP/1.1 %d \r\n%s\r\n" % (status, framing))
        self.reason = (line[2] or b"").decode("latin-1")
        self.begin_body(status, headers)

    def begin_body(self, status: int, headers: dict[bytes, bytes]) -> None:
        """Apply the final headers of any HTTP version."""
        self.status = status
        if status in self._followed and (location := headers.get(b"location")):
            self.location = location.decode("utf-8", "surrogateescape")
            self.is_complete = True
        if headers.get(b"content-encoding", b"").lower() == b"gzip":
            self._gzip = _GzipBody()

    def on_body(self, body: bytes) -> None:
        """Decompress and store a part of the body."""
        if self.is_complete:
            return
        limit = MAX_BODY
        if self._gzip is not None:
            limit = DECOMPRESSED_BYTES_MAX
            body = self._gzip.decompress(body, limit - self.size)
            self.is_complete = self._gzip.has_ended
        if self._searched:
            self._beginning += body[: SEARCHED_BYTES - len(self._beginning)]
        if body:
            super().on_body(body)
        self.is_complete |= self.size >= limit


class _GzipBody:
    """Decompresses a body, which can have several gzip members (RFC 1952)."""

    def __init__(self) -> None:
        self.has_ended = False
        self._member = zlib.decompressobj(16 + zlib.MAX_WBITS)
        self._finished = 0

    def decompress(self, data: bytes, limit: int) -> bytes:
        result = bytearray()
        while data and len(result) < limit and not self.has_ended:
            try:
                result += self._member.decompress(data, limit - len(result))
            except zlib.error:
                if not self._finished:
                    return data  # A plain body can be labelled as gzip.
                self.has_ended = True
            data = self._member.unused_data
            if self._member.eof:
                self._member = zlib.decompressobj(16 + zlib.MAX_WBITS)
                self._finished += 1
                self.has_ended = self._finished == GZIP_MEMBERS_MAX
        return bytes(result)


def _malformed(head: bytes | bytearray) -> ProtocolError:
    is_http = head.startswith(b"HTTP")
    reason = "invalid status line" if is_http else "Expected HTTP/, RTSP/ or ICE/"
    return ProtocolError(f"malformed HTTP response: {reason}")
