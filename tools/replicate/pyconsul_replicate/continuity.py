"""Detect that the source of one-way replication was restored or replaced.

A key that is then missing might never have been deleted. The job cannot write a marker
at its source, so it compares what it reads with the values in its status key.

A source without restore IDs, such as Consul, offers weaker evidence: the index of the
prefix, and in early versions of pyconsul the change history.
"""

from __future__ import annotations

import asyncio

import msgspec

from .history import restored_at
from .store import Identity, Status, Store

TOMBSTONE_S = 15 * 60.0
"""A server keeps the index of a deleted key for at least this long (observed)."""
REFRESH_S = 60.0
"""A stopping job does not rewrite a ``Status.seen_at`` that is newer than this."""


class Position(msgspec.Struct, frozen=True):
    """Identifies a cluster and a point in its history."""

    index: int
    """The index of the whole KV store."""
    cluster: str
    identity: Identity | None
    restored_at: float | None = None


async def position_of(source: Store, *, stale: bool = False) -> Position:
    """Read the source's position. Call this after listing its keys."""
    index, cluster, identity = await asyncio.gather(
        source.kv_index(consistent=not stale),
        source.cluster(),
        source.identity(stale=stale),
    )
    restored = None if identity else await restored_at(source, stale=stale)
    return Position(index, cluster, identity, restored)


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
    if status.restored_at is not None and (now.restored_at or 0) > status.restored_at:
        return "was restored from a snapshot"
    return ""


def newest_key_age(
    now: float, seen_at: float | None, passed_at: float, watched_until: float
) -> float:
    """Return the seconds since the source was last known to have its newest key.

    The Unix times come from the status key, the last pass and the running watch.
    """
    # Version 0.4 stored no time, and took every fall for a restore.
    return now - max(now if seen_at is None else seen_at, passed_at, watched_until)


def missing_tombstone(status: Status, prefix_index: int, age_s: float) -> str:
    """Return why the prefix's index shows a restore, or ``""``.

    A delete raises that index until its tombstone expires, and writes to other prefixes
    cannot conceal its fall. The newest key still existed ``age_s`` seconds ago.
    """
    if 0 < prefix_index < status.newest and age_s < TOMBSTONE_S:
        return "has no record of the deletes, so it was restored"
    return ""
