"""The durable Raft store, which writes the log from a dedicated thread.

Its directory holds ``log/*.seg`` (``segments.py``), ``state`` (``hard_state.py``) and
``snapshots/`` (``snapshots.py``). Writes submitted during a sync form the next batch. A
lack of disk space or file descriptors is treated as a slow disk: the writer reports it
through ``on_full`` and retries until the write succeeds.

``open()`` and the writer thread can block. ``submit`` and ``read`` are meant to be
called from the event loop.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from queue import Empty, SimpleQueue

import msgspec

from pyconsul.lib.operations import Operation
from pyconsul.net.disk.hard_state import (
    STATE_FILE,
    read_hard_state,
    reserve_hard_state,
    write_hard_state,
)
from pyconsul.net.disk.segments import SEGMENT_BYTES, LogSegments
from pyconsul.net.disk.snapshots import SnapshotFiles, Snapshots
from pyconsul.net.disk.store import (
    RETRY_S,
    TEMPORARY_ERRORS,
    DoneCallback,
    RecoveredState,
)
from pyconsul.raft.messages import Entry, HardState
from pyconsul_support.platform.host import raise_thread_priority

_log = logging.getLogger(__name__)
_REALTIME_OFF = "performance.raft_realtime_priority is false"


class _Job(msgspec.Struct):
    hard_state: HardState | None
    entries: Sequence[Entry]
    done: DoneCallback | None
    reset_to: int | None = None
    compact_to: int | None = None


class DiskStore:
    """A file-based ``LogStore``; ``directory`` is the agent's ``raft`` directory."""

    durable = True

    def __init__(
        self,
        directory: Path,
        segment_bytes: int = SEGMENT_BYTES,
        *,
        realtime: bool = True,
        read_only: bool = False,
    ) -> None:
        """Create the store; ``realtime`` requests real-time priority for its thread.

        With ``read_only``, ``open`` returns the same state but repairs no file.
        """
        self._read_only = read_only
        self._realtime = realtime
        self.directory = directory
        self._snapshots = SnapshotFiles(directory / "snapshots", read_only=read_only)
        self.snapshots: Snapshots = self._snapshots
        self._files = LogSegments(directory, segment_bytes, read_only=read_only)
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._error: OSError | None = None
        self._full_callback: DoneCallback | None = None
        self._writes = Operation(
            "raft-log-write",
            "raft: cannot write the log, will retry",
            lifetime="owner",
            log=_log,
            level=logging.ERROR,
            reveals="",
        )

    def open(self) -> RecoveredState:
        """Verify and return the stored Raft state, and start the writer thread.

        An incomplete write at the end of the log is truncated.
        """
        recovered = RecoveredState(hard_state=self._load_state())
        recovered.snapshot = self.snapshots.newest()
        self._files.open(recovered)
        if self._read_only:
            return recovered
        reserve_hard_state(self.directory)
        self._thread = threading.Thread(
            target=self._write_loop, name="raft-log", daemon=True
        )
        self._thread.start()
        return recovered

    # --- for the event loop -----------------------------------------------------

    def submit(
        self, hard_state: HardState | None, entries: Sequence[Entry], done: DoneCallback
    ) -> None:
        """Queue the hard state and entries for writing.

        The writer thread then calls ``done`` with the error, or with ``None`` on
        success.
        """
        self._jobs.put(_Job(hard_state, entries, done))

    def on_full(self, callback: DoneCallback) -> None:
        """Register a callback for when disk space or file descriptors run out.

        The callback receives the error, and later ``None`` once a write succeeds again.
        """
        self._full_callback = callback

    def reset(self, index: int, done: DoneCallback) -> None:
        """Queue the deletion of the whole log; the next entry is ``index + 1``."""
        self._jobs.put(_Job(None, (), done, reset_to=index))

    def compact(self, first_kept: int) -> None:
        """Queue the deletion of the segments before ``first_kept``."""
        self._jobs.put(_Job(None, (), None, compact_to=first_kept))

    def read(self, first: int, last: int, max_bytes: int) -> list[Entry]:
        """Read entries ``first`` to ``last`` from disk, up to about ``max_bytes``."""
        return self._files.read(first, last, max_bytes)

    def bytes_since(self, index: int) -> int:
        """Return the on-disk size in bytes of the entries after ``index``."""
        return self._files.bytes_since(index)

    def close(self) -> None:
        """Finish the queued writes, stop the writer thread and close the files."""
        if self._thread is not None:
            self._jobs.put(None)
            self._thread.join()
            self._thread = None
        self._files.close()

    # --- the writer thread ----------------------------------------------------------

    def _write_loop(self) -> None:
        # This thread runs for only microseconds between syncs. At normal priority on a
        # busy machine, it would wait ten times as long for a CPU as for the disk.
        reason = raise_thread_priority() if self._realtime else _REALTIME_OFF
        if reason:
            _log.info('raft: log writer started: priority=normal reason="%s"', reason)
        else:
            _log.info("raft: log writer started: priority=real-time")
        jobs = self._jobs
        closing = False
        while not closing:
            batch = [jobs.get()]
            while not jobs.empty():
                batch.append(jobs.get())
            work = [job for job in batch if job is not None]
            closing = len(work) < len(batch)
            try:
                if self._error is None and not self._write_with_retry(work, closing):
                    closing = True
            except OSError as error:
                self._error = error
                _log.error("raft: the log cannot be written: error=%s", error)
            except Exception as error:
                # If this thread ended, Raft would wait for it indefinitely.
                self._error = OSError(f"internal error: {error!r}")
                _log.exception("raft: the log cannot be written")
            for job in work:
                if job.done is not None:
                    job.done(self._error)
            if self._error is None and not closing:
                self._files.prepare_spare()

    def _write_with_retry(self, work: list[_Job], closing: bool) -> bool:
        """Perform the queued log writes in ``work``, retrying while the disk is full.

        A lack of file descriptors is retried in the same way. Writes that are submitted
        between attempts are added to ``work`` and also performed. If ``closing`` is
        true, the store is shutting down and there is no retry. Return whether the
        writes succeeded before the store was closed.
        """
        left = [*work]
        reported = False
        while True:
            try:
                self._write(left)
                break
            except OSError as error:
                if error.errno not in TEMPORARY_ERRORS:
                    raise
                self._writes.failed(error)
                if not reported:
                    reported = True
                    if self._full_callback is not None:
                        self._full_callback(error)
                if closing or not self._wait_for_space(work, left):
                    self._error = error
                    return False
        if reported:
            self._writes.succeeded()
            _log.warning("raft: the log can be written again")
            if self._full_callback is not None:
                self._full_callback(None)
        return True

    def _wait_for_space(self, work: list[_Job], left: list[_Job]) -> bool:
        """Wait ``RETRY_S`` seconds before a failed disk write is retried.

        Writes that are submitted during the wait are appended to both ``work`` (the
        whole batch) and ``left`` (its unwritten part). Log compactions run immediately,
        because they free disk space. Return ``False`` if the store is closed.
        """
        end = time.monotonic() + RETRY_S
        while (pause := end - time.monotonic()) > 0:
            try:
                job = self._jobs.get(timeout=pause)
            except Empty:
                break
            if job is None:
                return False
            if job.compact_to is not None:
                # Freeing space matters more than keeping the older snapshot usable.
                self._files.delete_before(job.compact_to)
            else:
                work.append(job)
                left.append(job)
        return True

    def _write(self, jobs: list[_Job]) -> None:
        """Perform the queued Raft log writes in order.

        Each write is removed from the list ``jobs`` once it is complete.
        """
        while jobs:
            reset_to = jobs[0].reset_to
            if reset_to is None:
                resets = (at for at, job in enumerate(jobs) if job.reset_to is not None)
                stop = next(resets, len(jobs))
                self._write_entries(jobs[:stop])
                del jobs[:stop]
            else:
                self._files.reset(reset_to)
                del jobs[0]

    def _write_entries(self, jobs: list[_Job]) -> None:
        pending: list[Entry] = []
        for job in jobs:
            if job.hard_state is not None:
                write_hard_state(self.directory, job.hard_state)
            entries = job.entries
            if entries:
                if pending and entries[0].index != pending[-1].index + 1:
                    self._files.append(pending)
                    pending = []
                pending.extend(entries)
            if job.compact_to is not None:
                self._delete_before(job.compact_to)
        if pending:
            self._files.append(pending)

    def _delete_before(self, first_kept: int) -> None:
        """Delete the log segments before index ``first_kept``.

        Segments that are needed to recover from the older retained snapshot are kept.
        """
        self._files.delete_before(min(first_kept, self._snapshots.first_needed_index()))

    def _load_state(self) -> HardState:
        try:
            return read_hard_state(self.directory)
        except ValueError as error:
            path = self.directory / STATE_FILE
            raise self._files.corrupt(path, 0, str(error)) from error
