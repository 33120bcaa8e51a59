"""The event processing that connects the Raft algorithm to the disk, FSM and network.

Proposals that arrive during a disk sync form the next batch. The store's writer thread
reports completion through ``call_soon_threadsafe``. Nothing here blocks the event loop,
because entries are applied for only a few milliseconds at a time.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Any, Protocol

from pyconsul.lib.futures import fail, succeed
from pyconsul.lib.tasks import Tasks, wait_for_event
from pyconsul.net.disk.store import LogStore
from pyconsul.net.raft.connections import Read, Receiver
from pyconsul.net.raft.lag import LagMonitor
from pyconsul.net.raft.meters import RaftMeters
from pyconsul.net.raft.pending import PendingFutures
from pyconsul.net.raft.snapshots import (
    SLICE_SECONDS,
    ChunkedFsm,
    Fsm,
    RaftSnapshots,
    SnapshotLimits,
    SnapshotSender,
)
from pyconsul.raft.core import Raft
from pyconsul.raft.messages import (
    BARRIER,
    COMMAND,
    ConfigurationError,
    Entry,
    HeartbeatRequest,
    HeartbeatResponse,
    Message,
    NotLeaderError,
    Ready,
    SnapshotRequest,
    SoftState,
)
from pyconsul.types.errors import (
    CommandError,
    ConsulError,
    CorruptLogError,
    NoLeaderError,
    UnknownCommandError,
)

_log = logging.getLogger(__name__)

RESUME_WAIT_S = 30.0
"""Seconds for which an incoming snapshot waits for ``resume_applying``."""
MAX_SYNCS_QUEUED = 2
"""The maximum number of write batches submitted to the log store at a time.

One batch is being synced while another is queued.
"""
_LARGE_ENTRY_BYTES = 2048
"""An entry above this size, such as a batch of coordinates, can use up a time slice."""
MAX_CALLERS = 64
"""The maximum number of sender addresses that are cached from incoming messages."""


class Transport(SnapshotSender, Protocol):
    """Sends Raft messages to other servers; it is allowed to drop messages."""

    def attach(self, receiver: Receiver) -> None:
        """Set the consumer of incoming messages."""
        ...

    def send(self, address: str, message: Message) -> None:
        """Send a message without blocking; drop it if it cannot be sent."""
        ...

    def reset_inbound(self) -> None:
        """Reset the connections that other servers have opened."""
        ...

    def reject_pending(self, reason: str) -> None:
        """Respond with an error to every pending inbound request."""
        ...


class RaftPump:
    """Performs the disk writes, sends and FSM updates that the Raft algorithm requests.

    The subclass ``RaftDriver`` adds the public interface.
    """

    _loop: asyncio.AbstractEventLoop
    _context: Context
    """The context of the disk thread's callbacks, which can start leader tasks."""

    def __init__(
        self,
        store: LogStore,
        fsm: Fsm,
        node_id: str,
        transport: Transport | None,
        limits: SnapshotLimits,
        clock: Callable[[], float],
    ) -> None:
        self._led_term = 0  # The latest term with a known leader.
        self._elected_at = deque[float](maxlen=1000)
        self.on_leader_change: list[Callable[[bool], None]] = []
        self.on_leader_known: list[Callable[[str], None]] = []
        """Callbacks that receive the leader's address whenever the leader changes.

        The address is ``""`` if no leader is known.
        """
        self.on_failure: list[Callable[[], None]] = []
        """Called when Raft stops because of an error that it cannot recover from."""
        self._on_recovery_stored: Callable[[], None] = lambda: None
        self.is_leader = False
        """Whether this server is the leader and has applied all entries of earlier
        terms.
        """
        self.store = store
        self.fsm = fsm
        self.node_id = node_id
        self.core: Raft | None = None
        self._transport = transport
        self.meters = RaftMeters()
        self._snapshots = RaftSnapshots(self, store, fsm, limits, clock, self.meters)
        self._clock = clock
        self._lag = LagMonitor(clock)
        self._failed: ConsulError | None = None
        self._stalled: ConsulError | None = None
        """The error that proposals fail with while the log cannot be written."""
        self.waiting = PendingFutures(in_chunks=isinstance(fsm, ChunkedFsm))
        self._applying: list[Entry] = []
        self._apply_at = 0
        self._may_apply = asyncio.Event()
        self._may_apply.set()
        self._in_flight: list[Ready] = []
        self._pump_scheduled = False
        self._tasks = Tasks()
        self.addresses: dict[str, str] = {}
        """The latest server addresses from gossip, by server ID.

        If all servers move at the same time, the Raft configuration has only outdated
        addresses, and changing it needs a leader. These addresses allow an election.
        """
        self._callers: dict[str, str] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at: float | None = None
        self._leader_address = ""
        if transport is not None:
            transport.attach(self)

    @property
    def leader_address(self) -> str:
        """The leader's ``ip:port``, or "" if no leader is known."""
        core = self.core
        if core is None or self._failed is not None or not core.leader_id:
            return ""
        return self._address_of(core, core.leader_id)

    @property
    def was_transferred(self) -> bool:
        """Whether the current term began with a leadership transfer.

        Only voters learn that.
        """
        return self.core is not None and self.core.term == self.core.transfer_term

    @property
    def is_stalled(self) -> bool:
        """Whether log writes wait for disk space or file descriptors."""
        return self._stalled is not None

    async def durably(
        self, start: Callable[[Callable[[OSError | None], None]], None]
    ) -> None:
        """Run a log store operation and wait until it completes; raises ``OSError``.

        ``start(done)`` must begin the operation. The store then calls ``done`` with the
        error, or with ``None`` on success.
        """
        done: asyncio.Future[OSError | None] = self._loop.create_future()
        start(partial(self._call_on_loop, succeed, done))
        if (error := await done) is not None:
            raise error

    def barrier(self) -> asyncio.Future[object]:
        """Return a future that resolves once all earlier proposals are applied."""
        return self._propose_now(lambda core: core.propose(b"", BARRIER))

    def _propose_now(self, start: Callable[[Raft], int]) -> asyncio.Future[object]:
        future: asyncio.Future[object] = self._loop.create_future()
        core = self.core
        if (broken := self._failed or self._stalled) is not None:
            future.set_exception(broken)
            return future
        if core is None:
            future.set_exception(NoLeaderError())
            return future
        self._flush_batch(core)
        core.tick(self._clock())
        try:
            self.waiting.proposed[start(core)] = future
        except NotLeaderError:
            future.set_exception(NoLeaderError())
        except ConfigurationError as error:
            future.set_exception(ConsulError(str(error)))
        self.schedule()
        return future

    def schedule(self) -> None:
        """Schedule the processing of pending Raft work for the next loop iteration."""
        if not self._pump_scheduled:
            self._pump_scheduled = True
            self._loop.call_soon(self._pump)

    def pause_applying(self) -> None:
        """Stop applying entries and snapshots to the FSM; log replication continues."""
        self._may_apply.clear()

    def resume_applying(self) -> None:
        """Apply the entries that were committed since ``pause_applying``."""
        self._may_apply.set()
        self.schedule()

    def _flush_batch(self, core: Raft) -> None:
        batch = self.waiting.take_batch(core.log.last_index + 1)
        if not batch.commands:
            return
        try:
            first = core.propose_many(batch.commands, extensions=batch.extensions)
        except NotLeaderError:
            batch.fail(NoLeaderError())
            return
        self.waiting.batch_proposed(first, batch)
        self.meters.proposed += len(batch.commands)

    def _pump(self) -> None:
        """Propose, persist, send and apply pending Raft entries for a few milliseconds.

        If work remains, another call is scheduled.
        """
        self._pump_scheduled = False
        core = self.core
        if core is None or self._failed is not None:
            return
        try:
            self._run_slice(core)
        except Exception as error:
            self._crashed(error)

    def _crashed(self, error: Exception) -> None:
        """Stop Raft after an exception that left its algorithm in an unknown state."""
        if isinstance(error, CorruptLogError):
            self.fail(error)
        elif isinstance(error, OSError):
            self.fail(ConsulError(f"raft: the log cannot be read: {error}"))
        else:
            self.fail(ConsulError(f"raft: internal error: {error!r}"))
            raise error  # The event loop logs the traceback.

    def _run_slice(self, core: Raft) -> None:
        deadline = time.perf_counter() + SLICE_SECONDS
        while self._failed is None:
            if self.waiting.batch and self._can_submit(core):
                self._flush_batch(core)
            ready = core.ready()
            if ready is not None:
                self._handle(ready)
                if self._failed is not None:
                    return
            if self._applying and not core.held and self._may_apply.is_set():
                self._apply(core, deadline)
            elif ready is None:
                break
            if time.perf_counter() >= deadline:
                self.schedule()
                break
        self._arm_timer(core)
        if self._failed is None:
            self._lag.update(core)
            if core.recovered is not None:
                self._store_recovery(core)

    def _store_recovery(self, core: Raft) -> None:
        if core.is_recovery_stored():
            core.recovered = None
            self._on_recovery_stored()
        else:
            self._snapshots.take_snapshot_if_needed(core)

    def _can_submit(self, core: Raft) -> bool:
        return len(self._in_flight) < MAX_SYNCS_QUEUED and not core.held

    def _handle(self, ready: Ready) -> None:
        """Persist, send and apply one batch of Raft output (a ``Ready``).

        The steps run in the order that the ``Ready`` class documents.
        """
        if ready.lost_after is not None:
            lost = ConsulError("leadership lost while committing log")
            self.waiting.fail_after(ready.lost_after, lost, NoLeaderError())
        if ready.standing is not None:
            self._on_soft_state(ready.standing)
        if ready.messages:
            self._send(ready.messages)
        if ready.reads:
            self.waiting.confirm(ready.reads)
        if ready.snapshot is not None:
            self._tasks.start(self._install(ready, ready.snapshot))
            return
        if ready.committed:
            self._applying = ready.committed
            self._apply_at = 0
        elif ready.reads:
            self._release_reads()
        if ready.must_persist():
            self._in_flight.append(ready)
            began = time.perf_counter()
            if self.store.durable:
                done = partial(self._call_on_loop, self._on_durable, ready, began)
            else:
                done = partial(self._on_durable, ready, began)
            self.store.submit(ready.hard_state, ready.entries, done)
        elif ready.after_persist:
            if self._in_flight:
                self._in_flight[-1].after_persist.extend(ready.after_persist)
            else:
                self._send(ready.after_persist)

    def _call_on_loop(self, callback: Callable[..., None], *args: Any) -> None:
        try:
            self._loop.call_soon_threadsafe(callback, *args, context=self._context)
        except RuntimeError:
            pass  # The loop was closed without stop(), so there is no waiter.

    def _on_durable(self, ready: Ready, began: float, error: OSError | None) -> None:
        core = self.core
        if core is None or self._failed is not None:
            return
        self._in_flight.remove(ready)
        if error is not None:
            self.fail(ConsulError(f"raft: the log cannot be written: {error}"))
            return
        if self.is_leader:
            self.meters.on_log_written((time.perf_counter() - began) * 1000)
        try:
            core.persisted(ready)
        except Exception as raised:
            self._crashed(raised)
            return
        if ready.after_persist:
            self._send(ready.after_persist)
        if self.store.durable:
            self._pump()

    def watch_disk_space(self) -> None:
        """Ask the log store to report when the disk fills up and when it recovers."""
        self.store.on_full(partial(self._call_on_loop, self._on_full))

    def _on_full(self, error: OSError | None) -> None:
        """Reject proposals while the disk is full; resume if ``error`` is ``None``.

        Submitted entries stay queued in the store and might still commit. Their futures
        fail so that clients are not kept waiting.
        """
        core = self.core
        if core is None or self._failed is not None:
            return
        if error is None:
            self._stalled = None
            core.stalled = False
            self.schedule()
            return
        self._stalled = ConsulError(f"raft: the log cannot be written: {error}")
        core.stall()
        self.waiting.fail_after(core.log.committed, self._stalled, self._stalled)
        self.schedule()

    def _apply(self, core: Raft, deadline: float) -> None:
        began = time.perf_counter()
        entries = self._applying
        at = self._apply_at
        stop = len(entries)
        size = 0
        apply = self.fsm.apply
        waiting = self.waiting.proposed
        results: list[tuple[asyncio.Future[object], object]] = []
        while at < stop:
            entry = entries[at]
            at += 1
            result: object = None
            if entry.type == COMMAND:
                size += len(entry.data)
                try:
                    if entry.extensions:
                        result = self._apply_chunk(entry)
                    else:
                        result = apply(entry.index, entry.data)
                except UnknownCommandError as error:
                    _resolve_all(results)
                    self._stop_before(entry, error)
                    return
                except CommandError as error:
                    _log.error(
                        "raft: a command cannot be read: index=%d error=%s",
                        entry.index,
                        error,
                    )
                    result = error
                except Exception as error:
                    # The command fails on every server, so stopping would not help.
                    _log.exception("raft: a command failed: index=%d", entry.index)
                    result = ConsulError(f"internal error: {error}")
            future = waiting.pop(entry.index, None)
            if future is not None:
                results.append((future, result))
            is_check_due = not at & 15 or len(entry.data) > _LARGE_ENTRY_BYTES
            if is_check_due and time.perf_counter() >= deadline:
                break
        count, elapsed_s = at - self._apply_at, time.perf_counter() - began
        self.meters.apply_s += elapsed_s
        self.meters.on_applied(count, elapsed_s * 1000 / count)
        self._snapshots.applied_bytes += size
        self._apply_at = at
        last = entries[at - 1].index
        core.applied_to(last)
        self.waiting.applied(last)
        if at == stop:
            self._applying, self._apply_at = [], 0
        self.waiting.release_reads(core.log.applied)
        self._snapshots.take_snapshot_if_due(core)
        _resolve_all(results)

    def _stop_before(self, entry: Entry, error: UnknownCommandError) -> None:
        """Stop Raft at a log entry whose command type this version does not support.

        Skipping the entry would make this server's state diverge from the other
        servers.
        """
        text = (
            f"raft: this version of pyconsul does not know log entry {entry.index}: "
            f"{error}; start a newer version with this data directory"
        )
        self.fail(ConsulError(text))

    def _apply_chunk(self, entry: Entry) -> object:
        if isinstance(self.fsm, ChunkedFsm):
            return self.fsm.apply_chunk(
                entry.index, entry.term, entry.data, entry.extensions
            )
        return ConsulError("this state machine does not support chunked commands")

    def _release_reads(self) -> None:
        if self.core is not None:
            self.waiting.release_reads(self.core.log.applied)

    def recent_elections(self, window_s: float) -> int:
        """Return the number of unplanned leader elections in the last seconds."""
        since = self._clock() - window_s
        return sum(at >= since for at in self._elected_at)

    def _count_election(self) -> None:
        core = self.core
        if core is None or not core.leader_id or core.term == self._led_term:
            return
        # Only a voter learns whether an election is a leadership transfer.
        if self._led_term and core.is_voter() and core.term != core.transfer_term:
            self._elected_at.append(self._clock())
        self._led_term = core.term

    def _on_soft_state(self, standing: SoftState) -> None:
        self._count_election()
        if standing.leads:
            _log.info("raft: elected: id=%s term=%d", self.node_id, standing.term)
        self._notify_leadership(standing.leads)
        self._notify_leader_address(self.leader_address)

    def _notify_leader_address(self, address: str) -> None:
        if address == self._leader_address:
            return
        self._leader_address = address
        for callback in list(self.on_leader_known):
            try:
                callback(address)
            except Exception:
                _log.exception("raft: a leader callback failed")

    def _notify_leadership(self, leads: bool) -> None:
        if leads == self.is_leader:
            return
        self.is_leader = leads
        self.meters.leadership_changed()
        for callback in list(self.on_leader_change):
            try:
                callback(leads)
            except Exception:
                _log.exception("raft: a leader callback failed")

    def fail_pending(self, error: ConsulError) -> None:
        """Fail all proposals that are in the log with ``error``.

        Reads, and commands that are not yet in the log, fail with ``NoLeaderError`` or
        with the error that stopped Raft.
        """
        self.waiting.fail_all(error, self._failed or NoLeaderError())

    def state_replaced(self) -> None:
        """Discard the unapplied entries after a snapshot has replaced the FSM state."""
        self._applying, self._apply_at = [], 0

    def fail(self, error: ConsulError) -> None:
        """Stop Raft after a fatal error, and run the ``on_failure`` callbacks."""
        if self._failed is None:
            _log.error("raft: stopped: error=%s", error)
            for callback in list(self.on_failure):
                callback()
            self._halt(error)

    def _halt(self, error: ConsulError) -> None:
        """Stop Raft permanently; pending and future operations fail with ``error``."""
        if self._failed is not None:
            return
        self._failed = error
        self._lag.stop()
        if self.core is not None:
            self.core.step_down()
        self.fail_pending(error)
        self._notify_leadership(False)
        self._notify_leader_address("")
        if self._transport is not None:
            self._transport.reject_pending(str(error))
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _arm_timer(self, core: Raft) -> None:
        due = core.next_deadline()
        if due == self._timer_at and (self._timer is not None or due is None):
            return
        self._timer_at = due
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if due is not None and self._failed is None:
            delay = max(due - self._clock(), 0.0)
            self._timer = self._loop.call_later(delay, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = None
        if self.core is not None and self._failed is None:
            try:
                self.core.tick(self._clock())
            except Exception as error:
                self._crashed(error)
            self._pump()

    # --- messages between servers ---

    def _send(self, messages: list[Message]) -> None:
        core = self.core
        transport = self._transport
        if transport is None or core is None:
            return
        for message in messages:
            address = self._address_of(core, message.target)
            if isinstance(message, SnapshotRequest):
                self._tasks.start(self._snapshots.send(transport, address, message))
            elif message.tag or address:
                if type(message) is HeartbeatRequest:
                    self.meters.heartbeat_sent(message.target, self._clock())
                transport.send(address, message)

    def _address_of(self, core: Raft, server_id: str) -> str:
        if seen := self.addresses.get(server_id):
            return seen
        peer = core.configuration.get(server_id)
        return peer.address if peer else self._callers.get(server_id, "")

    def receive(self, message: Message, address: str) -> None:
        """Process a message from the server at ``address``.

        The address is remembered, because a newly joined server has no other way to
        reach its leader. Raises ``ConsulError`` if this server has stopped.
        """
        core = self.core
        if core is None or self._failed is not None:
            raise self._failed or ConsulError("raft is not started")
        if self._callers.get(message.sender) != address:
            if len(self._callers) >= MAX_CALLERS:
                self._callers.clear()
            self._callers[message.sender] = address
        now = self._clock()
        if type(message) is HeartbeatResponse:
            self.meters.heartbeat_answered(message.sender, now)
        try:
            core.step(message, now)
        except (CorruptLogError, OSError) as error:
            self._crashed(error)
        if type(message) is HeartbeatResponse:
            self._snapshots.take_snapshot_if_needed(core)
        self.schedule()

    step = receive

    async def receive_snapshot(
        self, message: SnapshotRequest, address: str, size: int, read: Read
    ) -> None:
        """Receive a Raft snapshot of ``size`` bytes from the leader at ``address``.

        Each call to ``read`` returns the next chunk of the snapshot. Raises
        ``ConsulError`` if this server is not running or is not ready to install a
        snapshot.
        """
        if not self._may_apply.is_set():
            # The leader would send all of a rejected snapshot, and then send it again.
            await wait_for_event(self._may_apply, RESUME_WAIT_S)
        if self.core is None or self._failed is not None:
            raise self._failed or ConsulError("raft is not started")
        if not self._may_apply.is_set():
            raise ConsulError("the server is not ready to install a snapshot")
        await self._snapshots.receive(message, address, size, read)

    def appends_lost(self, server_id: str, *, retry: bool) -> None:
        """Make the leader resend entries to a follower whose AppendEntries connection
        broke.

        If ``retry`` is true, the leader probes the follower's log position immediately.
        Otherwise it does so after the next heartbeat response.
        """
        if self.core is not None:
            self.core.appends_lost(server_id, retry=retry)
            self.schedule()

    def id_of(self, address: str) -> str:
        """Return the ID of the member at ``address``, or "" if it is unknown."""
        core = self.core
        if core is not None:
            for server in core.configuration.servers:
                if self._address_of(core, server.id) == address:
                    return server.id
        return ""

    async def _install(self, ready: Ready, snapshot: SnapshotRequest) -> None:
        try:
            if not await self._snapshots.install(ready, snapshot) or self.core is None:
                return
            self.core.persisted(ready)
        except Exception as error:
            self._crashed(error)
            return
        self._send(ready.after_persist)
        self._pump()


def _resolve_all(results: list[tuple[asyncio.Future[object], object]]) -> None:
    """Resolve the futures of applied entries with the FSM's results.

    A future's callbacks can propose new commands before this function returns.
    """
    for future, result in results:
        if isinstance(result, ConsulError):
            fail(future, result)
        elif not future.done():
            future.set_result(result)
