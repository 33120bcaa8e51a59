"""Detect that the source of one-way replication was restored or replaced.

A key that is then missing might never have been deleted. The job cannot write a marker
at its source, so it compares what it reads with the values in its status key.
"""

from __future__ import annotations

import asyncio

import msgspec

from .store import Identity, Status, Store


class Position(msgspec.Struct, frozen=True):
    """Identifies a cluster and a point in its history."""

    index: int
    """The index of the whole KV store."""
    cluster: str
    identity: Identity | None


async def position_of(source: Store, *, stale: bool = False) -> Position:
    """Read the source's position. Call this after listing its keys."""
    return Position(
        *await asyncio.gather(
            source.kv_index(consistent=not stale),
            source.cluster(),
            source.identity(stale=stale),
        )
    )


def discontinuity(status: Status, now: Position) -> str:
    """Return why the source's history does not continue ``status``, or ``""``."""
    if not status.source_index:
        return ""
    old, new = status.identity, now.identity
    if old and new and old.datacenter_id and new.datacenter_id:
        is_other = old.datacenter_id != new.datacenter_id
    else:
        is_other = bool(status.cluster) and now.cluster != status.cluster
    # Consul has no IDs, and a leader of an earlier version does not replace them.
    if now.index < status.source_index:
        return (
            f"went back from index {status.source_index} to {now.index}: "
            "stale, restored, or another cluster"
        )
    if is_other:
        return "is a different cluster than before"
    if old and new and old.restore_id != new.restore_id:
        return "was restored from a snapshot"
    return ""
