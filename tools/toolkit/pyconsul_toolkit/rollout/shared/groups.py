"""Combine the sources of a host that reads thousands, so that its records stay small.

A *group* is all that a host reads of one kind below one path. Its name is
``keys:PATH``, ``prefixes:PATH`` or ``secrets:PATH``, and the protocol treats it as one
source. The groups depend only on the names, so hosts that read the same sources agree.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterator
from typing import NamedTuple

from pyconsul_support.limits import Limit
from pyconsul_support.strings import common_prefix

SOURCES_BYTES_MAX = Limit(48 * 1024, "rollout_sources_bytes")
"""Bytes of a host's sources in the records of a rollout; the largest directories are
recorded as groups.

The limit is enough for about 800 sources.
"""
_MARK_BYTES = 32
_KINDS = {"keys": "key", "prefixes": "prefix", "secrets": "secret"}
_PLURALS = {kind: plural for plural, kind in _KINDS.items()}


class _Span(NamedTuple):
    """The sorted names from ``start`` to ``end``, which form one source."""

    name: str
    start: int
    end: int


def groups_of(names: Collection[str]) -> dict[str, list[str]]:
    """Return the groups that make ``names`` fit the limit, with their members."""
    if not SOURCES_BYTES_MAX.is_below(_size(names)):
        return {}
    ordered = sorted(names)
    spans = _fitted(ordered, [*_children(ordered, _Span("", 0, len(ordered)))])
    return {s.name: ordered[s.start : s.end] for s in spans if s.end > s.start + 1}


def is_group(name: str) -> bool:
    """Return whether a source is a group."""
    return _kind(name) in _KINDS


def overlaps(one: str, other: str) -> bool:
    """Return whether one of two sources is a group that can include the other."""
    return any(
        is_group(group) and _renamed(name, _KINDS).startswith(_renamed(group, _KINDS))
        for group, name in ((one, other), (other, one))
    )


def _fitted(names: list[str], spans: list[_Span]) -> list[_Span]:
    """Divide as many of ``spans`` as fit, so that a host's own keys stay separate."""
    spare = SOURCES_BYTES_MAX - _size([span.name for span in spans])
    fitted: list[_Span] = []
    for span in sorted(spans, key=lambda span: span.end - span.start):
        parts = _divided(names, span)
        more = _size([part.name for part in parts]) - _size([span.name])
        fitted += parts if more <= spare else [span]
        spare -= more if more <= spare else 0
    return fitted


def _divided(names: list[str], span: _Span) -> list[_Span]:
    if span.end == span.start + 1:
        return [span]
    children: list[_Span] = []
    size = 0
    for child in _children(names, span):
        children.append(child)
        if SOURCES_BYTES_MAX.is_below(size := size + _size([child.name])):
            return [span]
    return _fitted(names, children)


def _children(names: list[str], span: _Span) -> Iterator[_Span]:
    """Yield the sources and directories in a directory, or the kinds at the top."""
    skipped, start = len(_renamed(span.name, _KINDS)), span.start
    separator = "/" if span.name else ":"
    while start < span.end:
        name, end = names[start], start + 1
        if (at := name.find(separator, skipped)) >= 0:
            end = bisect_left(names, name[:at] + chr(ord(separator) + 1), end, span.end)
        if end > start + 1:
            common = common_prefix(name, names[end - 1])
            name = _renamed(common[: max(common.rfind("/"), at) + 1], _PLURALS)
        yield _Span(name, start, end)
        start = end


def _size(names: Collection[str]) -> int:
    return len("".join(names).encode(errors="replace")) + len(names) * _MARK_BYTES


def _kind(name: str) -> str:
    return name.partition(":")[0].partition("@")[0]


def _renamed(name: str, kinds: dict[str, str]) -> str:
    kind = _kind(name)
    return kinds.get(kind, kind) + name[len(kind) :]
