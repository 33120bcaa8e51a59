"""Flatten a JSON value into one key per leaf, for the ``-tree json`` option."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    type Pairs = list[tuple[str, bytes]]
    """A list of keys with their values."""


def flattened(name: str, value: bytes) -> Pairs:
    """Return a (name, value) pair for each leaf of a JSON object or array.

    For example, the name ``db`` with the value ``{"hosts": ["a"]}`` gives the name
    ``db/hosts/0``. The pairs are in document order. Numbers keep their spelling, and
    booleans become ``true`` and ``false``. ``null``, empty objects and empty arrays
    give no pair. If ``value`` is not a valid JSON object or array, the only pair is
    ``(name, value)``.
    """
    if value.lstrip()[:1] not in (b"{", b"["):
        return [(name, value)]
    try:
        root = json.loads(
            value, parse_int=str, parse_float=str, parse_constant=_no_json
        )
    except ValueError, RecursionError:
        return [(name, value)]
    pairs: Pairs = []
    # Iterate rather than recurse, because the nesting depth is untrusted.
    stack: list[tuple[str, Any]] = [(name, root)]
    while stack:
        path, node = stack.pop()
        if isinstance(node, dict | list):
            stack += reversed([(f"{path}/{key}", item) for key, item in _items(node)])
        elif isinstance(node, bool):
            pairs.append((path, b"true" if node else b"false"))
        elif node is not None:
            pairs.append((path, _clean(node).encode()))
    return pairs


def _items(node: Any) -> Iterable[tuple[str | int, Any]]:
    if isinstance(node, list):
        return enumerate(node)  # pyright: ignore[reportUnknownArgumentType, reportUnknownVariableType]
    return [(_clean(key), item) for key, item in node.items()]


def _clean(text: str) -> str:
    """Replace lone surrogates, which cannot be encoded."""
    return text.encode("utf-8", "replace").decode()


def _no_json(word: str) -> float:
    raise ValueError(f"{word} is not JSON")
