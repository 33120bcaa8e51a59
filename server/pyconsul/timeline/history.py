"""A server's in-memory history of catalog, health, KV and leader changes.

Consul's records and log entries have no timestamps, so each server records the time at
which it applies a change. That time is meaningless while the server catches up. The
history then has a gap, which ``merge`` fills from another server's history.
"""

from __future__ import annotations

import heapq
import re
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from itertools import chain, islice, takewhile
from operator import attrgetter

from msgspec.structs import replace

from pyconsul.lib.timeslice import SlicedWork, for_each
from pyconsul.state.memdb.journal import RecordChange
from pyconsul.state.memdb.watch import Cell, CellIndex
from pyconsul.state.store import StateStore
from pyconsul.state.tables.kv import HIDDEN_PREFIX
from pyconsul.timeline import gaps, relabel
from pyconsul.timeline.archive import Archive
from pyconsul.timeline.change_log import LIMITS, ChangeLog, KeyBatch
from pyconsul.types.durations import SECOND
from pyconsul.types.overrides.records import Override
from pyconsul.types.records import (
    CLOCK_TOLERANCE,
    DirEntry,
    HealthCheck,
    Node,
    NodeService,
)
from pyconsul.types.timeline.records import FLAP_INTERVAL, KINDS, Change, Gap
from pyconsul_client.records import SEMAPHORE_FLAGS
from pyconsul_support.limits import Limit

_ROLLOUT_RECORD = re.compile(
    rb'\{"(Host"|Released"|Limit":\d+,"Holders":\{[^}]*\},"Slots")'
)
"""The start of a host's record, the ledger and the state of a rollout of the tools."""
RECENT_MAX = 500
"""The number of KV changes, and of other changes, that ``recent`` returns."""
RETENTION = 25 * 3600 * SECOND
"""The age at which changes expire, which is a little more than the UI shows."""
LAG_MAX = 15 * SECOND
"""A server whose state is older than this does not record changes.

The value exceeds an election, so that the writes in flight during one are recorded.
"""
SEPARATE_FLAPS_MAX = 20
"""After this many quick status changes, a check adds one entry per ``FLAP_INTERVAL``,
so that it does not evict the other checks.
"""
TRACKED_CHECKS_MAX = Limit(20_000, "remembered_checks")
"""Checks whose last status change time a server remembers; the oldest are dropped."""

_BATCH_INTERVAL = 60 * SECOND
_LAG_CHECK_INTERVAL = SECOND // 2
_SIDECAR = "connect-proxy"
_CATEGORIES = {kind: name for name, kinds in KINDS.items() for kind in kinds}
BY_TIME = attrgetter("at")


class ChangeHistory:
    """The changes that this server has applied, with their times.

    ``staleness`` returns the age of the state in nanoseconds, or ``None`` if the server
    has not caught up with a leader since it started. ``is_settled`` returns whether the
    clock is reliable enough to expire changes.
    """

    def __init__(
        self,
        state: StateStore,
        now: Callable[[], int],
        staleness: Callable[[], int | None] = lambda: 0,
        is_settled: Callable[[], bool] = lambda: True,
    ) -> None:
        self._is_settled = is_settled
        self.on_started_behind: Callable[[int], None] = lambda difference: None
        """Called if the clock is behind the history that was saved before a restart."""
        self._state = state
        self.now = now
        self._staleness = staleness
        self._created = self._own_since = now()
        """The times from ``_own_since`` move with this server's clock."""
        self._saved_until = 0
        """The latest of the times before those."""
        self._startup_index: int | None = None
        """The last log index at startup; entries up to this index are not recorded."""
        self._term = 0
        self._last_at = 0
        self._last_index = 0
        self._missed_index = 0
        """The last log index whose changes were not recorded."""
        self._check_lag_at = 0
        self._waiting = CellIndex()
        self.cell = Cell(self._waiting, "changes")
        self.index = 1
        """The index for blocking queries, which rises with every change."""
        self.gaps = [Gap(reason="start", last_index=gaps.OPEN)]
        self.logs = {name: ChangeLog(limit) for name, limit in LIMITS.items()}
        self.since: dict[str, int] = {}
        self._runs: dict[str, tuple[int, int]] = {}
        """The time and ``run`` of the last status change of the checks in ``since``."""
        self._keys = OrderedDict[str, Change]()
        """The last change of each recently written key."""
        self._batch = KeyBatch()
        self._batch_ends = 0

    # -- reading

    @property
    def is_recording(self) -> bool:
        """Whether the last gap has ended."""
        return not self.gaps or bool(self.gaps[-1].end)

    @property
    def started(self) -> int:
        """The time since which the history has no gap."""
        return max((gap.end for gap in self.gaps), default=0) or self._created

    def changes(self, category: str) -> list[Change]:
        """Return the changes of a category, oldest first."""
        changes = list(self.logs[category].entries.values())
        return changes + self._batch.changes() if category == "kv" else changes

    def recent(self) -> list[Change]:
        """Return the latest changes and the last write of each key, newest first."""
        newest = heapq.merge(
            *(
                reversed(log.entries.values())
                for name, log in self.logs.items()
                if name != "kv"
            ),
            key=BY_TIME,
            reverse=True,
        )
        listed = (
            change
            for change in islice(newest, 10 * RECENT_MAX)
            if not change.is_implied and change.state != "updated"
        )
        recent = [*islice(listed, RECENT_MAX), *self._keys.values()]
        return sorted(recent, key=BY_TIME, reverse=True)

    @property
    def last_writes(self) -> Mapping[str, Change]:
        """The last change of each recently written key, oldest first."""
        return self._keys

    def missing(self) -> list[Gap]:
        """Return the gaps, and for each category the period that was dropped."""
        return self.gaps + [
            Gap(end=log.horizon, reason="limit", category=name)
            for name, log in self.logs.items()
            if log.horizon
        ]

    # -- recording

    def on_leader_change(
        self,
        address: str,
        last_index: int,
        term: int,
        node: str = "",
        restored_index: int = 0,
    ) -> None:
        """Record that a leader is known, which is an election unless it is the first.

        The log entries up to the ``last_index`` of the first call predate this server's
        start, and are not recorded.
        """
        if self._startup_index is None:
            self._startup_index = last_index
            self._missed_index = max(self._missed_index, restored_index)
        if address and term > self._term:
            known, self._term = self._term, term
            if known:
                self.logs["elections"].add(
                    Change(
                        at=self._stamp(),
                        index=term,
                        kind="leader",
                        state="elected",
                        name=address,
                        node=node,
                    )
                )
                self._changed(last_index)

    def on_snapshot(self, index: int) -> None:
        """Record that a snapshot replaced the state with that of a log index."""
        self._missed_index = index
        if self.is_recording:
            self._open_gap(min(self._last_index + 1, index), "snapshot")
            self.since.clear()
            self._runs.clear()
            self._keys.clear()
        self.tick(index)

    def tick(self, applied_index: int) -> None:
        """End a gap if the server has caught up, and drop the expired changes."""
        self._last_index = max(self._last_index, applied_index)
        if not self.is_recording and self._is_current(applied_index + 1):
            self._close_gap(applied_index)
        now = self.now()
        if now >= self._batch_ends:
            self._end_batch(now)
        before = now - RETENTION if self._is_settled() else 0
        if [log for log in self.logs.values() if log.expire(before)]:
            self._changed(applied_index)

    def on_clock_jump(self, size: int) -> None:
        """Move the times with the clock, which keeps their order and their ages.

        The times from before this server started move only if they must make room.
        """
        boundary = self._own_since
        room = min(boundary + size - self._saved_until - 1, 0)
        self._relabel(relabel.mover(size, boundary, room))
        self._created += size
        is_separate = boundary and not room
        self._own_since = min(boundary + size, self.now()) if is_separate else 0

    def _relabel(self, move: relabel.Move) -> None:
        self._end_batch(0)
        for log in self.logs.values():
            moved = (relabel.moved_change(c, move) for c in log.entries.values())
            log.relabel(moved, move(log.horizon))
        self.gaps = [relabel.moved_gap(gap, move) for gap in self.gaps]
        self.since = {name: move(at) for name, at in self.since.items()}
        self._runs = {name: (move(at), run) for name, (at, run) in self._runs.items()}
        self._keys = OrderedDict(
            (k, relabel.moved_change(c, move)) for k, c in self._keys.items()
        )
        self._last_at, self._saved_until = move(self._last_at), move(self._saved_until)
        self._check_lag_at = self._batch_ends = 0
        self._changed(0)

    def record(self, index: int, changes: Sequence[RecordChange]) -> None:
        """Record the old and new version of the records that a Raft command changed."""
        now = self.now()
        if now >= self._check_lag_at and not self._can_record(index, now, changes):
            return
        self._last_index = index
        for node, old, new in changes:
            # Unique times identify the entries, and serve as cursors.
            at = self._last_at = now if now > self._last_at else self._last_at + 1
            record = new or old
            if type(record) is DirEntry:
                self._key(at, index, old, new)
                if new is None and record.session:  # That was the end of its lock.
                    self._key(self._stamp(), index, replace(record, session=""), None)
            elif type(record) is HealthCheck:
                self._check(at, index, old, new)
            elif type(record) is Node:
                state = "registered" if old is None else "removed"
                self.logs["deployments"].add(
                    Change(
                        at=at, index=index, kind="node", state=state, name=record.node
                    )
                )
            elif type(record) is NodeService and record.kind != _SIDECAR:
                last = changes[-1]
                is_implied = type(last[1]) is Node and last[1].node == node
                self._instance(index, node, old, new, is_implied=is_implied)
            elif type(record) is Override:
                self._override(index, old, new)
        self._changed(index)

    def _stamp(self) -> int:
        self._last_at = max(self.now(), self._last_at + 1)
        return self._last_at

    def _is_current(self, index: int) -> bool:
        """Return whether a log entry that is applied now was committed just now."""
        if self._startup_index is None or index <= self._startup_index:
            return False
        staleness = self._staleness()
        return staleness is not None and staleness <= LAG_MAX

    def _can_record(
        self, index: int, now: int, changes: Sequence[RecordChange]
    ) -> bool:
        """Return whether to record a log entry, and open or close a gap accordingly."""
        if self._is_current(index):
            if not self.is_recording:
                self._close_gap(index - 1)
            self._check_lag_at = now + _LAG_CHECK_INTERVAL
            return True
        if self.is_recording:
            self._open_gap(index, "lag")
        self._missed_index = max(self._missed_index, index)
        if index >= self.gaps[-1].first_index:
            for _, old, _ in changes:
                if type(old) is HealthCheck:
                    self._forget_check(f"{old.node}/{old.check_id}")
                elif type(old) is DirEntry:
                    self._keys.pop(old.key, None)
        return False

    def _open_gap(self, index: int, reason: str) -> None:
        start = self.now() - (self._staleness() or 0)
        gap = Gap(start=start, reason=reason, first_index=index, last_index=gaps.OPEN)
        self.gaps = gaps.bounded([*self.gaps, gap])
        self._check_lag_at = 0
        self._changed(index)

    def _close_gap(self, last_index: int) -> None:
        now = self.now()
        if self._saved_until > now + CLOCK_TOLERANCE:  # One of the clocks is wrong.
            self.on_started_behind(now - self._saved_until)
            self._relabel(relabel.mover(now - self._saved_until))
            self._own_since = 0
        gap = self.gaps.pop()
        is_quick_restart = gap.reason == "restart" and now - gap.start <= LAG_MAX
        if not is_quick_restart or self._missed_index >= gap.first_index:
            last_index = max(last_index, gap.first_index)
            self.gaps.append(replace(gap, end=now or 1, last_index=last_index))
        self._changed(0)

    def _instance(
        self,
        index: int,
        node: str,
        old: NodeService | None,
        new: NodeService | None,
        *,
        is_implied: bool = False,
    ) -> None:
        if old is not None and new is not None:
            if old.service != new.service:
                self._instance(index, node, old, None)
                old = None
            elif _deployed(old) == _deployed(new):
                return
        instance = new or old
        assert instance is not None
        change = Change(
            at=self._stamp(),
            index=index,
            kind="service",
            state="registered" if old is None else "updated" if new else "removed",
            name=instance.id,
            node=node,
            service=instance.service,
            previous=_version(old) if new else "",
            version=_version(instance),
            is_implied=is_implied,
        )
        self.logs["deployments"].add(change)

    def _override(self, index: int, old: Override | None, new: Override | None) -> None:
        if old and new and (old.service, old.node) != (new.service, new.node):
            self._override(index, old, None)
        rule = new or old
        assert rule is not None
        change = Change(
            at=self._stamp(),
            index=index,
            kind="override",
            state="written" if new else "deleted",
            name=rule.name,
            node=rule.node,
            service=rule.service,
        )
        self.logs["deployments"].add(change)

    def _check(
        self, at: int, index: int, old: HealthCheck | None, new: HealthCheck | None
    ) -> None:
        check = new or old
        assert check is not None
        before, after = old.status if old else "", new.status if new else "removed"
        if before == after:
            return  # It moved to another service, which changes only who may see it.
        name = f"{check.node}/{check.check_id}"
        changed_at = self.since.get(name, 0)
        last_at, run = self._runs.get(name, (0, 0))
        self._forget_check(name)
        if new is not None:
            self._remember_check(name, at)
        is_implied = old is None or new is None
        if is_implied and check.status == "passing":
            return
        is_first_result = before == "critical" and changed_at and not last_at
        if is_implied or is_first_result:
            run = 0
        elif at - last_at > FLAP_INTERVAL:
            run = 1
        elif (run, before, after) != (1, "warning", "critical"):  # The same failure.
            run += 1
        change = Change(
            at=at,
            index=index,
            kind="check",
            state=after,
            name=check.service_id or check.name or check.check_id,
            node=check.node,
            service=check.service_name,
            after=at - changed_at if changed_at else 0,
            check_id=check.check_id,
            previous=before,
            run=run,
            is_implied=is_implied,
        )
        log = self.logs["health"]
        last = log.entries.get(last_at) if change.run > SEPARATE_FLAPS_MAX else None
        if last is not None and at - (last.first_at or last.at) < FLAP_INTERVAL:
            log.discard(last)
            change = replace(
                change,
                count=last.count + 1,
                first_at=last.first_at or last.at,
                previous=last.previous,
            )
        log.add(change)
        if not is_implied:
            self._runs[name] = at, change.run

    def _remember_check(self, name: str, at: int) -> None:
        self.since[name] = at
        if TRACKED_CHECKS_MAX.is_below(len(self.since)):
            self._forget_check(next(iter(self.since)))

    def _forget_check(self, name: str) -> None:
        self.since.pop(name, None)
        self._runs.pop(name, None)

    def _key(
        self, at: int, index: int, old: DirEntry | None, new: DirEntry | None
    ) -> None:
        entry = new or old
        assert entry is not None
        key = entry.key
        if key.startswith(HIDDEN_PREFIX):
            return
        kind, state, holder = "key", "written" if new else "deleted", ""
        before, after = old.session if old else "", new.session if new else ""
        if before != after:
            kind, state = "lock", "taken" if after else "released"
            sessions = self._state.session_get(after or before).value
            holder = sessions[0].node if sessions else ""
        change = Change(
            at=at, index=index, kind=kind, state=state, name=key, node=holder
        )
        keys = self._keys
        keys.pop(key, None)
        keys[key] = change
        if len(keys) > RECENT_MAX:
            keys.popitem(last=False)  # A plain dict would scan its deleted slots.
        if entry.flags == SEMAPHORE_FLAGS and _ROLLOUT_RECORD.match(entry.value):
            return  # Its writes would crowd out the key that has started the rollout.
        if at >= self._batch_ends:
            self._end_batch(at)
        self._batch.add(change)

    def _end_batch(self, now: int) -> None:
        log = self.logs["kv"]
        horizon = log.horizon
        for change in self._batch.changes():
            log.add(change)
        self._batch = KeyBatch()
        # With whole minutes, all servers combine the same writes.
        self._batch_ends = now - now % _BATCH_INTERVAL + _BATCH_INTERVAL
        if log.horizon != horizon:
            self._changed(0)

    def _changed(self, index: int) -> None:
        self.index = index if index > self.index else self.index + 1
        for waiter in self._waiting.pop_waiters(self.cell.name):
            waiter.fire()

    # -- copies

    def export(self, applied_index: int) -> Archive:
        """Return a copy of the history, which covers the log up to an index."""
        missing = list(self.gaps)
        if self.is_recording:
            missing.append(
                Gap(
                    start=self.now() - (self._staleness() or 0),
                    reason="restart",
                    first_index=max(applied_index, self._last_index) + 1,
                    last_index=gaps.OPEN,
                )
            )
        return Archive(
            gaps=missing,
            horizons={name: log.horizon for name, log in self.logs.items()},
            changes=list(chain.from_iterable(map(self.changes, self.logs))),
            last_writes=list(self._keys.values()),
            since=dict(self.since),
        )

    def merge(self, other: Archive) -> SlicedWork[None]:
        """Adopt another history, and keep the own changes that fall in its gaps.

        A server that is recording must already have applied the entries that ``other``
        covers, or it would record them again.
        """
        if self._startup_index is None:  # This is the server's own saved history.
            self._saved_until = relabel.newest_time(other)
            self._own_since = max(self._own_since, self._saved_until + 1)
        theirs: dict[str, list[Change]] = {name: [] for name in self.logs}
        known = (change for change in other.changes if change.kind in _CATEGORIES)
        yield from for_each(known, lambda c: theirs[_CATEGORIES[c.kind]].append(c))
        terms = {change.index for change in theirs["elections"]}

        def is_only_ours(change: Change) -> bool:
            if change.kind == "leader":
                return change.index not in terms
            return gaps.contains(other.gaps, change.index)

        self._end_batch(self.now())
        copied_until = self._last_at
        ours = {name: self.changes(name) for name in self.logs}
        logs: dict[str, ChangeLog] = {}
        for name, changes in theirs.items():
            yield from for_each(
                ours[name], lambda c, to=changes: is_only_ours(c) and to.append(c)
            )
            horizon = max(self.logs[name].horizon, other.horizons.get(name, 0))
            logs[name] = ChangeLog(LIMITS[name], horizon)
            yield from for_each(sorted(changes, key=BY_TIME), logs[name].add)
        for name, log in self.logs.items():
            newest = reversed(log.entries.values())
            added = list(takewhile(lambda change: change.at > copied_until, newest))
            for change in filter(is_only_ours, reversed(added)):
                logs[name].add(change)
        self.logs = logs
        self.gaps = gaps.common(self.gaps, other.gaps)
        self._changed(0)
        yield
        yield from self._merge_latest(other, theirs["health"])
        self._changed(0)

    def _merge_latest(self, other: Archive, health: list[Change]) -> SlicedWork[None]:
        """Keep the later of the two times that are known for each check and key."""

        def merge_since(item: tuple[str, int]) -> None:
            if item[1] > self.since.get(item[0], 0):
                self._remember_check(*item)

        def merge_run(change: Change) -> None:
            name = f"{change.node}/{change.check_id}"
            if self.since.get(name) == change.at and not change.is_implied:
                self._runs[name] = change.at, change.run

        yield from for_each(other.since.items(), merge_since)
        yield from for_each(health, merge_run)
        writes = sorted([*other.last_writes, *self._keys.values()], key=BY_TIME)
        latest = {change.name: change for change in writes}.values()
        recent = sorted(latest, key=BY_TIME)[-RECENT_MAX:]
        self._keys = OrderedDict((change.name, change) for change in recent)


def _deployed(service: NodeService) -> object:
    """Return the fields of an instance whose change counts as a deployment."""
    return service.address, service.port, service.tags or None, service.meta or None


def _version(service: NodeService | None) -> str:
    return service.meta.get("version", "") if service and service.meta else ""
