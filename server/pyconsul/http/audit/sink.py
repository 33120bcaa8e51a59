"""A sink of the audit log: a queue on the event loop, and a thread that writes it.

The thread writes one batch at a time, and the events that arrive during a write form
the next batch. After a write error, the rest of the batch returns to the queue.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from contextlib import suppress
from contextvars import copy_context
from queue import SimpleQueue
from typing import Protocol

from pyconsul.config.audit import AuditSink
from pyconsul.lib.futures import EagerFuture, succeed
from pyconsul.lib.operations import Operation
from pyconsul.lib.timeslice import SlicedWork, run_sliced
from pyconsul.types.errors import format_os_error
from pyconsul_support.limits import Limit

QUEUE_BYTES = Limit(32 << 20, "audit_queue_bytes")
"""Audit events that wait to be written to one sink; additional events are dropped, and
with enforced delivery their requests get status 503.
"""
BATCH_S = 0.01
"""Seconds for which a best-effort sink collects events before it writes them."""
RETRY_S = 1.0
STALL_S = 5.0
"""Seconds after which a write that has not returned counts as a failure."""

_log = logging.getLogger("agent.audit")


class Output(Protocol):
    """A destination whose methods can block."""

    def append(self, data: bytes, start: int) -> int:
        """Write a batch of complete lines from ``data``, beginning at offset ``start``.

        Return the offset of the first unwritten line.
        """
        ...

    def close(self) -> None:
        """Close the destination."""
        ...


class Sink:
    """Writes audit events to one destination without blocking the event loop."""

    def __init__(self, settings: AuditSink, output: Output) -> None:
        self.settings = settings
        self.queued_bytes = 0
        """The size of the unwritten events, including the current batch."""
        self.dropped = 0
        """The number of events that were dropped because the queue was full."""
        self.is_failing = False
        self._writes = Operation(
            "audit-log", "", f"sink={settings.name}", lifetime="owner", reveals=""
        )
        self._loop = asyncio.get_running_loop()
        self._queue: list[bytes] = []
        self._waiters: list[asyncio.Future[bool]] = []
        """The callers that wait for the events in ``_queue``."""
        self._batch_waiters: list[asyncio.Future[bool]] = []
        self._is_writing = False
        self._is_dropping = False
        self._timer: asyncio.Handle | None = None
        """Starts the next batch, or detects that the current batch has stalled."""
        self._batches = SimpleQueue[list[bytes] | None]()
        # A daemon thread cannot keep the process alive if the disk never responds.
        self._thread = threading.Thread(
            target=copy_context().run,
            args=(self._write_batches, output),
            name="audit",
            daemon=True,
        )
        self._thread.start()

    @property
    def is_available(self) -> bool:
        """Whether the sink's writes succeed and its queue has space for more events."""
        return not self.is_failing and self.queued_bytes < QUEUE_BYTES

    @property
    def must_drain(self) -> bool:
        """Whether a restart waits for events. A failing best-effort sink drops them."""
        can_drop = self.is_failing and not self.settings.is_enforced
        return self.queued_bytes > 0 and not can_drop

    def add(self, lines: bytes, is_required: bool = False) -> None:
        """Queue complete lines for writing to the audit log.

        If the queue is full, the lines are dropped, unless ``is_required`` is true.
        """
        if self.queued_bytes >= QUEUE_BYTES and not is_required:
            self._drop(lines)
            return
        self.queued_bytes += len(lines)
        self._queue.append(lines)
        if self._timer is None:
            self._schedule()

    def written(self) -> asyncio.Future[bool]:
        """Return a future that completes after the currently queued events are written.

        Its result is ``True`` if the write succeeded, and ``False`` if it failed.
        """
        done = EagerFuture(loop=self._loop)
        if self._queue:
            self._waiters.append(done)
        elif self._is_writing:
            self._batch_waiters.append(done)
        else:
            done.set_result(True)
        return done

    async def close(self) -> None:
        """Write the queued events if that is possible, and close the destination."""
        with suppress(TimeoutError):
            async with asyncio.timeout(STALL_S):
                await self.written()
        self.report_unwritten()
        if self._timer is not None:
            self._timer.cancel()
        self._queue.clear()
        self._batches.put(None)
        if not self._is_writing:
            await asyncio.to_thread(self._thread.join, STALL_S)

    def report_unwritten(self) -> None:
        """Log an error if events are still queued, because the process ends."""
        if self.queued_bytes:
            self._report("Audit events were lost at shutdown", "sink unavailable")

    def _drop(self, lines: bytes) -> None:
        QUEUE_BYTES.reached()
        self.dropped += lines.count(b"\n")
        if not self._is_dropping:
            self._is_dropping = True
            self._report("Dropping audit events", "the queue is full")

    def _schedule(self) -> None:
        if self.is_failing:
            self._timer = self._loop.call_later(RETRY_S, self._start_batch)
        elif self.settings.is_enforced:
            self._timer = self._loop.call_soon(self._start_batch)
        else:
            self._timer = self._loop.call_later(BATCH_S, self._start_batch)

    def _start_batch(self) -> None:
        self._is_writing = True
        self._timer = self._loop.call_later(STALL_S, self._fail, "the write stalled")
        batch, self._queue = self._queue, []
        self._batch_waiters, self._waiters = self._waiters, []
        self._batches.put(batch)

    def _write_batches(self, output: Output) -> None:
        """Write each queued batch of audit events to ``output`` until the sink closes.

        This method runs in the sink's own thread.
        """
        while (batch := self._batches.get()) is not None:
            data, offset, error = b"".join(batch), 0, ""
            try:
                while offset < len(data):
                    offset = output.append(data, offset)
            except OSError as failure:
                error = format_os_error(failure)
            with suppress(RuntimeError):  # The loop has closed during a stalled write.
                self._loop.call_soon_threadsafe(
                    self._finish_batch, offset, data[offset:], error
                )
        with suppress(OSError):
            output.close()

    def _finish_batch(self, written_bytes: int, rest: bytes, error: str) -> None:
        assert self._timer is not None
        self._timer.cancel()
        self._timer, self._is_writing = None, False
        self.queued_bytes -= written_bytes
        if rest:
            self._queue.insert(0, rest)
            self._fail(error)
        else:
            if self._writes.failures:
                self._writes.succeeded()
            if self.is_failing or (self._is_dropping and not self._queue):
                self.is_failing = self._is_dropping = False
                _log.info(
                    'Audit sink recovered: sink="%s" dropped_total=%d',
                    self.settings.name,
                    self.dropped,
                )
            waiters, self._batch_waiters = self._batch_waiters, []
            run_sliced(_wake(waiters, True))
        if self._queue and self._timer is None:  # pyright: ignore[reportUnnecessaryComparison]
            self._schedule()

    def _fail(self, error: str) -> None:
        self._writes.failed(error)
        if not self.is_failing:
            self.is_failing = True
            self._report("Cannot write the audit log", error)
        waiters = self._batch_waiters + self._waiters
        self._batch_waiters, self._waiters = [], []
        run_sliced(_wake(waiters, False))

    def _report(self, message: str, error: str) -> None:
        key = self.settings.key("path")
        _log.error('%s: setting="%s" error="%s"', message, key, error)


def _wake(waiters: list[asyncio.Future[bool]], is_written: bool) -> SlicedWork[None]:
    """Set the result of each future in ``waiters`` to ``is_written``.

    This generator yields after each future, because completing one runs the handler of
    an HTTP request that waited for its audit event to be written.
    """
    for waiter in waiters:
        succeed(waiter, is_written)
        yield
