"""The datacenter and the restore from which an archive descends.

A snapshot has these IDs after most of its records. The snapshot agent repeats them in
the gzip header's comment, so that retention and ``-latest`` read only the first bytes.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec

from pyconsul.entry_kinds.malformed import as_map
from pyconsul.state import identity
from pyconsul.state.commands import SYSTEM_METADATA
from pyconsul.state.snapshot import INDEX
from pyconsul.state.snapshot_inspect import Record
from pyconsul.types.kv.history import UndonePeriod

COMMENT_BYTES = 320
"""The length of the comment. Go's gzip reader, and so Consul, accepts up to 511."""


class Restore(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The last restore of a cluster."""

    id: str = msgspec.field(name="ID")
    index: int
    snapshot_index: int
    """The index of the restored snapshot, or the highest one that it can have had."""
    time: int | None = None
    """In Unix nanoseconds, if the leader recorded it."""


class Lineage(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """What the archives of one cluster share from one restore to the next."""

    datacenter_id: str = msgspec.field(name="DatacenterID")
    restore: Restore | None = None


def read_lineage(records: Iterable[Record]) -> Lineage | None:
    """Read all records of a snapshot; return ``None`` if it has no datacenter ID."""
    newest: dict[str, tuple[int, str]] = {}
    periods: dict[int, UndonePeriod] = {}
    for record in records:
        if record.number not in (INDEX, SYSTEM_METADATA):
            continue
        entry: Any = as_map(record.body)
        name, index = str(entry.get("Key")), entry.get("Value")
        if record.number == INDEX and isinstance(index, int):
            if period := identity.from_undone_record(name, index):
                periods[index] = period
            entry = identity.from_index_record(name, index) or {}
        if isinstance(written_at := entry.get("ModifyIndex"), int):
            key, version = str(entry.get("Key")), (written_at, str(entry.get("Value")))
            newest[key] = max(version, newest.get(key, version))
    if identity.DATACENTER_ID not in newest:
        return None
    restore = None
    if identity.RESTORE_ID in newest:
        index, restore_id = newest[identity.RESTORE_ID]
        period = periods.get(index)
        restore = Restore(
            id=restore_id,
            index=index,
            snapshot_index=period.snapshot_index if period else index - 1,
            time=period.restore_time if period else None,
        )
    return Lineage(datacenter_id=newest[identity.DATACENTER_ID][1], restore=restore)


def to_comment(lineage: Lineage | None) -> bytes:
    """Return a comment of ``COMMENT_BYTES`` bytes, which is blank without a lineage."""
    text = msgspec.json.encode(lineage) if lineage else b""
    return (text if len(text) <= COMMENT_BYTES else b"").ljust(COMMENT_BYTES)


def from_comment(comment: bytes) -> Lineage | None:
    """Return the lineage in a comment, or ``None`` if it has none."""
    try:
        return msgspec.json.decode(comment, type=Lineage)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
