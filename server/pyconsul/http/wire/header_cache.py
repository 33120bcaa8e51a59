"""Heads of requests as they came before.

A client says the same each time but for the first line. So what the parser made of
the other lines is kept, and a whole request with known ones needs no parser.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

MAX_HEAD = 2048
"""Longer heads are not kept."""
_MAX_KNOWN = 1024

# What is odd in any way is left to the parser.
_FIRST_LINE = re.compile(rb"(GET|PUT|POST|DELETE) (/[!\"$-~]*) HTTP/1\.1\r\n")
_METHODS = {b"GET": "GET", b"PUT": "PUT", b"POST": "POST", b"DELETE": "DELETE"}

Headers = Mapping[bytes, bytes]


class HeaderCache:
    """Header lines with what they mean."""

    def __init__(self) -> None:
        self._known: dict[bytes, tuple[Headers, int]] = {}

    def learn(self, data: bytes, headers: Headers, body_length: int) -> None:
        """Keep the headers of a request that was parsed, and came as a whole."""
        line = _FIRST_LINE.match(data)
        end = len(data) - body_length
        if line is None or end > MAX_HEAD or data[end - 4 : end] != b"\r\n\r\n":
            return
        if len(self._known) >= _MAX_KNOWN:
            self._known.clear()
        self._known[data[line.end() : end]] = headers, body_length

    def find(self, data: bytes) -> tuple[str, bytes, Headers, bytes] | None:
        """Return method, target, headers and body of a whole request, if known."""
        line = _FIRST_LINE.match(data)
        if line is None:
            return None
        end = data.find(b"\r\n\r\n", line.end()) + 4
        known = self._known.get(data[line.end() : end])
        if known is None or end + known[1] != len(data):
            return None
        method, target = line.groups()
        return _METHODS[method], target, known[0], data[end:]
