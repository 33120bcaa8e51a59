"""Load JSON configuration files into typed structs.

Errors include the file and the field. Durations are Go duration strings (``"1m30s"``)
or plain numbers of seconds.
"""

from __future__ import annotations

import re
from pathlib import Path

import msgspec

from pyconsul_support.formats.durations import parse_seconds
from pyconsul_support.system.text_file import read_text

from .errors import SettingsError

_WHERE = re.compile(r" - at `\$?\.?(.*)`$")
_BYTE = re.compile(r" \(byte (\d+)\)$")
_UNKNOWN = re.compile(r"Object contains unknown field `(.*)`")
_MISSING = re.compile(r"Object missing required field `(.*)`")


def load[T](path: str | Path, kind: type[T]) -> T:
    """Read a JSON file and decode it as the type ``kind``.

    Raises SettingsError if the file is unreadable, too large or not valid JSON (with
    the line and column), or if a field is unknown, missing or of the wrong type.
    """
    return parse(read_text(path).encode(), kind, str(path))


def parse[T](data: bytes, kind: type[T], name: str) -> T:
    """Decode JSON as the type ``kind``; ``name`` identifies the source in errors."""
    try:
        return msgspec.json.decode(data, type=kind)
    except msgspec.ValidationError as error:
        raise SettingsError(f"{name}: {_describe(str(error))}") from error
    except msgspec.DecodeError as error:
        text = str(error)
        place = _BYTE.search(text)
        if place is None:
            raise SettingsError(f"{name}: {text}") from error
        before = data[: int(place[1])]
        line = before.count(b"\n") + 1
        column = len(before) - (before.rfind(b"\n") + 1) + 1
        reason = text[: place.start()]
        raise SettingsError(f"{name}:{line}:{column}: {reason}") from error


def seconds(value: str | float, field: str) -> float:
    """Convert a duration setting to seconds.

    Raises SettingsError if it is invalid. ``field`` names the setting in the error
    message.
    """
    if isinstance(value, str):
        try:
            return parse_seconds(value)
        except ValueError as error:
            raise SettingsError(f"{field}: {error}") from error
    return float(value)


def _describe(text: str) -> str:
    where = _WHERE.search(text)
    field = where[1] if where else ""
    reason = text[: where.start()] if where else text
    for pattern, words in ((_UNKNOWN, "unknown field"), (_MISSING, "is missing")):
        match = pattern.fullmatch(reason)
        if match:
            return f"{field}.{match[1]}: {words}" if field else f"{match[1]}: {words}"
    reason = reason[:1].lower() + reason[1:]
    return f"{field}: {reason}" if field else reason
