"""Computes a ``KeyOutline`` from sorted key names.

A server does this for the UI. If the servers ignore that request, the agent does it.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field

from pyconsul.lib.timeslice import SlicedWork
from pyconsul.state.memdb.key_encoding import from_byte_key, to_byte_key
from pyconsul.state.memdb.ordered import prefix_end
from pyconsul.types.kv.outline import Entry, KeyOutline, OutlineQuery, TreeRow

MAX_SIBLINGS = 12
"""Maximum number of prefixes that the tree shows per level."""
MAX_DEPTH = 100
"""Maximum number of levels of the tree, because each row repeats its parent's name."""
_BLOCK = 256


def outline(keys: list[str], query: OutlineQuery) -> SlicedWork[KeyOutline]:
    """Summarize ``keys``, which are sorted and converted with ``to_byte_key``."""
    folder, size = to_byte_key(query.folder), query.page_size
    tree = yield from _tree(keys, folder)
    start, end = span(keys, folder)
    if not size:
        return KeyOutline(tree=tree, key_count=end - start)
    is_deep = end - start <= query.deep_up_to
    level = _Level(starts=[*range(start, end)]) if is_deep else None
    level = level or (yield from _level(keys, folder))
    count = len(level.starts)
    first = max(min(query.page - 1, (count - 1) // size), 0) * size
    shown = level.starts[first : first + size]
    return KeyOutline(
        tree=tree,
        key_count=end - start,
        entry_count=count,
        entries=[_entry(keys, folder, at, level.counts.get(at, 0)) for at in shown],
        after=from_byte_key(keys[start + first - 1]) if is_deep and first else "",
    )


def span(keys: list[str], prefix: str) -> tuple[int, int]:
    """Return the start and the end of the sorted keys that have a prefix."""
    start, bound = bisect_left(keys, prefix), prefix_end(prefix)
    return start, len(keys) if bound is None else bisect_left(keys, bound, start)


@dataclass(slots=True)
class _Level:
    """The direct children of a prefix, by the position of their first key."""

    starts: list[int] = field(default_factory=list[int])
    counts: dict[int, int] = field(default_factory=dict[int, int])
    """The number of keys of each child that is a prefix."""


def _level(keys: list[str], folder: str) -> SlicedWork[_Level]:
    level, slashes = _Level(), folder.count("/")
    at, end = span(keys, folder)
    mixed_until = steps = 0
    while at < end:
        key = keys[at]
        if (cut := key.find("/", len(folder))) >= 0:
            stop = bisect_left(keys, f"{key[:cut]}0", at, end)  # "0" follows "/".
            level.starts.append(at)
            level.counts[at] = stop - at
        else:
            stop = at + 1
            if at >= mixed_until:
                # A flat prefix can have a million keys, so test many in one step.
                mixed_until = min(at + _BLOCK, end)
                block = keys[at:mixed_until]
                if "".join(block).count("/") == slashes * len(block):
                    stop = mixed_until
            level.starts += range(at, stop)
        at, steps = stop, steps + 1
        if not steps % _BLOCK:
            yield
    return level


def _entry(keys: list[str], folder: str, at: int, count: int) -> Entry:
    key = keys[at]
    name = key[: key.index("/", len(folder)) + 1] if count else key
    return Entry(from_byte_key(name), count)


def _tree(keys: list[str], folder: str) -> SlicedWork[list[TreeRow]]:
    """Return the rows of the tree, which is expanded down to ``folder``."""
    before: list[TreeRow] = []
    after: list[TreeRow] = []
    above = ""
    for depth in range(MAX_DEPTH):
        counts = (yield from _level(keys, above)).counts
        first = zip(range(MAX_SIBLINGS), counts.items(), strict=False)
        shown = [_entry(keys, above, *child) for _, child in first]
        chosen = folder[: folder.find("/", len(above)) + 1]
        start, end = span(keys, chosen)
        opened = Entry(from_byte_key(chosen), end - start)
        if chosen and opened not in shown:
            shown[MAX_SIBLINGS - 1 :] = [opened]
        rows = [TreeRow(entry.key, depth, entry.key_count) for entry in shown]
        if more := len(counts) - sum(bool(entry.key_count) for entry in shown):
            rows.append(TreeRow(from_byte_key(above), depth, 0, more))
        cut = shown.index(opened) + 1 if chosen else len(rows)
        before += rows[:cut]
        after[:0] = rows[cut:]
        if not (above := chosen):
            break
    return before + after
