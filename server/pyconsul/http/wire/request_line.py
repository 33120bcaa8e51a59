"""Rewriting of request lines that should be served but that httptools rejects.

HTTP allows any token as a method, and an unknown method should get a 405. Clients such
as curl also send non-ASCII bytes in the path without escaping them.
"""

from __future__ import annotations

import re

from httptools import HttpParserError, HttpRequestParser

_LINE = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]{1,32}) ([^ \r\n]+) HTTP/1\.[01]\r\n")


def normalize_request_line(data: bytes) -> tuple[str, bytes] | None:
    """Rewrite an HTTP request line that the httptools parser would reject.

    An unknown method is replaced by ``GET``, and non-ASCII bytes in the target are
    percent-encoded. Return the original method (``""`` if it was not replaced) and the
    rewritten request bytes. Return ``None`` if the line is malformed or needs neither
    change.
    """
    match = _LINE.match(data)
    if match is None:
        return None
    word, target = match.groups()
    method = "" if _parser_accepts(word) else word.decode()
    plain = target
    if not target.isascii():
        plain = b"".join(
            b"%%%02X" % byte if byte > 0x7F else bytes((byte,)) for byte in target
        )
    if not method and plain == target:
        return None
    first = b"GET" if method else word
    return method, b"%b %b%b" % (first, plain, data[match.end(2) :])


def _parser_accepts(method: bytes) -> bool:
    try:
        HttpRequestParser(object()).feed_data(method + b" / HTTP/1.1\r\n\r\n")
    except HttpParserError:
        return False
    return True
