"""Take, send, receive, install and restore Raft snapshots on a running server.

The event loop is never blocked for long: the state is serialized in slices of a few
milliseconds, and files are written and synced in threads. A snapshot from the leader is
streamed to a file, and the state is restored from that file.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Protocol, runtime_checkable

import msgspec

from pyconsul.lib.garbage import promote_all
from pyconsul.lib.operations import Operation, OperationGroup
from pyconsul.net.disk.snapshots import SnapshotWriter
from pyconsul.net.disk.store import RETRY_S, TEMPORARY_ERRORS, LogStore
from pyconsul.net.raft.meters import RaftMeters
from pyconsul.raft.core import Raft
from pyconsul.raft.messages import (
    Message,
    NotLeaderError,
    Ready,
    SnapshotMeta,
    SnapshotRequest,
)
from pyconsul.types.errors import ConsulError, NoLeaderError

if TYPE_CHECKING:
    from pyconsul.net.raft.pump import RaftPump

_log = logging.getLogger(__name__)

SLICE_SECONDS = 0.003
"""The longest time that applying entries or serializing a snapshot blocks the loop."""
_WRITE_PIECE = 1 << 20


class FsmSnapshot(Protocol):
    """A point-in-time view of the state machine."""

    def chunks(self) -> Iterator[bytes]:
        """Yield the serialized state (``state.bin``) in small chunks."""
        ...


class Fsm(Protocol):
    """The replicated state machine."""

    def apply(self, index: int, data: bytes, /) -> object:
        """Apply one command; return (not raise) a ``ConsulError`` to reject it."""
        ...

    def snapshot(self) -> FsmSnapshot:
        """Return a view of the state that later commands do not change."""
        ...

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the whole state with the snapshot in ``chunks``."""
        ...


@runtime_checkable
class ChunkedFsm(Protocol):
    """A state machine that supports large commands split into chunks."""

    def apply_chunk(
        self, index: int, term: int, data: bytes, extensions: bytes, /
    ) -> object:
        """Apply one chunk of a large command.

        For the last chunk, return the result of the whole command.
        """
        ...


@runtime_checkable
class PreparingFsm(Protocol):
    """A state machine that can parse a snapshot in a worker thread.

    Parsing a large snapshot takes seconds. A leader that blocked the event loop for
    that long would lose its leadership.
    """

    def prepare(self, chunks: Iterable[bytes], /) -> Callable[[], Callable[[], None]]:
        """Parse a snapshot and return a function that installs it as the FSM state.

        The install function returns a cleanup function that frees the old state. Call
        both ``prepare`` and the cleanup function in a worker thread.
        """
        ...


_SwapState = Callable[[], Callable[[], None] | None]


class SnapshotSender(Protocol):
    """The part of the transport that streams snapshots."""

    async def send_snapshot(
        self,
        address: str,
        message: SnapshotRequest,
        size: int,
        chunks: Iterator[bytes],
    ) -> Message:
        """Stream a snapshot to the server at ``address`` and return its response."""
        ...


class SnapshotLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The thresholds that trigger a snapshot, and the amount of log kept after it.

    ``threshold`` and ``trailing_logs`` count log entries.
    """

    threshold: int = 16384
    threshold_bytes: int = 64 << 20
    interval_s: float = 30.0
    trailing_logs: int = 10240
    trailing_bytes: int = 16 << 20


class RaftSnapshots:
    """Manages the snapshot operations of one Raft driver."""

    def __init__(
        self,
        pump: RaftPump,
        store: LogStore,
        fsm: Fsm,
        limits: SnapshotLimits,
        clock: Callable[[], float],
        meters: RaftMeters,
    ) -> None:
        self.applied_bytes = 0
        """Command bytes applied since the last snapshot."""
        self.restored_index = 0
        """The index of the last snapshot that was loaded into the FSM."""
        self.on_restored: list[Callable[[], None]] = []
        """Callbacks run after a snapshot replaces the state of a running server."""
        self._pump = pump
        self._store = store
        self._fsm = fsm
        self.limits = limits
        self._clock = clock
        self._meters = meters
        self._taken_at = self._receive_began = clock()
        self._taking: asyncio.Task[None] | None = None
        self._takes = Operation(
            "raft-snapshot",
            "raft: snapshot failed",
            lifetime="owner",
            log=_log,
            level=logging.ERROR,
            reveals="",
        )
        self._sends = OperationGroup(
            "raft-snapshot-send",
            "raft: snapshot not sent",
            "peer",
            lifetime="idle",
            log=_log,
            reveals="node",
        )
        self._sending: set[str] = set()
        self._receiving = False
        self._received: SnapshotWriter | None = None
        self._freeing: set[asyncio.Future[None]] = set()

    async def stop(self) -> None:
        """Cancel the snapshot operations in progress."""
        await asyncio.gather(*self._freeing, return_exceptions=True)
        if self._taking is not None:
            self._taking.cancel()
            await asyncio.gather(self._taking, return_exceptions=True)
        if self._received is not None:
            self._received.abort()
            self._received = None

    # --- local snapshots ---

    def take_snapshot_if_due(self, core: Raft) -> None:
        """Start a Raft snapshot if the log has grown enough since the last snapshot.

        Either of these conditions starts a snapshot:

        - At least ``limits.threshold`` entries were applied, and ``limits.interval_s``
          seconds have passed.
        - The applied entries total at least ``limits.threshold_bytes`` bytes.
        """
        limits = self.limits
        if self._taking is not None or core.held:
            return
        behind = core.log.applied - core.log.snapshot_index
        many_bytes = self.applied_bytes >= limits.threshold_bytes
        if behind < limits.threshold and not many_bytes:
            return
        if not many_bytes and self._clock() - self._taken_at < limits.interval_s:
            return
        self._taking = asyncio.get_running_loop().create_task(self._take(core))

    def take_snapshot_if_needed(self, core: Raft) -> None:
        """Start a snapshot that Raft waits for, or report why it cannot be taken."""
        if self._taking is not None or core.held:
            return
        if core.needs_snapshot() and self._clock() - self._taken_at >= RETRY_S:
            self._taking = asyncio.get_running_loop().create_task(self._take(core))
        for peer, index in core.blocked_followers().items():
            if server := core.configuration.get(peer):
                self._sends.failed(
                    server.address,
                    f"its log conflicts up to index {index}, which is not committed: "
                    "start the servers that are down, or else stop this peer, move "
                    "its raft directory away and start it again",
                )

    async def take_snapshot(self) -> None:
        """Take a snapshot of all entries applied so far."""
        await self._wait_for_taking()
        core = self._pump.core
        if core is None:
            raise NoLeaderError
        self._taking = asyncio.get_running_loop().create_task(self._take(core))
        await asyncio.shield(self._taking)

    async def discard_log(self) -> None:
        """Replace all applied entries with a snapshot; raises ``ConsulError``."""
        if (core := self._pump.core) is None:
            raise NoLeaderError
        applied = core.log.applied
        await self.take_snapshot()
        if core.snapshot.index < applied:
            raise ConsulError("the snapshot could not be written")
        core.compact(core.snapshot, core.snapshot.index + 1)
        self._store.compact(core.log.first_index)

    async def _wait_for_taking(self) -> None:
        while self._taking is not None:
            await asyncio.shield(self._taking)

    async def _take(self, core: Raft) -> None:
        self._taken_at = self._clock()
        counted, self.applied_bytes = self.applied_bytes, 0
        index = core.log.applied
        meta = core.applied_meta()
        writer: SnapshotWriter | None = None
        try:
            if meta is None or index <= core.log.snapshot_index:
                return
            view = self._fsm.snapshot()
            writer = begun = await asyncio.to_thread(self._store.snapshots.create, meta)
            await write_slices(begun.write, view)
            await asyncio.to_thread(begun.sync)
            await asyncio.to_thread(begun.commit)
            writer = None
            if core.log.snapshot_index < index:
                first_kept = self._first_kept(core, index)
                core.compact(meta, first_kept)
                self._store.compact(first_kept)
                self._pump.schedule()
        except OSError as error:
            self.applied_bytes += counted
            self._takes.failed(error)
        else:
            self._takes.succeeded()
        finally:
            if writer is not None:
                writer.abort()
            self._taking = None

    def _first_kept(self, core: Raft, index: int) -> int:
        """Return the first log index to keep after a snapshot at ``index``.

        Entries before the snapshot are kept for slow followers, up to the
        ``trailing_logs`` and ``trailing_bytes`` limits.
        """
        limits = self.limits
        low = max(index - limits.trailing_logs + 1, core.log.first_index)
        high = index + 1
        while low < high:
            middle = (low + high) // 2
            if self._store.bytes_since(middle - 1) <= limits.trailing_bytes:
                high = middle
            else:
                low = middle + 1
        return low

    # --- to and from other servers ---

    async def send(
        self, sender: SnapshotSender, address: str, message: SnapshotRequest
    ) -> None:
        """Stream a snapshot to a follower and report the outcome to Raft."""
        peer = message.target
        if peer in self._sending:
            return  # A transfer to this peer is in progress and will report.
        self._sending.add(peer)
        try:
            size = self._store.snapshots.size(message.meta)
            chunks = self._store.snapshots.read(message.meta)
            _log.info("raft: sending snapshot: peer=%s size=%d", address, size)
            response = await sender.send_snapshot(address, message, size, chunks)
            self._pump.step(response, address)
            self._sends.succeeded(address)
        except (OSError, KeyError, ValueError, ConsulError) as error:
            self._sends.failed(address, repr(error))
            if (core := self._pump.core) is not None:
                core.snapshot_failed(peer)
        finally:
            self._sending.discard(peer)

    async def receive(
        self,
        message: SnapshotRequest,
        address: str,
        size: int,
        read: Callable[[], Awaitable[bytes]],
    ) -> None:
        """Store the leader's snapshot in a file, and pass its request to Raft.

        ``message`` is the request. Each call to ``read`` returns the next chunk of the
        snapshot, which has ``size`` bytes. Raises ``ConsulError`` if another snapshot
        is being received or restored, or if the file cannot be written.
        """
        core = self._pump.core
        if core is None or self._receiving or core.held:
            raise ConsulError("a snapshot is being received or installed already")
        self._receiving = True
        self._receive_began = self._clock()
        writer: SnapshotWriter | None = None
        try:
            current = message.term >= core.term
            if current:
                # The state is outdated during the transfer, not only after it.
                core.freshness.on_leader_commit(
                    message.term, message.meta.index, self._receive_began
                )
                writer = await asyncio.to_thread(
                    self._store.snapshots.create, message.meta
                )
            left = size
            while left:
                data = await read()
                left -= len(data)
                if writer is not None:
                    await asyncio.to_thread(writer.write, data)
            if writer is not None:
                # Detect a full disk now: the core assumes that the data is stored.
                await asyncio.to_thread(writer.sync)
            self._pump.step(message, address)
            if writer is not None and core.wants_snapshot(message):
                self._received, writer = writer, None
        except OSError as error:
            raise ConsulError(f"the snapshot was not stored: {error}") from error
        finally:
            if writer is not None:
                writer.abort()
            self._receiving = False

    async def install(self, ready: Ready, snapshot: SnapshotRequest) -> bool:
        """Replace the log and the FSM state with the snapshot that ``receive`` stored.

        Return whether this succeeded. If the snapshot cannot be written or read, Raft
        is stopped.
        """
        writer, self._received = self._received, None
        assert writer is not None, "receive() must be called first"
        meta = snapshot.meta
        submit = self._store.submit
        durably = self._pump.durably
        try:
            if ready.hard_state is not None:
                await durably(partial(submit, ready.hard_state, ()))
            await _with_retry(writer.commit)
            take = await self.prepare_restore(meta)
            await durably(partial(self._store.reset, meta.index))
            if ready.entries:
                await durably(partial(submit, None, ready.entries))
            self.replace_state(take, meta.index)
        except OSError as error:
            self._pump.fail(ConsulError(f"raft: a snapshot cannot be written: {error}"))
            return False
        except ConsulError as error:
            text = f"raft: this version of pyconsul cannot read the snapshot: {error}"
            self._pump.fail(ConsulError(text))
            return False
        self.applied_bytes = 0
        self._meters.on_snapshot_installed((self._clock() - self._receive_began) * 1000)
        self._notify_restored()
        return True

    def replace_state(self, take: _SwapState, index: int) -> None:
        """Install a loaded snapshot in the FSM, and free the old state in a thread.

        ``take`` is the function that ``prepare_restore`` returned, and ``index`` is the
        snapshot's Raft index.
        """
        free = take()
        self.restored_index = index
        self._pump.state_replaced()
        if free is not None:
            loop = asyncio.get_running_loop()
            freeing = loop.run_in_executor(None, free)
            self._freeing.add(freeing)
            freeing.add_done_callback(self._freeing.discard)

    async def prepare_restore(self, meta: SnapshotMeta) -> _SwapState:
        """Load a stored snapshot; return a function that installs it in the FSM."""
        began = self._clock()
        chunks = await _with_retry(partial(self._store.snapshots.read, meta))
        if isinstance(self._fsm, PreparingFsm):
            # Garbage collection passes over the new objects would block the loop.
            gc.disable()
            try:
                return await asyncio.to_thread(self._fsm.prepare, chunks)
            finally:
                promote_all()
                gc.enable()
                self._meters.last_restore_s = self._clock() - began
        return partial(self._fsm.restore, chunks)

    # --- archives ---

    async def user_restore(self, chunks: Iterable[bytes], index: int) -> None:
        """Replace the cluster state with the data from a user's snapshot archive.

        ``chunks`` yields the serialized state, and ``index`` is the archive's Raft
        index.
        """
        await self._pump.barrier()
        core = self._pump.core
        if core is None:
            raise NoLeaderError
        await self._wait_for_taking()
        try:
            core.hold()
        except NotLeaderError:
            raise NoLeaderError from None
        try:
            self._pump.fail_pending(ConsulError("aborted by a snapshot restore"))
            where, configuration = core.applied_configuration()
            meta = SnapshotMeta(
                index=max(core.log.last_index, index) + 1,
                term=core.term,
                configuration=configuration,
                configuration_index=where,
            )
            try:
                await asyncio.to_thread(self._write, meta, chunks)
            except OSError as error:  # For example a full disk; nothing has changed.
                raise ConsulError(f"the snapshot was not stored: {error}") from error
            take = await self.prepare_restore(meta)
            await self._pump.durably(partial(self._store.reset, meta.index))
            self.replace_state(take, meta.index)
            core.restored(meta)
            self.applied_bytes = 0
        except OSError as error:
            failure = ConsulError(f"raft: the snapshot cannot be written: {error}")
            self._pump.fail(failure)
            raise failure from error
        finally:
            core.held = False
            self._pump.schedule()
        await self._pump.barrier()
        self._notify_restored()

    def _notify_restored(self) -> None:
        for callback in list(self.on_restored):
            callback()

    def _write(self, meta: SnapshotMeta, chunks: Iterable[bytes]) -> None:
        writer = self._store.snapshots.create(meta)
        try:
            for chunk in chunks:
                writer.write(chunk)
            writer.sync()
            writer.commit()
        except OSError:
            writer.abort()
            raise


async def _with_retry[T](step: Callable[[], T]) -> T:
    """Run a disk operation in a thread, retrying it after temporary errors."""
    loading = Operation(
        "raft-snapshot-load",
        "raft: cannot load a snapshot, will retry",
        log=_log,
        level=logging.ERROR,
        reveals="",
    )
    while True:
        try:
            result = await asyncio.to_thread(step)
        except OSError as error:
            if error.errno not in TEMPORARY_ERRORS:
                raise
            loading.failed(error)
        else:
            loading.succeeded()
            return result
        await asyncio.sleep(RETRY_S)


async def write_slices(write: Callable[[bytes], object], view: FsmSnapshot) -> None:
    """Serialize the FSM snapshot ``view`` and pass the bytes to the function ``write``.

    ``write`` runs in a worker thread. Serialization yields to the event loop every few
    milliseconds.
    """
    pieces: list[bytes] = []
    size = 0
    deadline = time.perf_counter() + SLICE_SECONDS
    for chunk in view.chunks():
        pieces.append(chunk)
        size += len(chunk)
        if size >= _WRITE_PIECE:
            await asyncio.to_thread(write, b"".join(pieces))
            pieces, size = [], 0
            deadline = time.perf_counter() + SLICE_SECONDS
        elif time.perf_counter() >= deadline:
            await asyncio.sleep(0)
            deadline = time.perf_counter() + SLICE_SECONDS
    await asyncio.to_thread(write, b"".join(pieces))
