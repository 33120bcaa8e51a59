"""Decide whether a response is compressed with gzip."""

from __future__ import annotations

from pyconsul.http.routing import Request

GZIP_MIN = 1400
"""Minimum body size in bytes that is compressed for clients that accept gzip."""


def accepts_gzip(request: Request) -> bool:
    """Return whether the request's ``Accept-Encoding`` header allows gzip.

    A quality value of ``q=0`` for gzip means that it is not allowed.
    """
    value = request.headers.get(b"accept-encoding")
    if value == b"gzip":  # This is what Go's HTTP client sends.
        return True
    if not value or b"gzip" not in (value := value.lower()):
        return False
    for part in value.split(b","):
        coding, _, quality = part.partition(b";")
        if coding.strip() == b"gzip":
            name, _, number = quality.strip().partition(b"=")
            return not (name == b"q" and number.strip(b"0.") == b"")
    return False
