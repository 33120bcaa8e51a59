"""Choose between pyconsul's log and Consul's log in one ``raft`` directory.

Consul ignores ``raft/log``, so it writes a second log if someone starts it there.
"""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from pyconsul.agent.cluster.way_back import read_applied
from pyconsul.agent.takeover.conversion import LOG, SNAPSHOTS, Conversion
from pyconsul.net.consul_store import log as consul_log
from pyconsul.net.consul_store import snapshots
from pyconsul.net.consul_store.errors import StoreError
from pyconsul.net.disk.store import RecoveredState
from pyconsul.net.disk.writer import DiskStore
from pyconsul.raft.messages import COMMAND, Entry
from pyconsul.types.errors import CorruptLogError
from pyconsul_support.system import file_types

_READ_BYTES = 1 << 20


class Newer(enum.Enum):
    """The program whose log is more up to date. pyconsul wins a tie."""

    CONSUL = enum.auto()
    PYCONSUL = enum.auto()
    UNKNOWN = enum.auto()
    """A log cannot be read, or the logs do not have the same history."""


class Choice(NamedTuple):
    """The result of the comparison, and its reason for the operator."""

    newer: Newer
    reason: str


class _Position(NamedTuple):
    """A place in a log. The order of these tuples is Raft's rule (paper, 5.4.1)."""

    term: int = 0
    last: int = 0

    def __str__(self) -> str:
        return f"index {self.last} in term {self.term}"


def compare_logs(directory: Path) -> Choice | None:
    """Compare the two logs without writing. Return ``None`` unless both exist."""
    conversion = Conversion(directory)
    if not conversion.has_own_log or conversion.has_guard:
        return None
    if (path := consul_log.log_path(directory)) is None:
        return None
    try:
        with contextlib.closing(DiskStore(directory, read_only=True)) as store:
            return _compare(store, path)
    except (StoreError, CorruptLogError, OSError) as error:
        return Choice(Newer.UNKNOWN, f"a log cannot be read ({error})")


def _compare(store: DiskStore, path: Path) -> Choice:
    directory, found = store.directory, store.open()
    own, committed = _own_positions(directory, found)
    consul = _Position()
    if newest := snapshots.newest_directory(directory / SNAPSHOTS, skip_own=True):
        meta = snapshots.open_snapshot(newest).meta
        consul = _Position(meta.term, meta.index)
    # Terms of different clusters cannot be compared. Consul bootstraps a new, empty
    # cluster if it starts on all servers together, and that log must never win.
    has_own_end = own == _Position()
    for theirs, ours in _paired(store, found):
        consul = max(consul, position := _Position(theirs.term, theirs.index))
        has_own_end |= position == own
        if ours is not None and _contradict(ours, theirs, committed):
            reason = f"the logs have different histories at index {ours.index}"
            return Choice(Newer.UNKNOWN, reason)
    ends = f"Consul's log ends at {consul}, and pyconsul's at {own}"
    if consul <= own:
        return Choice(Newer.PYCONSUL, ends)
    if consul.last < committed:
        reason = f"Consul's log lacks the committed entry {committed}"
        return Choice(Newer.UNKNOWN, reason)
    # Earlier releases ignored Consul's log, and might have served writes since then.
    if not has_own_end and _written_at(directory / LOG) > _written_at(path):
        return Choice(Newer.UNKNOWN, f"{ends}, but pyconsul's was written later")
    return Choice(Newer.CONSUL, ends)


def _own_positions(directory: Path, found: RecoveredState) -> tuple[_Position, int]:
    """Return the end of pyconsul's log, and the last index known to be committed."""
    meta = found.snapshot
    base = _Position(meta.term, meta.index) if meta else _Position()
    end = _Position(found.terms[-1][1], found.last_index) if found.terms else base
    return end, max(base.last, min(read_applied(directory)[0], end.last))


def _paired(
    store: DiskStore, found: RecoveredState
) -> Iterator[tuple[Entry, Entry | None]]:
    """Yield each of Consul's entries, with pyconsul's entry at the same index."""
    batch: dict[int, Entry] = {}
    for entry in consul_log.read_entries(store.directory, 1):
        index = entry.index
        if index not in batch and found.first_index <= index <= found.last_index:
            entries = store.read(index, found.last_index, _READ_BYTES)
            batch = {one.index: one for one in entries}
        yield entry, batch.get(index)


def _contradict(ours: Entry, theirs: Entry, committed: int) -> bool:
    """Return whether one cluster cannot have written both entries at one index."""
    if ours.term != theirs.term:
        # Every later leader has a committed entry. An earlier leader might lack it.
        return ours.index <= committed and theirs.term > ours.term
    # Servers encode their first members separately, and a hand-back writes a no-op.
    return ours.type == theirs.type == COMMAND and ours.data != theirs.data


def _written_at(store: Path) -> float:
    files = store.iterdir() if file_types.is_dir(store) else [store]
    return max((file.stat().st_mtime for file in files), default=0.0)
