"""Strict base64 decoding with the same rules and error messages as Go.

Newlines are ignored. The behaviour was observed with Consul 1.8.7's ``kv put -base64``.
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
    """Decode base64; raise ValueError with the offset of the first invalid byte.

    ``alphabet`` contains the last two characters of the base64 alphabet, such as
    ``+/``.
    """
    data = text.encode("utf-8", "surrogatepass") if isinstance(text, str) else text
    plain = data
    if b"\n" in data or b"\r" in data:
        plain = data.translate(None, _LINE_ENDS)
    # Python accepts "+" and "/" in every alphabet, and excess padding; Go does not.
    invalid = len(plain) % 4 or plain.endswith(b"===")
    if alphabet != STANDARD:
        invalid = invalid or any(char in plain for char in STANDARD)
    if not invalid:
        with suppress(binascii.Error):
            return b64decode(plain, alphabet, validate=True)
    raise ValueError(
        f"illegal base64 data at input byte {_error_offset(data, alphabet)}"
    )


def decode_leniently(text: str) -> bytes:
    """Unlike Go, skip foreign characters and ignore what follows the padding."""
    data = re.sub(rb"[^A-Za-z0-9+/=]", b"", text.encode("ascii"))
    # Full groups, and then a padded one. A misplaced "=" is a foreign character.
    padded = re.match(rb"(?:(?:=*[^=]){2}=?[^=]{2})*+(?:=*[^=]){2}(?:==|=?[^=]=)", data)
    return b64decode(padded[0] if padded else data)


def _error_offset(data: bytes, alphabet: bytes) -> int:
    """Return the byte offset that Go reports for this invalid base64 data."""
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
    """Skip any CR and LF bytes at offset ``at``, and return the offset after them."""
    return len(data) - len(data[at:].lstrip(_LINE_ENDS))
