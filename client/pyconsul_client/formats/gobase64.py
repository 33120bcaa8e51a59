"""Base64 read as strictly as Go reads it, with its complaint.

Newlines are passed over. Observed: Consul 1.8.7, ``kv put -base64``.
"""

from __future__ import annotations

import binascii
import re
from base64 import b64decode
from contextlib import suppress

STANDARD = b"+/"
URL = b"-_"
_LINE_ENDS = b"\r\n"


def decode(text: str | bytes, alphabet: bytes = STANDARD) -> bytes:
    """Return the bytes meant, or raise ValueError.

    ``alphabet`` has the two characters besides letters and digits.
    """
    data = text.encode("utf-8", "surrogatepass") if isinstance(text, str) else text
    plain = data
    if b"\n" in data or b"\r" in data:
        plain = data.translate(None, _LINE_ENDS)
    # Python takes the standard characters in every alphabet, and any padding.
    wrong = len(plain) % 4 or plain.endswith(b"===")
    if alphabet != STANDARD:
        wrong = wrong or any(char in plain for char in STANDARD)
    if not wrong:
        with suppress(binascii.Error):
            return b64decode(plain, alphabet, validate=True)
    raise ValueError(f"illegal base64 data at input byte {_stops_at(data, alphabet)}")


def _stops_at(data: bytes, alphabet: bytes) -> int:
    """Return where Go says that data, which are no base64, stop to be some."""
    letters = re.match(rb"[A-Za-z0-9%s\r\n]*" % re.escape(alphabet), data)
    assert letters
    end = letters.end()
    open_group = len(letters[0].translate(None, _LINE_ENDS)) % 4
    if end == len(data):
        return end - open_group
    if data[end : end + 1] != b"=" or open_group < 2:
        return end
    after = _next(data, end + 1)
    if open_group == 2:
        if after == len(data):
            return after
        if data[after : after + 1] != b"=":
            return after - 1
        after = _next(data, after + 1)
    return after


def _next(data: bytes, at: int) -> int:
    """Return the place of the first byte from ``at`` on that ends no line."""
    return len(data) - len(data[at:].lstrip(_LINE_ENDS))
