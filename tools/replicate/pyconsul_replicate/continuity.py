"""Detect that the source of one-way replication was restored or replaced.

A key that is then missing might never have been deleted. The job cannot write a marker
at its source, so it compares what it reads with the values in its status key.
"""

from __future__ import annotations

import asyncio

import msgspec

from .history import restored_at
from .store import Status, Store


class Position(msgspec.Struct, frozen=True):
    """Identifies a cluster and a point in its history."""

    index: int
    """The index of the whole KV store."""
    cluster: str
    restored_at: float


async def position_of(source: Store, *, stale: bool = False) -> Position:
    """Read the source's position. Call this after listing its keys."""
    return Position(
        *await asyncio.gather(
            source.kv_index(consistent=not stale),
            source.cluster(),
            restored_at(source, stale=stale),
        )
    )


def discontinuity(status: Status, now: Position, prefix_index: int = 0) -> str:
    """Return why the source's history does not continue ``status``, or ``""``."""
    if not status.source_index:
        return ""
    if now.index < status.source_index:
        return (
            f"went back from index {status.source_index} to {now.index}: "
            "stale, restored, or another cluster"
        )
    if status.cluster and now.cluster != status.cluster:
        return "is a different cluster than before"
    if now.restored_at > status.restored_at:
        return "was restored from a snapshot"
    # A delete raises the prefix's index until its tombstone expires. Writes to other
    # prefixes do not, so they cannot conceal a restore.
    if 0 < prefix_index < status.newest:
        return (
            "has no record of the deletes: it was restored, or they are more than "
            "15 minutes old"
        )
    return ""
