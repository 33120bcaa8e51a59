"""Reading and writing of the Raft log's segment files, ``log/*.seg``.

Segments are preallocated with zeros, so torn writes are detectable and a sync writes no
file metadata. They are opened with ``O_DSYNC``, so a batch needs one system call, after
which the writer waits for the GIL only once.

One thread writes while other threads read. A single lock guards the segment list. It is
held during list updates and reads, but never during a sync.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import threading
from array import array
from collections.abc import Iterable
from pathlib import Path

from pyconsul.net.disk.records import (
    HEADER,
    HEADER_BYTES,
    HEADER_MAGIC,
    SegmentScan,
    encode_records,
    has_records,
    is_corruption,
    is_last_record,
    parse_record,
    scan_after_damage,
    scan_segment,
)
from pyconsul.net.disk.store import TEMPORARY_ERRORS, RecoveredState
from pyconsul.raft.messages import BARRIER, CONFIGURATION, NOOP, Entry, SnapshotMeta
from pyconsul.types.errors import CorruptLogError
from pyconsul_support.platform.files import (
    WRITE_THROUGH,
    flush_drive,
    open_descriptor,
    open_directory,
    sync_file,
)

_log = logging.getLogger(__name__)

SEGMENT_BYTES = 8 << 20
_RESERVE_SHARE = 256
"""The last 1/256 of a segment is reserved for the first entries of new leaders.

A restarted server serves reads only after it has committed them, also on a full disk.
"""
_ZEROS = bytes(1 << 20)
_OPEN_FLAGS = os.O_RDWR | WRITE_THROUGH
_SEGMENT_NAME = "{:020d}.seg"


class _Segment:
    __slots__ = ("end", "fd", "first", "offsets", "path", "size")

    def __init__(self, path: Path, fd: int, first: int, size: int) -> None:
        self.path = path
        self.fd = fd
        self.first = first
        self.size = size
        self.offsets = array("Q")
        self.end = HEADER_BYTES

    @property
    def last(self) -> int:
        return self.first + len(self.offsets) - 1


class LogSegments:
    """Stores the Raft log entries in segment files.

    ``directory`` is the agent's ``raft`` directory.
    """

    def __init__(
        self, directory: Path, segment_bytes: int, *, read_only: bool = False
    ) -> None:
        self._read_only = read_only
        self._directory = directory
        self._log_dir = directory / "log"
        self._segment_bytes = segment_bytes
        self._segments: list[_Segment] = []
        self._spare: _Segment | None = None
        self._spare_thread: threading.Thread | None = None
        self._lock = threading.Lock()
        self._next = 1
        self._log_dir_fd = -1
        """The log directory's file descriptor. It stays open so that syncing the
        directory cannot fail for lack of file descriptors.
        """
        self._has_partial_write = False

    def open(self, found: RecoveredState) -> None:
        """Open and verify the Raft log's segment files at startup.

        ``found`` is the record in which the caller collects what is on disk, and this
        method adds the contents of the log to it. The caller must first set
        ``found.snapshot`` to the newest valid snapshot. An incomplete write at the end
        of the log is truncated. Raise ``CorruptLogError`` if the log is damaged.
        """
        self._log_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._log_dir_fd = open_directory(self._log_dir)
        try:
            self._load(found)
        except BaseException:
            self.close()
            raise

    def _load(self, recovered: RecoveredState) -> None:
        snapshot = recovered.snapshot
        if snapshot is not None and not any(self._log_dir.glob("*.seg")):
            # A crash while installing the leader's snapshot also leaves this state.
            _log.warning(
                "raft: found a snapshot but no log; entries after the snapshot are "
                "lost: directory=%s index=%d",
                self._log_dir,
                snapshot.index,
            )
        self._scan(recovered)
        if snapshot is not None and self._segments:
            if recovered.first_index > snapshot.index + 1:
                raise self.corrupt(
                    self._segments[0].path,
                    0,
                    f"the log begins at {recovered.first_index}, but the newest valid "
                    f"snapshot ends at {snapshot.index}",
                )
            if recovered.last_index < snapshot.index or not _matches_snapshot(
                recovered, snapshot
            ):
                # The server crashed after installing a snapshot, before resetting the
                # log.
                self._drop_all()
        elif snapshot is None and recovered.first_index > 1:
            raise self.corrupt(
                self._segments[0].path,
                0,
                f"the log begins at {recovered.first_index} and there is no snapshot",
            )
        if snapshot is not None and not self._segments:
            recovered.first_index = snapshot.index + 1
            recovered.last_index = snapshot.index
            recovered.terms = []
            recovered.configurations = []
        self._next = recovered.last_index + 1
        if not self._segments and not self._read_only:
            self._segments.append(self._create(self._next))

    def read(self, first: int, last: int, max_bytes: int) -> list[Entry]:
        """Return entries ``first`` to ``last``, limited to about ``max_bytes``.

        Each segment is read with a single ``pread`` call.
        """
        entries: list[Entry] = []
        left = max_bytes
        with self._lock:
            for segment in self._segments:
                if segment.last < first or segment.first > last:
                    continue
                low = max(first, segment.first) - segment.first
                high = min(last, segment.last) - segment.first
                offsets = segment.offsets
                stop = low
                start_at = offsets[low]
                while stop < high and offsets[stop + 1] - start_at < left:
                    stop += 1
                end_at = (
                    offsets[stop + 1]
                    if stop < segment.last - segment.first
                    else (segment.end)
                )
                data = os.pread(segment.fd, end_at - start_at, start_at)
                for position in range(low, stop + 1):
                    record = parse_record(data, offsets[position] - start_at)
                    if record is None:
                        raise self.corrupt(
                            segment.path,
                            offsets[position],
                            f"entry {segment.first + position} cannot be read back",
                        )
                    entries.append(record[0])
                left -= len(data)
                if stop < high or left <= 0:
                    break
        return entries

    def bytes_since(self, index: int) -> int:
        """Return the on-disk size in bytes of the entries after ``index``."""
        total = 0
        with self._lock:
            for segment in self._segments:
                if segment.last > index and segment.offsets:
                    skip = max(index + 1 - segment.first, 0)
                    total += segment.end - segment.offsets[skip]
        return total

    def append(self, entries: list[Entry]) -> None:
        """Write log entries to disk and sync them.

        Existing entries at or after the index of ``entries[0]`` are deleted first.
        """
        if self._has_partial_write:
            self._zero_tail(self._segments[-1])
            self._has_partial_write = False
        first = entries[0].index
        if first < self._next:
            self._truncate_from(first)
        data, offsets = encode_records(entries)
        segment = self._segments[-1]
        free = segment.size - segment.end - len(data)
        reserve = self._segment_bytes // _RESERVE_SHARE
        if free < reserve and (free < 0 or not _has_leader_entry(entries)):
            segment = self._roll(first, len(data) + reserve)
        start = segment.end
        try:
            write_all(segment.fd, data, start)
            flush_drive(segment.fd)
        except OSError:
            # The retry can be a larger batch that goes to a new segment.
            self._has_partial_write = True
            raise
        with self._lock:
            segment.offsets.extend(array("Q", [start + o for o in offsets]))
            segment.end = start + len(data)
        self._next = entries[-1].index + 1

    def reset(self, index: int) -> None:
        """Delete all entries; the next entry will have index ``index + 1``."""
        self._drop_all()
        self._next = index + 1
        self._add_segment(self._create(self._next, self._take_spare()))

    def close(self) -> None:
        """Close the segment files. The writer thread must have stopped."""
        for segment in self._segments:
            os.close(segment.fd)
        self._segments.clear()
        spare = self._take_spare()
        if spare is not None:
            os.close(spare.fd)
            spare.path.unlink(missing_ok=True)
        if self._log_dir_fd >= 0:
            os.close(self._log_dir_fd)
            self._log_dir_fd = -1

    def corrupt(self, path: Path, offset: int, what: str) -> CorruptLogError:
        """Return a ``CorruptLogError`` for a damaged log file, with recovery steps.

        ``what`` describes the damage that was found at byte ``offset`` of the file.
        """
        return CorruptLogError(
            f"raft: the log is damaged: {path} at offset {offset}: {what}. Nothing "
            "was changed. To recover: if the other servers have a leader, move "
            f"{self._directory} away and restart this server, which will rejoin and "
            "replicate their state. If this is the only server, move it away, start "
            "the server, and restore the latest backup with 'snapshot restore'."
        )

    def _scan(self, recovered: RecoveredState) -> None:
        for leftover in self._log_dir.glob("*.tmp"):
            self._delete(leftover)
        paths = sorted(self._log_dir.glob("*.seg"))
        # Empty trailing segments were preallocated and can be deleted.
        while paths and not has_records(paths[-1].read_bytes()):
            if len(paths) == 1 or not _is_zero_after_header(paths[-1]):
                break
            self._delete(paths.pop())
        for position, path in enumerate(paths):
            self._open_segment(path, paths[position + 1 :], recovered)

    def _open_segment(
        self, path: Path, later: list[Path], recovered: RecoveredState
    ) -> None:
        """Load the records of one Raft log segment file at startup.

        Their indexes and terms are added to ``recovered``, which collects what is on
        disk. If the file is damaged, only the records after the damage are loaded.
        ``later`` lists the segment files that follow this file.
        """
        data = path.read_bytes()
        scan = self._valid_records(path, data, later, recovered)
        if scan is None:
            self._delete(path)  # The snapshot covers the whole segment.
            return
        fd = open_descriptor(path, os.O_RDONLY if self._read_only else _OPEN_FLAGS)
        segment = _Segment(path, fd, scan.first, len(data))
        segment.offsets, segment.end = scan.offsets, scan.end
        dirty = len(data.rstrip(b"\0")) > scan.end
        needs_repair = dirty or len(data) < self._segment_bytes
        if not later and needs_repair and not self._read_only:
            if dirty:
                _log.warning(
                    "raft: truncated a torn write at the end of the log: file=%s "
                    "offset=%d index=%d",
                    path,
                    scan.end,
                    segment.last + 1,
                )
            self._zero_tail(segment)
        self._segments.append(segment)
        if not later:
            sync_file(fd)  # A killed process can leave records in the page cache.
        if len(self._segments) == 1:
            recovered.first_index = scan.first
        for index, term, kind in scan.entries:
            if not recovered.terms or recovered.terms[-1][1] != term:
                recovered.terms.append((index, term))
            if kind == CONFIGURATION:
                record = parse_record(data, scan.offsets[index - scan.first])
                assert record is not None
                recovered.configurations.append((index, record[0].data))
        recovered.last_index = segment.last

    def _valid_records(
        self, path: Path, data: bytes, later: list[Path], recovered: RecoveredState
    ) -> SegmentScan | None:
        """Return the last unbroken sequence of valid records in a log segment file.

        ``data`` is the file's content, and ``later`` lists the segment files that
        follow it. ``recovered`` is the Raft state loaded so far, which includes the
        newest snapshot.

        Return ``None`` if the file has no usable records. Raise ``CorruptLogError`` if
        the file is damaged and the snapshot does not cover the lost entries.
        """
        expected = self._segments[-1].last + 1 if self._segments else None
        first = self._first_index(path, data)
        if first is None:
            self._skip_damage(path, 0, "the file's header is damaged", later, recovered)
            return None
        if expected is not None and first != expected:
            what = f"entry {expected} is missing; this file begins at {first}"
            self._skip_damage(path, 0, what, first, recovered)
        scan = scan_segment(data, first)
        while True:
            bad = scan.first + len(scan.offsets)
            is_torn = not later or _first_of(later[0]) == bad
            if is_torn and not is_corruption(data, scan.end, bad):
                return scan
            behind = scan_after_damage(data, scan.end)
            what = f"entry {bad} is damaged or missing, but later entries exist"
            resumes_at = behind.first if behind else later
            if behind is None and not later:
                what = f"entry {bad} was completely written, but is damaged"
                if is_last_record(data, scan.end):
                    resumes_at = bad + 1
            self._skip_damage(path, scan.end, what, resumes_at, recovered)
            if behind is None:
                return None
            scan = behind

    def _skip_damage(
        self,
        path: Path,
        offset: int,
        what: str,
        resumes_at: int | list[Path],
        recovered: RecoveredState,
    ) -> None:
        """Recover from a damaged Raft log record by discarding the log before it.

        This is possible only if the newest snapshot (``found.snapshot``) covers the
        lost entries. Otherwise ``CorruptLogError`` is raised.

        ``what`` describes the damage for the warning or error message. ``resumes_at``
        is the first valid log index after the damage. It can also be the list of later
        segment files, and the index is then taken from the first file.
        """
        if not isinstance(resumes_at, int):
            resumes_at = _first_of(resumes_at[0]) if resumes_at else 0
        snapshot = recovered.snapshot
        if snapshot is None or not 0 < resumes_at <= snapshot.index + 1:
            raise self.corrupt(path, offset, what)
        _log.warning(
            "raft: the log is damaged, but the snapshot covers the lost entries: "
            "file=%s offset=%d error=%s",
            path,
            offset,
            what,
        )
        self._drop_all()
        recovered.terms, recovered.configurations = [], []

    def _first_index(self, path: Path, data: bytes) -> int | None:
        if len(data) >= HEADER_BYTES:
            magic, first = HEADER.unpack_from(data)
            if magic == HEADER_MAGIC and path.name == _SEGMENT_NAME.format(first):
                return first
        return None

    def _roll(self, first: int, needed: int) -> _Segment:
        """Start a new segment file whose first log index is ``first``.

        The file is made large enough for ``needed`` bytes, so that a batch of entries
        never spans two segments.
        """
        spare = self._take_spare()
        size = max(self._segment_bytes, HEADER_BYTES + needed)
        if spare is not None and size > spare.size:
            os.close(spare.fd)
            spare.path.unlink()
            spare = None
        segment = self._create(first, spare, size)
        if not self._segments[-1].offsets:
            empty = self._segments[-1]
            with self._lock:
                self._segments.pop()
            os.close(empty.fd)
            if empty.path != segment.path:
                empty.path.unlink()
        self._add_segment(segment)
        return segment

    def _add_segment(self, segment: _Segment) -> None:
        with self._lock:
            self._segments.append(segment)

    def _create(
        self, first: int, spare: _Segment | None = None, size: int = 0
    ) -> _Segment:
        if spare is None:
            spare = self._allocate(size or self._segment_bytes)
        path = self._log_dir / _SEGMENT_NAME.format(first)
        try:
            write_all(spare.fd, HEADER.pack(HEADER_MAGIC, first), 0)
            sync_file(spare.fd)
            spare.path.rename(path)
            sync_file(self._log_dir_fd)
        except OSError:
            os.close(spare.fd)
            spare.path.unlink(missing_ok=True)
            raise
        return _Segment(path, spare.fd, first, spare.size)

    def _allocate(self, size: int) -> _Segment:
        path = self._log_dir / "next.tmp"
        fd = open_descriptor(path, _OPEN_FLAGS | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            _write_zeros(fd, 0, size)
            sync_file(fd)
        except OSError:
            os.close(fd)
            path.unlink(missing_ok=True)
            raise
        return _Segment(path, fd, 0, size)

    def prepare_spare(self) -> None:
        """Preallocate the next segment in a thread if the current one is half full."""
        segment = self._segments[-1]
        if (
            self._spare is None
            and self._spare_thread is None
            and segment.end * 2 >= segment.size
        ):
            thread = threading.Thread(
                target=self._make_spare, name="raft-log-spare", daemon=True
            )
            # If no thread can be started, ``_roll`` allocates the segment itself.
            with contextlib.suppress(RuntimeError):
                thread.start()
                self._spare_thread = thread

    def _make_spare(self) -> None:
        try:
            self._spare = self._allocate(self._segment_bytes)
        except OSError as error:
            _log.warning(
                "raft: cannot preallocate the next log segment: error=%s", error
            )

    def _take_spare(self) -> _Segment | None:
        if self._spare_thread is not None:
            self._spare_thread.join()
            self._spare_thread = None
        spare, self._spare = self._spare, None
        return spare

    def _truncate_from(self, index: int) -> None:
        while len(self._segments) > 1 and self._segments[-1].first >= index:
            with self._lock:
                segment = self._segments.pop()
            os.close(segment.fd)
            segment.path.unlink()
            sync_file(self._log_dir_fd)
        segment = self._segments[-1]
        keep = index - segment.first
        if keep < 0:
            raise OSError(errno.EINVAL, f"entry {index} was compacted away")
        if keep < len(segment.offsets):
            with self._lock:
                segment.end = segment.offsets[keep]
                del segment.offsets[keep:]
            self._zero_tail(segment)

    def _zero_tail(self, segment: _Segment) -> None:
        """Atomically and durably zero everything after the segment's last record."""
        segment.size = max(self._segment_bytes, segment.end)
        os.ftruncate(segment.fd, segment.end)
        os.ftruncate(segment.fd, segment.size)
        try:  # Truncation has released the preallocated blocks.
            _write_zeros(segment.fd, segment.end, segment.size)
        except OSError as error:
            if error.errno not in TEMPORARY_ERRORS:
                raise
        sync_file(segment.fd)

    def delete_before(self, first_kept: int) -> None:
        """Delete the segments whose entries all precede ``first_kept``."""
        while len(self._segments) > 1 and self._segments[0].last < first_kept:
            with self._lock:
                segment = self._segments.pop(0)
            os.close(segment.fd)
            segment.path.unlink()
        sync_file(self._log_dir_fd)

    def _drop_all(self) -> None:
        with self._lock:
            dropped, self._segments = self._segments, []
        # Delete the newest first, so that a crash leaves a log without gaps.
        for segment in reversed(dropped):
            os.close(segment.fd)
            self._delete(segment.path)
        sync_file(self._log_dir_fd)

    def _delete(self, path: Path) -> None:
        if not self._read_only:
            path.unlink()


def write_segments(directory: Path, first: int, entries: Iterable[Entry]) -> None:
    """Create a log directory whose entries begin at ``first``. The caller syncs it."""

    def write(index: int, records: bytearray) -> None:
        path = directory / _SEGMENT_NAME.format(index)
        with open(open_descriptor(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            file.write(HEADER.pack(HEADER_MAGIC, index))
            file.write(records)

    directory.mkdir(mode=0o700)
    records = bytearray()
    for entry in entries:
        # Each entry is its own batch, so that damage never looks like a torn write.
        record = encode_records((entry,))[0]
        if records and HEADER_BYTES + len(records) + len(record) > SEGMENT_BYTES:
            write(first, records)
            first, records = entry.index, bytearray()
        records += record
    write(first, records)


def write_all(fd: int, data: bytes, at: int) -> None:
    """Write all of ``data`` at offset ``at``; raise ``OSError`` on failure."""
    written = os.pwrite(fd, data, at)
    while written < len(data):
        more = os.pwrite(fd, memoryview(data)[written:], at + written)
        if more == 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        written += more


def _write_zeros(fd: int, start: int, end: int) -> None:
    for at in range(start, end, len(_ZEROS)):
        write_all(fd, _ZEROS[: end - at], at)


def _has_leader_entry(entries: list[Entry]) -> bool:
    return any(entry.type in (NOOP, BARRIER) for entry in entries)


def _matches_snapshot(recovered: RecoveredState, snapshot: SnapshotMeta) -> bool:
    if snapshot.index < recovered.first_index:
        return True
    terms = [term for first, term in recovered.terms if first <= snapshot.index]
    return terms[-1] == snapshot.term


def _first_of(path: Path) -> int:
    return int(path.stem)


def _is_zero_after_header(path: Path) -> bool:
    return len(path.read_bytes().rstrip(b"\0")) <= HEADER_BYTES
