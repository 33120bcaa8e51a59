"""Parse Go constants: quoted strings, characters and numbers."""

from __future__ import annotations

import re

from pyconsul_support.formats.goescapes import unescaped

INT_MIN, INT_MAX = -(1 << 63), (1 << 63) - 1


def unquoted(text: str) -> str | None:
    """Return a quoted or raw string literal's value, or ``None`` if it is malformed."""
    if text.startswith("`"):
        return text[1:-1].replace("\r", "")
    return unescaped(text[1:-1])


def char_value(text: str) -> int | str:
    """Return the code point of a Go character literal, such as ``'a'``, as an int.

    If the literal is malformed, the result is an error message instead.
    """
    value = unescaped(text[1:-1], "'")
    if value is None or len(value) != 1:
        return f"malformed character constant: {text}"
    code = ord(value)
    return code - 0xDC00 if 0xDC80 <= code <= 0xDCFF else code


_UNDERSCORES = re.compile(r"(?:[^_]|(?<=[0-9a-zA-Z])_(?=[0-9a-fA-F]))*")


def number_value(text: str) -> float | complex | str:
    """Return the value of a Go number literal, such as ``0x1f`` or ``1e3``.

    If the literal is invalid, the result is a string with the error message instead.
    """
    bad = f"bad number syntax: {text!r}"
    if not _UNDERSCORES.fullmatch(text):
        return bad
    plain = text.replace("_", "")
    digits = plain.lstrip("+-").lower()
    sign = -1 if plain.startswith("-") else 1
    if digits.endswith("i"):
        return _imaginary(digits[:-1], sign, bad)
    try:
        if digits.startswith(("0x", "0o", "0b")):
            if "p" in digits:
                return sign * float.fromhex(digits)
            value: int | float = int(digits, 0)
        elif any(mark in digits for mark in ".e"):
            number = float(digits)
            return bad if number == float("inf") else sign * number
        elif len(digits) > 1 and digits.startswith("0"):
            value = int(digits, 8)
        elif len(digits) > 40:
            return f"integer overflow: {text!r}"
        else:
            value = int(digits)
    except ValueError, OverflowError:
        return bad
    value *= sign
    if not INT_MIN <= value <= INT_MAX:
        return f"integer overflow: {text!r}"
    return value


def _imaginary(digits: str, sign: int, bad: str) -> complex | str:
    # For backward compatibility, Go does not treat leading zeros as octal here.
    value = number_value(digits.lstrip("0") or "0" if digits.isdigit() else digits)
    return bad if isinstance(value, str) else complex(0, sign * value)
