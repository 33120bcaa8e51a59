"""Choose the archive that was stored last, without trusting the writer's clock."""

from __future__ import annotations

import time

from pyconsul.backup.errors import BackupError
from pyconsul.backup.inventory import StoredArchive
from pyconsul.backup.status import timestamp

CLOCK_SKEW_S = 300.0
"""Seconds by which the writer's clock can be ahead without being reported."""
_UNITS = ("d", 86400), ("h", 3600), ("m", 60), ("s", 1)
_ADVICE = "name the archive that you want instead of using -latest"


def describe_age(archive: StoredArchive) -> str:
    """Say when an archive was taken, and how old it is."""
    if archive.taken_at is None:
        return "age unknown"
    if (age := time.time() - archive.taken_at) < -CLOCK_SKEW_S:
        return f"dated {_span(-age)} in the future; a clock is wrong"
    return f"taken at {timestamp(archive.taken_at)}, {_span(max(age, 0))} ago"


def choose(stored: list[StoredArchive]) -> StoredArchive:
    """Return the latest of some archives, which are ordered by ID.

    Raises BackupError if the IDs, Raft indexes and lineages leave the choice uncertain.
    """
    dated = [archive for archive in stored if archive.taken_at] or stored
    horizon = time.time() + CLOCK_SKEW_S
    past = [archive for archive in dated if (archive.taken_at or 0) <= horizon]
    latest = past[-1] if past else None
    for archive in dated[len(past) :]:
        # The name is certainly wrong, so only the Raft index can decide.
        if latest is None or archive.servers.isdisjoint(latest.servers):
            raise BackupError(f"{archive.name} is {describe_age(archive)}; {_ADVICE}")
        if archive.follows(latest):
            latest = archive
    assert latest is not None
    if not latest.index:  # It is damaged or needs a key, which reading it will report.
        return latest
    restored_at = _restored_at(latest, dated)
    for archive in reversed(past):
        if archive.id >= restored_at and not latest.continues(archive):
            raise BackupError(f"{_conflict(latest, archive)}; {_ADVICE}")
    return latest


def _restored_at(latest: StoredArchive, stored: list[StoredArchive]) -> int:
    """Return the time of the restore that made all earlier archives obsolete, or 0."""
    if latest.lineage is None or (restore := latest.lineage.restore) is None:
        return 0
    first = min(archive.id for archive in stored if archive.lineage == latest.lineage)
    return min(first, restore.time or first)


def _conflict(latest: StoredArchive, other: StoredArchive) -> str:
    if other.index > latest.index:
        return (
            f"{latest.name} has the highest ID, but a lower Raft index "
            f"({latest.index}) than {other.name} ({other.index}), so a clock was "
            "wrong, the cluster has lost its data, or two clusters share the "
            "destination"
        )
    return (
        f"{latest.name} has the highest ID, but {other.name} has another datacenter ID "
        "or restore ID, so the cluster has lost its data, or two clusters share the "
        "destination"
    )


def _span(seconds: float) -> str:
    """Format a duration with its two largest units, as in ``3d 4h``."""
    parts: list[str] = []
    for unit, size in _UNITS:
        count, seconds = divmod(seconds, size)
        if count or parts:
            parts.append(f"{count:.0f}{unit}")
    return " ".join(parts[:2]) or "0s"
