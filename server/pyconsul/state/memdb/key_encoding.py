"""Convert KV keys to a form that sorts and prefix-matches by bytes, as in Consul.

Elsewhere a key is a string in which invalid UTF-8 bytes are lone surrogates, which sort
differently. The byte form has one character per byte. Nearly all keys are ASCII and are
identical in both forms.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul.lib.timeslice import SlicedWork

_BATCH = 1000  # keys converted per slice


def to_byte_key(key: str) -> str:
    """Return the byte form of a key, with one character per UTF-8 byte."""
    if key.isascii():
        return key
    return key.encode("utf-8", "surrogateescape").decode("latin-1")


def from_byte_key(name: str) -> str:
    """Convert a key from its byte form back to text; the inverse of ``to_byte_key``."""
    if name.isascii():
        return name
    return name.encode("latin-1").decode("utf-8", "surrogateescape")


def from_byte_keys(names: Sequence[str]) -> SlicedWork[list[str]]:
    """Convert many KV keys from their byte form back to text, and return the list.

    The generator yields between batches, so that it can run in time slices.
    """
    found: list[str] = []
    for at in range(0, len(names), _BATCH):
        batch = names[at : at + _BATCH]
        found += batch if "".join(batch).isascii() else map(from_byte_key, batch)
        yield
    return found
