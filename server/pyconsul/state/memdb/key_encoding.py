"""Keys by their bytes: so Consul orders them, and finds what begins with what.

Keys are text elsewhere; bytes that are not UTF-8 stand in it as lone surrogates, whose
order is another. Here a key is written with a character a byte. Nearly all keys are
ASCII, and the same in both ways.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul.lib.timeslice import SlicedWork

_BATCH = 1000  # keys looked at together


def by_bytes(key: str) -> str:
    """Return a key with a character for each of its bytes."""
    if key.isascii():
        return key
    return key.encode("utf-8", "surrogateescape").decode("latin-1")


def as_text(name: str) -> str:
    """Return the key that ``by_bytes`` was given."""
    if name.isascii():
        return name
    return name.encode("latin-1").decode("utf-8", "surrogateescape")


def as_texts(names: Sequence[str]) -> SlicedWork[list[str]]:
    """Return many keys, some at a time."""
    found: list[str] = []
    for at in range(0, len(names), _BATCH):
        some = names[at : at + _BATCH]
        found += some if "".join(some).isascii() else map(as_text, some)
        yield
    return found
