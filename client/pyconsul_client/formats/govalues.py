"""Values as Go writes them on a command line: booleans and numbers.

The command line itself is click's, see ``commandline.py``. Imports nothing: also
programs without a command line use this.
"""

from __future__ import annotations

PARSE_ERROR = "parse error"
HELP_WIDTH = 72
_TRUE = frozenset(("1", "t", "T", "TRUE", "true", "True"))
_FALSE = frozenset(("0", "f", "F", "FALSE", "false", "False"))


def parse_bool(text: str) -> bool:
    """Return the boolean Go's ``strconv.ParseBool`` reads, or raise ValueError."""
    if text in _TRUE:
        return True
    if text in _FALSE:
        return False
    raise ValueError(f'strconv.ParseBool: parsing "{text}": invalid syntax')


class OutOfRangeError(ValueError):
    """A number does not fit into 64 bits."""


def parse_int(text: str, *, unsigned: bool = False) -> int:
    """Return a 64-bit number: in tens, or by ``0x``, ``0o``, ``0b`` or ``0``.

    Raises ValueError with Go's text.
    """
    low, high = (0, 1 << 64) if unsigned else (-(1 << 63), 1 << 63)
    digits = text.lstrip("+-")
    is_octal = len(digits) > 1 and digits[0] == "0" and digits.isdecimal()
    try:
        number = int(text, 8 if is_octal else 0)
    except ValueError:
        number = None
    if unsigned and digits != text:
        number = None
    if number is None or not text.isascii() or text.strip() != text:
        kind = "ParseUint" if unsigned else "ParseInt"
        raise ValueError(f'strconv.{kind}: parsing "{text}": invalid syntax')
    if not low <= number < high:
        raise OutOfRangeError("value out of range")
    return number


def parse_uint(text: str) -> int:
    """Return a 64-bit number without a sign, as :func:`parse_int` reads it."""
    return parse_int(text, unsigned=True)


def parse_pair(text: str) -> tuple[str, str]:
    """Return key and value of ``key=value``; raises ValueError."""
    key, equals, value = text.partition("=")
    if not equals:
        raise ValueError(f'Missing "=" value in argument: {text}')
    return key, value


def quoted(text: str) -> str:
    """Return a text in quotes with Go's escapes."""
    marks = {"\\": "\\\\", '"': '\\"', "\n": "\\n", "\t": "\\t", "\r": "\\r"}
    found = (
        marks.get(char)
        or (char if char.isprintable() else f"\\x{ord(char) & 0xFF:02x}")
        for char in text
    )
    return f'"{"".join(found)}"'
