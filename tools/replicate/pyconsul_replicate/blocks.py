"""The record of blocked deletes, which is stored in a job's status key.

A block holds ranges of key names, so that 100,000 deleted keys fit into the status key.
If there are too many ranges, neighbours are joined. That can block additional deletes,
but never releases one.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Set
from itertools import groupby

import msgspec

BLOCK_BYTES = 16 * 1024
"""The size up to which a block lists its key ranges exactly."""


class Block(msgspec.Struct, frozen=True, rename="pascal"):
    """The keys that are deleted only if an operator accepts it."""

    reason: str
    ranges: tuple[tuple[str, str], ...]
    """The first and last key of each range, in ascending order."""

    def covers(self, key: str) -> bool:
        """Return whether the delete of a key is blocked."""
        at = bisect_right(self.ranges, key, key=lambda ends: ends[0]) - 1
        return at >= 0 and key <= self.ranges[at][1]


def block_of(reason: str, blocked: Set[str], keys: Iterable[str]) -> Block | None:
    """Return a block that covers ``blocked``, and if possible no other of ``keys``."""
    if not blocked:
        return None
    runs = groupby(sorted({*keys, *blocked}), blocked.__contains__)
    names = (list(run) for is_blocked, run in runs if is_blocked)
    ranges = [(run[0], run[-1]) for run in names]
    while len(ranges) > 1 and len(msgspec.json.encode(ranges)) > BLOCK_BYTES:
        pairs = (ranges[at : at + 2] for at in range(0, len(ranges), 2))
        ranges = [(pair[0][0], pair[-1][1]) for pair in pairs]
    return Block(reason, tuple(ranges))
