"""Delete the keys whose TTL has passed.

Every server measures a TTL on its own monotonic clock, from when it applied the write.
A new leader therefore neither restarts the TTLs nor depends on its predecessor's clock.
Only a write that a server replays at startup or loads from a snapshot is compared with
the wall time, when it seems due and only if ``ClusterClock.has_passed`` agrees.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from heapq import heappop, heappush

from pyconsul.endpoints.context import Context
from pyconsul.endpoints.kv.corrections import Corrections
from pyconsul.endpoints.kv.writes import stamp_of
from pyconsul.lib.futures import shield
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks, wait_for_event
from pyconsul.lib.timeslice import SlicedWork, run_sliced
from pyconsul.state import commands
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import TxnKVOp, TxnOp, TxnRequest, TxnResponse
from pyconsul.types.records import DirEntry

CLOCK_SKEW = 30 * SECOND
"""How far the system clocks can differ without an early deletion after a restart."""
_BATCH_KEYS, _BATCH_BYTES = 250, 256 << 10
_PAUSE_S = 0.05
"""The shortest wait, so that keys which expire close together share a Raft entry."""
_RETRY_S = 0.5
_RECHECK_S = 10.0
_SPARE_DEADLINES = 1024
_log = logging.getLogger("server")

_Deadline = tuple[float, int, str, float]
"""When to look at a key, the ``expires_at`` that identifies the write, the key, and
when its TTL has certainly passed. Both times are monotonic.
"""


class KeyExpiry:
    """Tracks the deadlines of keys on every server, and deletes them on the leader."""

    def __init__(self, server: Context) -> None:
        self._server = server
        self._heap: list[_Deadline] = []
        self._changed = asyncio.Event()
        self._tasks = Tasks()
        self._is_pruning = False
        self._generation = 0
        self._corrections = Corrections(server)
        server.state.watch_expiring(self._track, self._reload)
        server.clock.on_jump.append(self._on_jump)
        server.clock.on_outvoted_step.append(self._on_outvoted_step)

    def _on_jump(self, size: int) -> None:
        self._correct(self._server.clock.now_ns() - size, size)

    def _on_outvoted_step(self, size: int) -> None:
        # If all clocks have stepped, a restart can come before the next poll.
        if size > 0:
            self._correct(self._server.clock.now_ns(), size)

    def _correct(self, before: int, size: int) -> None:
        if self._server.log.is_leader and len(self._server.state.expiring_keys):
            self._corrections.add(before, size)
            self._changed.set()

    def _track(self, entry: DirEntry) -> None:
        self._add(entry, is_recent=self._server.log.has_leader_contact)
        count = len(self._server.state.expiring_keys)
        if len(self._heap) > 2 * count + _SPARE_DEADLINES and not self._is_pruning:
            self._is_pruning = True
            # The current command can still be rolled back.
            asyncio.get_running_loop().call_soon(run_sliced, self._prune())

    def _add(self, entry: DirEntry, *, is_recent: bool) -> None:
        now = self._server.now()
        due = latest = now + entry.ttl / SECOND
        if not is_recent:
            due = min(latest, now + self._left_s(entry))
        self._push((due, entry.expires_at, entry.key, latest))

    def _left_s(self, entry: DirEntry) -> float:
        ends = self._corrections.expires_at(entry) + CLOCK_SKEW
        return (ends - self._server.clock.now_ns()) / SECOND

    def _push(self, deadline: _Deadline) -> None:
        heappush(self._heap, deadline)
        if self._heap[0] is deadline:
            self._changed.set()

    def _current(self, deadline: _Deadline) -> DirEntry | None:
        """Return a deadline's entry, unless it has been replaced or deleted."""
        row = self._server.state.get_key(deadline[2])
        return row.record if row and row.record.expires_at == deadline[1] else None

    def _prune(self) -> SlicedWork[None]:
        """Drop the deadlines of renewed and deleted keys."""
        old, self._heap = self._heap, []
        while old:
            if self._current(deadline := old.pop()):
                self._push(deadline)
            if not len(old) % _BATCH_KEYS:
                yield
        self._is_pruning = False

    def _reload(self) -> None:
        """Add the keys of a snapshot that has replaced the state."""
        self._generation += 1
        if entries := self._server.state.expiring_keys.values():
            run_sliced(self._load(entries, self._generation))

    def _load(self, entries: list[DirEntry], generation: int) -> SlicedWork[None]:
        yield from self._prune()
        for count, entry in enumerate(entries, 1):
            if generation != self._generation:
                return
            self._add(entry, is_recent=False)
            if not count % _BATCH_KEYS:
                yield

    # -- leader routine

    def start(self) -> None:
        """Start deleting expired keys."""
        self.stop()
        self._tasks.start(self._run())

    def stop(self) -> None:
        """Stop deleting expired keys."""
        self._tasks.cancel()

    async def _run(self) -> None:
        deletion = Operation(
            "kv-expiry", "failed to delete expired keys", log=_log, reveals="key"
        )
        while True:
            self._changed.clear()
            if (jumps := self._corrections.unsaved_entry()) is not None:
                with deletion.attempt():
                    await self._apply([TxnKVOp(verb="set", dir_ent=jumps)])
                await asyncio.sleep(_RETRY_S if deletion.failures else _PAUSE_S)
            wait_s = self._heap[0][0] - self._server.now() if self._heap else None
            if wait_s is None or wait_s > 0:
                if jumps is None:
                    await wait_for_event(
                        self._changed, wait_s and max(wait_s, _PAUSE_S)
                    )
                continue
            due = self._pop_due()
            try:
                await self._delete([*due.values()])
                if due and all(map(self._current, due)):
                    raise ConsulError("the transaction deleted no key")
            except ConsulError as error:
                deletion.failed(error)
                await asyncio.sleep(_RETRY_S)
            else:
                deletion.succeeded()
            finally:
                # One renewed key fails the whole transaction.
                for deadline in filter(self._current, due):
                    self._push(deadline)

    def _pop_due(self) -> dict[_Deadline, DirEntry]:
        due: dict[_Deadline, DirEntry] = {}
        now, size = self._server.now(), 0
        for _ in range(_BATCH_KEYS):
            if not self._heap or self._heap[0][0] > now or size > _BATCH_BYTES:
                break
            deadline = heappop(self._heap)
            if (entry := self._current(deadline)) is None:
                continue
            latest, ends = deadline[3], entry.expires_at + CLOCK_SKEW
            if now >= latest or (
                self._left_s(entry) <= 0
                and self._server.clock.has_passed(ends, entry.ttl)
            ):
                due[deadline] = entry
                size += len(entry.key)
            else:
                left_s = self._left_s(entry)
                wait_s = max(left_s, _PAUSE_S) if left_s > 0 else _RECHECK_S
                self._push((min(now + wait_s, latest), *deadline[1:]))
        return due

    async def _delete(self, entries: list[DirEntry]) -> None:
        if not entries:
            await asyncio.sleep(0)
            return
        stamp = stamp_of(self._server, None)
        targets = (
            DirEntry(key=entry.key, modify_index=entry.modify_index, stamp=stamp)
            for entry in entries
        )
        await self._apply(
            TxnKVOp(verb="delete-cas", dir_ent=entry) for entry in targets
        )

    async def _apply(self, ops: Iterable[TxnKVOp]) -> None:
        command = commands.encode_txn(TxnRequest(ops=[TxnOp(kv=op) for op in ops]))
        result = await shield(self._server.log.propose(command))
        if not isinstance(result, TxnResponse):
            raise ConsulError(f"unexpected transaction result: {result!r}")
