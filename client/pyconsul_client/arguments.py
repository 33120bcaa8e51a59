"""Checks that make an argument mean what it says, or raise before a request is sent."""

from __future__ import annotations

import functools
import logging
import re
from collections.abc import Iterable

from .errors import ArgumentError

_NOT_TEXT: tuple[type, ...] = (type(None), bytes, bytearray, list, tuple, set, dict)
_CLEANED = re.compile(r"//|/\.\.?(?:/|\Z)").search
_EMPTY_SEGMENTS = re.compile(r"/(?:\.?/)+").sub
_DOT_SEGMENTS = re.compile(r"/(?:\./)+(?=.)").sub


def checked_path(path: str) -> str:
    """Return an API path; raise ArgumentError if the agent would read another one."""
    if _CLEANED(path):
        raise ArgumentError(
            f'invalid path {path!r}: a key or name must not begin with "/", contain '
            '"//", or have a segment "." or ".."'
        )
    return path


def text(argument: str, value: object) -> str:
    """Return a key, name or ID; raise TypeError for a value such as ``None``."""
    kind = type(value)
    if issubclass(kind, _NOT_TEXT):
        raise TypeError(f"{argument} must be a str, not {kind.__name__}")
    return f"{value}"


def optional_text(argument: str, value: object) -> str:
    """Return an ID or a filter whose absence widens a call, so ``None`` is an error."""
    if value is None:
        raise TypeError(f"{argument} must be a str, not None; omit it if you have none")
    return text(argument, value)


def given_text(**values: object) -> list[tuple[str, str]]:
    """Return query parameters for the ``optional_text`` values that are not empty."""
    pairs = ((name, optional_text(name, value)) for name, value in values.items())
    return [(name, value) for name, value in pairs if value]


@functools.cache
def warn_once(message: str) -> None:
    """Log a doubtful argument. The message must not contain the caller's data."""
    logging.getLogger("pyconsul_client").warning("%s", message)


def name_in(prefix: str, name: str) -> str:
    """Return the path of the object ``name``, which must not be empty."""
    if not (name := text("a name or ID", name)):
        raise ArgumentError(f"the name or ID after {prefix} must not be empty")
    return prefix + name


def key_to_read(key: str) -> str:
    """Return the path that reads a key. As in Consul, ``//`` and ``/./`` are ``/``."""
    return _EMPTY_SEGMENTS("/", "/v1/kv/" + text("key", key))


def key_to_write(key: str) -> str:
    """Return the path that writes a key, without the ``./`` of a relative file name."""
    return _DOT_SEGMENTS("/", "/v1/kv/" + text("key", key))


def strings(values: str | Iterable[str]) -> list[str]:
    """Return a list of strings, in which a single string is one item."""
    if isinstance(values, str):
        return [values] if values else []
    if isinstance(values, bytes | int):
        raise TypeError(f"expected a str or a list of str, not {type(values).__name__}")
    return list(values)


def payload(argument: str, value: object) -> bytes:
    """Return a value as bytes. A string is encoded as UTF-8, and ``None`` is empty."""
    if isinstance(value, str):
        return value.encode()
    if value is None:
        return b""
    if isinstance(value, bytes | bytearray):
        return bytes(value)
    if isinstance(value, memoryview):
        return value.tobytes()
    raise TypeError(
        f"{argument} must be bytes or str, not {type(value).__name__}; convert it "
        "with str() or json.dumps()"
    )


def switch(argument: str, value: object) -> bool:
    """Return a boolean argument; reject a string, because ``"false"`` is true."""
    if value and isinstance(value, str):
        raise TypeError(f"{argument} must be True or False, not the string {value!r}")
    return bool(value)


def duration(value: float | str | None) -> str:
    """Return seconds as a Go duration; a string must already be such a duration."""
    if value is None or isinstance(value, str):
        return value or ""
    return f"{value:f}".rstrip("0").rstrip(".") + "s"


def seconds(argument: str, value: object) -> float:
    """Return a timeout, which must be a positive number."""
    if not (isinstance(value, int | float) and value > 0):
        raise ArgumentError(
            f"{argument} must be a positive number of seconds, not {value!r}"
        )
    return value
