"""Decode the escape sequences of Go string and character literals."""

from __future__ import annotations

import re

_SIMPLE = {"a": 7, "b": 8, "f": 12, "n": 10, "r": 13, "t": 9, "v": 11, "\\": 92}
_ESCAPE = re.compile(
    rb"\\(?:x([0-9a-fA-F]{2})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|([0-7]{3})|(.?))"
)


def unescaped(body: str, quote: str = '"') -> str | None:
    """Return the value of the text between two ``quote`` marks.

    The result is ``None`` if an escape sequence is invalid.
    """
    if "\\" not in body:
        return body

    def decode(match: re.Match[bytes]) -> bytes:
        byte, short, long, octal, simple = match.groups()
        if byte or octal:
            return bytes((int(byte, 16) if byte else int(octal, 8),))
        if short or long:
            return chr(int(short or long, 16)).encode()
        char = simple.decode()
        return simple if char == quote else bytes((_SIMPLE[char],))

    raw = body.encode("utf-8", "surrogateescape")
    try:
        return _ESCAPE.sub(decode, raw).decode("utf-8", "surrogateescape")
    except KeyError, ValueError, OverflowError:  # It is not a byte or a code point.
        return None
