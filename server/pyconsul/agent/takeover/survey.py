"""Read and verify all that an import needs from Consul, without writing anything."""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from pyconsul.agent.cluster.way_back import TAKEN_OVER_FILE
from pyconsul.agent.takeover.applicability import Applicability
from pyconsul.agent.takeover.conversion import (
    LOG,
    SNAPSHOTS,
    Conversion,
)
from pyconsul.agent.takeover.two_logs import Choice, Newer, compare_logs
from pyconsul.net.consul_store import log as consul_log
from pyconsul.net.consul_store import snapshots
from pyconsul.net.consul_store.errors import DamagedError, StoreError, UnsupportedError
from pyconsul.net.disk.hard_state import read_hard_state
from pyconsul.net.disk.records import record_size
from pyconsul.raft.codec import decode_configuration
from pyconsul.raft.messages import (
    CONFIGURATION,
    Configuration,
    ConfigurationError,
    Entry,
    HardState,
    SnapshotMeta,
)
from pyconsul_support.platform.files import lock, open_descriptor
from pyconsul_support.system import file_types

UNKNOWN_CANDIDATE = "address:"
"""The prefix of a vote whose address has no known ID. It matches no candidate."""
_NO_SNAPSHOT = SnapshotMeta(index=0, term=0)

Progress = Callable[[str, int], None]
"""Receives the name of a step, and the number of bytes that it has just processed."""


class ConsulRunningError(StoreError):
    """Another process holds the lock on Consul's log."""


@dataclass
class Survey:
    """What a ``raft`` directory of Consul contains."""

    snapshot: snapshots.ConsulSnapshot | None = None
    sha256: str = ""
    hard_state: HardState = field(default_factory=HardState)
    entries: int = 0
    log_bytes: int = 0

    @property
    def base(self) -> SnapshotMeta:
        """The point after which the log is imported."""
        return self.snapshot.meta if self.snapshot else _NO_SNAPSHOT

    @property
    def needed_bytes(self) -> int:
        """The disk space for the new log and for the server's next snapshot."""
        return self.log_bytes + (self.snapshot.size if self.snapshot else 0)


def find_consul_data(directory: Path, choice: Choice | None = None) -> Path | None:
    """Return the log, or else the snapshot, that a server would import at its start.

    ``choice`` is the result of ``compare_logs``, if the caller already has it.
    Raises ``StoreError`` if it is unclear which program's log is current.
    """
    conversion = Conversion(directory)
    path = consul_log.log_path(directory)
    if conversion.has_own_log:
        choice = choice or compare_logs(directory)
        if choice is None:
            return None
        if choice.newer is Newer.UNKNOWN and file_types.exists(
            directory / TAKEN_OVER_FILE
        ):
            raise StoreError(
                f"{path} was written after pyconsul took over this directory, so "
                f"{directory / LOG} might be stale, and {choice.reason}. Move the one "
                "that is out of date out of the directory"
            )
        return path if choice.newer is Newer.CONSUL else None
    if conversion.has_guard:
        conversion.check_resumable()
        return None
    if path is None and (newest := snapshots.newest_directory(directory / SNAPSHOTS)):
        return newest if snapshots.is_consul_snapshot(newest) else None
    return path


def lock_consul(directory: Path, closing: contextlib.ExitStack) -> None:
    """Take the locks that a running Consul holds; raises ``ConsulRunningError``."""
    for name in (consul_log.BOLT_FILE, consul_log.WAL_META_FILE):
        if not file_types.exists(path := directory / name):
            continue
        # NFS grants an exclusive lock only on a file that is open for writing.
        flags = os.O_RDWR if os.access(path, os.W_OK) else os.O_RDONLY
        closing.callback(os.close, descriptor := open_descriptor(path, flags))
        try:
            lock(descriptor)
        except BlockingIOError:
            raise ConsulRunningError(
                f"Consul is still running, because {path} is locked: stop it first"
            ) from None


def survey(directory: Path, progress: Progress = lambda _step, _size: None) -> Survey:
    """Verify Consul's data and the disk space; raises ``StoreError`` or ``OSError``."""
    found = Survey()
    vote = consul_log.read_vote(directory)
    with contextlib.closing(Applicability()) as applicability:
        if newest := snapshots.newest_directory(directory / SNAPSHOTS, skip_own=True):
            found.snapshot = snapshots.open_snapshot(newest)
            found.sha256 = _check_snapshot(found.snapshot, applicability, progress)
        last_term, members = found.base.term, found.base.configuration
        for entry in entries_after(directory, found.base):
            applicability.check_entry(entry)
            if entry.type == CONFIGURATION:
                members = _decode_members(entry)
            size = record_size(len(entry.data) + len(entry.extensions) + 2)
            found.entries, found.log_bytes = found.entries + 1, found.log_bytes + size
            last_term = entry.term
            progress("verifying the log", size)
    if any(peer.id == peer.address for peer in members.servers):
        raise UnsupportedError(
            "the servers use Raft protocol 2: set raft_protocol = 3 in Consul"
        )
    found.hard_state = _with_own_vote(directory, _hard_state(vote, last_term, members))
    Conversion(directory).check_possible(found.needed_bytes)
    return found


def entries_after(directory: Path, base: SnapshotMeta) -> Iterator[Entry]:
    """Yield all entries after a snapshot; raises ``DamagedError`` at a gap."""
    expected, term, is_superseded = base.index + 1, base.term, False
    for entry in consul_log.read_entries(directory, expected):
        # A follower can keep an old leader's entries when it installs a snapshot. They
        # were never committed, because their term is before that of a committed entry.
        if entry.term < base.term and expected == base.index + 1:
            is_superseded = True
            continue
        if entry.index != expected or is_superseded:
            raise DamagedError(f"log entry {expected} is missing in {directory}")
        if entry.term < term:
            raise DamagedError(f"log entry {expected} in {directory} has a wrong term")
        expected, term = expected + 1, entry.term
        yield entry


def _check_snapshot(
    snapshot: snapshots.ConsulSnapshot, applicability: Applicability, progress: Progress
) -> str:
    """Verify a snapshot, and return its SHA-256."""
    digest = hashlib.sha256()

    def chunks() -> Iterator[bytes]:
        for chunk in snapshot.chunks():
            digest.update(chunk)
            progress("verifying the snapshot", len(chunk))
            yield chunk

    state = chunks()
    try:
        applicability.check_snapshot(state)
    except FileNotFoundError:
        raise DamagedError(f"{snapshot.path} is missing") from None
    except UnsupportedError:
        for _ in state:  # A wrong checksum is the better explanation.
            pass
        raise
    return digest.hexdigest()


def _decode_members(entry: Entry) -> Configuration:
    try:
        return decode_configuration(entry.data)
    except ConfigurationError as error:
        raise DamagedError(f"log entry {entry.index} is invalid: {error}") from None


def latest_vote(directory: Path) -> HardState:
    """Return the term and vote for pyconsul's log, if Consul has also run here."""
    vote = consul_log.read_vote(directory)
    return _with_own_vote(directory, _hard_state(vote, 0, Configuration()))


def _with_own_vote(directory: Path, consul: HardState) -> HardState:
    """Return the later vote of the two programs, so that none is cast twice."""
    try:
        own = read_hard_state(directory)
    except ValueError:
        return consul
    return max(own, consul, key=lambda state: (state.term, bool(state.vote)))


def _hard_state(
    vote: consul_log.Vote, last_term: int, members: Configuration
) -> HardState:
    if vote.term < last_term:  # The vote is lost, so the server must not vote again.
        return HardState(term=last_term, vote=UNKNOWN_CANDIDATE)
    if vote.address is None:
        return HardState(term=vote.term)
    ids = (peer.id for peer in members.servers if peer.address == vote.address)
    return HardState(term=vote.term, vote=next(ids, UNKNOWN_CANDIDATE + vote.address))
