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
from msgspec.structs import replace

BLOCK_BYTES = 16 * 1024
"""The size up to which a block lists its key ranges exactly."""

Ranges = tuple[tuple[str, str], ...]
"""The first and last key of each range, in ascending order."""


class MassDelete(msgspec.Struct, frozen=True, rename="pascal"):
    """The keys of a block that were deleted in bulk, and that an import can return."""

    ranges: Ranges = ()
    """These ranges tell them apart only from the block's other keys."""
    missing: int = 0
    returned: int = 0
    limit: int | None = None
    """The limit that they exceeded, or ``None`` if the source was emptied."""


class Block(msgspec.Struct, frozen=True, rename="pascal", omit_defaults=True):
    """The keys whose deletes are blocked."""

    reason: str
    ranges: Ranges
    mass_delete: MassDelete | None = None

    def covers(self, key: str) -> bool:
        """Return whether the delete of a key is blocked."""
        return covers(self.ranges, key)

    def with_mass_delete(
        self, mass: MassDelete, keys: Set[str], blocked: Set[str]
    ) -> Block:
        """Return this block of ``blocked``, of which ``keys`` were deleted in bulk."""
        ranges = _ranges_of(keys, blocked) if keys else ()
        if not ranges or not _fits(ranges):
            return self  # Joined ranges could release the keys that a restore lost.
        return replace(
            self, mass_delete=replace(mass, ranges=ranges, missing=len(keys))
        )


def covers(ranges: Ranges, key: str) -> bool:
    """Return whether a key is in one of the ranges."""
    at = bisect_right(ranges, key, key=lambda ends: ends[0]) - 1
    return at >= 0 and key <= ranges[at][1]


def block_of(reason: str, blocked: Set[str], keys: Iterable[str]) -> Block | None:
    """Return a block that covers ``blocked``, and if possible no other of ``keys``."""
    if not blocked:
        return None
    ranges = _ranges_of(blocked, keys)
    while not _fits(ranges):
        pairs = (ranges[at : at + 2] for at in range(0, len(ranges), 2))
        ranges = tuple((pair[0][0], pair[-1][1]) for pair in pairs)
    return Block(reason, ranges)


def _ranges_of(selected: Set[str], keys: Iterable[str]) -> Ranges:
    runs = groupby(sorted({*keys, *selected}), selected.__contains__)
    names = (list(run) for is_selected, run in runs if is_selected)
    return tuple((run[0], run[-1]) for run in names)


def _fits(ranges: Ranges) -> bool:
    return len(ranges) == 1 or len(msgspec.json.encode(ranges)) <= BLOCK_BYTES
