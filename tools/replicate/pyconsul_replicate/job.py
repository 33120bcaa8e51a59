"""One-way replication of one KV tree to one destination.

A full pass reads the source and the destination and compares their content. After that,
blocking queries watch sub-prefixes of the source tree, and only the changed keys are
written. Every write uses check-and-set. A failed check or another inconsistency
triggers a new full pass.

A pass writes up to three concurrent transactions, and values that do not fit into one
individually. The first transaction stores the blocked deletes and the source's position
in the status key, so a crash cannot lose them. The last one updates consul-replicate's
``LastReplicated``.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from pyconsul_client.blocking.trust import Trust
from pyconsul_client.errors import ApiError
from pyconsul_support.limits import Limit

from .base_job import BaseJob, BlockedDeletes
from .batches import MAX_OPERATIONS, Operation, batches, fits, too_large
from .concurrency import for_each
from .continuity import (
    REFRESH_S,
    Position,
    discontinuity,
    missing_tombstone,
    newest_key_age,
    position_of,
)
from .delete_guard import Decision, DeleteGuard, PassContext
from .errors import (
    ConcurrentWriterError,
    IncompletePassError,
    SetupError,
    is_unwritable,
    write_error,
)
from .model import DestinationKey, Entry, is_directory
from .origin import Origin
from .plan import Delete, Plan, Write, plan, plan_changes
from .preflight import check_loop, check_sides
from .report import Warner, differences, size
from .status_key import LastPass, StatusKey
from .store import Listing, Status

FEW_DELETES = 16
"""More deletes than this in one change are judged by a full pass."""
IN_FLIGHT = 3
MAX_PASSES = Limit(5, "replicate_passes")
"""Consecutive passes that conflict with concurrent writes at the destination; the job
then fails and is retried.
"""


class _Comparison(msgspec.Struct):
    """Both sides' keys, and the plan that makes them equal."""

    source: Listing
    destination: Listing
    held: dict[str, Entry]
    planned: Plan
    position: Position
    doubt: str
    """Why the source's history does not continue that of the status key."""


class Job(BaseJob):
    """Replicates one prefix in one direction; failures raise ClientError."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._configured = self.settings
        self.source_keys: dict[str, int] = {}
        """The replicated source keys, with their modify indexes."""
        self.index = 0
        self.watched_until = 0.0
        """The Unix time until which blocking queries have reported every change."""
        self._destination_keys: dict[str, DestinationKey] = {}
        self._stored = StatusKey(
            self.destination,
            f"{self.settings.status_dir.strip('/')}/{self.pair.status_name}",
        )
        self._last_pass = LastPass(self.destination.agent.name, self._stored.key)
        self.is_filtered = False
        """Whether ACLs removed keys from the last full listing of the source."""
        self._hidden: list[str] = []
        self._decision = Decision()
        self._warn = Warner(self.logger, self.rules)
        self._filtered_out: set[str] = set()
        """Source keys that the filter excluded when they were last seen."""
        self.guard = DeleteGuard(
            self.pair, self.rules, self.source, self.key_filter.manages
        )
        self.guards = (self.guard,)

    @property
    def name(self) -> str:
        """A description of the job's source and destination, for log messages."""
        datacenter = self._datacenters[0]
        left = (self.pair.source or "/") + (f"@{datacenter}" if datacenter else "")
        right = f"{self.destination.agent.name} {self.pair.destination or '/'}"
        return f"{left} to {right}"

    async def check(self) -> None:
        """Check that the job's source and destination can be replicated safely.

        Raises SetupError if they are the same cluster or form a replication loop.
        """
        settings = self.settings
        self._datacenters = await check_sides(
            self.pair, self.source, self.destination, addressed=settings.addressed
        )
        if self.rules.origin:
            try:
                self.key_filter.origin = Origin(*self._datacenters)
            except ValueError as error:
                raise SetupError(f"origin: {error}") from error
        await self.check_loop()

    async def check_loop(self) -> None:
        """Raise SetupError if the source is itself replicated from the destination.

        A job in the opposite direction is detected by the status key that it writes.
        Two jobs that start simultaneously have not written their status keys yet, so
        the caller repeats this check after a replication pass.
        """
        settings = self.settings
        if not settings.allow_loop:
            await check_loop(
                self.pair, self.source, self._datacenters, settings.status_dir,
                warn=self._warn_once, marked=self.rules.origin,
            )  # fmt: skip

    async def verify(self) -> bool:
        """Print how the source and destination differ; return ``True`` if they are
        equal.

        The comparison uses consistent reads.
        """
        found = await self._compare(consistent=True)
        planned = found.planned
        self._print_plan(planned, found.held)
        is_hidden = await self._shows_hidden((found.source, found.destination))
        # A locked copy that differs from its source key is a difference.
        if is_hidden or planned.changes or set(planned.locked) - set(planned.absent):
            return False
        total = sum(size(entry.value) for entry in found.source.entries)
        self.show(f"# {self.name}: {planned.unchanged} keys equal, {total} bytes")
        return True

    async def dry_run(self) -> bool:
        """Print the changes that replication would make, without applying them.

        Returns ``True`` if there are no changes.
        """
        found = await self._compare()
        self._print_plan(found.planned, found.held)
        await self._shows_hidden((found.source, found.destination))
        for problem in (await self._decide(found)).problems():
            self.show(f"# {problem}")
        return not found.planned.changes

    async def blocked_deletes(self) -> list[BlockedDeletes]:
        """Return the deletes that a pass would block now, without writing."""
        decision = await self._decide(await self._compare(consistent=True))
        if not (decision.block and decision.blocked):
            return []
        reason = decision.block.reason
        return [BlockedDeletes(self.destination, self.guard, decision.blocked, reason)]

    @property
    def last_blocked_key(self) -> str:
        """The copy that ``accept-deletes`` would delete last, or ``""``."""
        return self._decision.blocked[-1].key if self._decision.blocked else ""

    async def sync(self) -> None:
        """Make the destination match the source, with as many full passes as needed.

        Raises IncompletePassError if deletes were blocked, or keys skipped or hidden.
        """
        for _ in range(MAX_PASSES):
            if await self._pass():
                return
        raise ApiError(500, f"{self.name}: the destination keeps changing")

    async def _pass(self) -> bool:
        """Compare the whole tree and write the differences to the destination.

        Returns ``False`` if destination keys changed concurrently.
        """
        clock = asyncio.get_running_loop().time
        started_at, read_at = time.time(), clock()
        found = await self._compare()
        self.settings = self._configured.for_read_time(clock() - read_at)
        source, planned, position = found.source, found.planned, found.position
        self.index = source.index
        self._filtered_out = set(planned.filtered_out)
        self._destination_keys = {
            entry.key: DestinationKey(
                entry.modify_index, bool(entry.session), self.key_filter.is_copy(entry)
            )
            for entry in found.held.values()
        }
        self._warn(planned)
        counters, index = self.counters, max(source.index, position.index)
        counters.passes += 1
        counters.source_keys = len(self.source_keys)
        counters.source_index = index
        counters.skipped_locked = len(planned.locked)
        self.is_filtered = source.is_filtered
        self._hidden = await self._hidden_problems(source)
        counters.partly_hidden = bool(self._hidden)
        self._decision = decision = await self._decide(found)
        old = self._stored.status
        status = Status(
            last_replicated=source.index,
            source=self.pair.written[0],
            destination=self.pair.written[1],
            datacenter=self._datacenters[0],
            into=self._datacenters[1],
            source_index=index,
            cluster=position.cluster,
            origin=self.rules.origin,
            identity=position.identity or old.identity,
            restored_at=position.restored_at,
            blocked=decision.block,
        )
        if not position.identity:
            status = self._with_newest(status, started_at)
        if found.doubt:
            counters.seen_index = 0
        elif not planned.changes and old.source_index:
            # Writes to other prefixes are no reason to rewrite the status key.
            unchanged = replace(status, source_index=old.source_index)
            if status.seen_at and old.seen_at:
                unchanged = replace(unchanged, seen_at=old.seen_at)
            status = old if unchanged == old else status
        self._unwritable = {}
        if not await self._execute(planned.writes, decision.allowed, status):
            return False
        if status.newest:
            self._last_pass.save(status.newest, started_at)
        counters.waiting_deletes = self.guard.waiting
        counters.caught_up(index)
        self._report([decision], *self._hidden)
        return True

    async def hand_over(self, *, has_standby: bool) -> None:
        """Store the time of the last pass for a successor that cannot find it here."""
        status, last = self._stored.status, self._last_pass
        is_outdated = status.seen_at and last.at >= status.seen_at + REFRESH_S
        if is_outdated and (has_standby or not last.is_stored):
            # The check-and-set suffices after the leader lock has been released.
            write = self._stored.write(replace(status, seen_at=last.at))
            await self.destination.write_large(write)

    def _with_newest(self, status: Status, read_at: float) -> Status:
        """Add what shows the restore of a source without IDs to a later pass."""
        keys, root = self.source_keys, self.pair.source
        if root in keys and not is_directory(root) and not self.pair.only_key:
            keys = keys | {root: 0}  # The prefix's index does not cover this key.
        newest = max(keys.values(), default=0) if self.rules.delete else 0
        return replace(status, newest=newest, seen_at=read_at if newest else None)

    async def _decide(self, found: _Comparison) -> Decision:
        status, planned = self._stored.status, found.planned
        seen = status.source_index or status.last_replicated
        context = PassContext(
            source_keys=len(self.source_keys),
            copies=found.held,
            new_copies=(write.key for write in planned.writes),
            absent=planned.absent,
            block=status.blocked,
            is_first=not seen,
            has_survivors=any(e.create_index <= seen for e in found.source.entries),
            is_complete=found.source.trust is Trust.COMPLETE,
            doubt=found.doubt,
        )
        return await self.guard.decide(planned.deletes, context)

    async def apply(
        self, changed: Sequence[Entry], removed: Sequence[str], index: int
    ) -> bool:
        """Replicate the ``changed`` source entries and the ``removed`` source keys.

        ``index`` is the source's Consul index for these changes. Returns ``True`` on
        success, or ``False`` if the caller must compare the whole source and
        destination trees again.
        """
        if await self._needs_full_pass(changed, removed):
            return False
        for entry in changed:
            if self.key_filter.includes(entry.key):
                self.source_keys[entry.key] = entry.modify_index
                self.guard.cancel(self.pair.to_destination(entry.key))
        for key in removed:
            self.source_keys.pop(key, None)
        gone = [key for key in removed if key not in self._filtered_out]
        planned = plan_changes(self.key_filter, changed, gone, self._destination_keys)
        self._filtered_out.difference_update(removed, (entry.key for entry in changed))
        self._filtered_out.update(planned.filtered_out)
        self._warn(planned)
        due = self.guard.due(planned.deletes, whole=False)
        if due and len((await self.guard.confirm(due))[0]) < len(due):
            return False  # A key is hidden, or has reappeared.
        old = self._stored.status
        status = replace(
            old, last_replicated=index, source_index=max(old.source_index, index)
        )
        if old.restored_at is not None:  # The source has no IDs.
            status = self._with_newest(status, time.time())
        if not await self._execute(planned.writes, due, status):
            return False
        counters = self.counters
        counters.changes += len(changed) + len(removed)
        counters.source_keys = len(self.source_keys)
        counters.source_index = status.source_index
        counters.waiting_deletes = self.guard.waiting
        try:
            self._report([self._decision], *self._hidden)
        except IncompletePassError as error:
            self.log_incomplete(error)
        return True

    async def _needs_full_pass(
        self, changed: Sequence[Entry], removed: Sequence[str]
    ) -> bool:
        """Return whether a change might begin or end a block, or another problem."""
        status, known = self._stored.status, self.source_keys
        if status.blocked or self.counters.problem:
            added = (entry.key for entry in changed if entry.key not in known)
            for key in (*added, *removed):
                copy = self.pair.to_destination(key)
                if status.blocked and status.blocked.covers(copy):
                    return True
                if copy in self._unwritable or key in self._decision.hidden:
                    return True
        if not removed:
            return False
        return bool(
            len(removed) > FEW_DELETES
            or len(removed) * 2 >= len(known)
            or self.guard.limit_reason(len(removed), len(self._destination_keys))
            or discontinuity(status, await position_of(self.source))
        )

    async def _compare(self, *, consistent: bool = False) -> _Comparison:
        """Load the status key, and then compare both sides."""
        await self._load_status()
        found = await self._read_sides(consistent)
        is_stale = self.source.allows_stale and not consistent
        if is_stale and (found.doubt or found.planned.deletes):
            found = await self._read_sides(True)
        if found.doubt:
            # The listing might be from before the restore that the position shows.
            again = await self._read_sides(True)
            found = replace(again, position=found.position, doubt=found.doubt)
        includes = self.key_filter.includes
        self.source_keys = {
            e.key: e.modify_index for e in found.source.entries if includes(e.key)
        }
        return found

    async def _load_status(self) -> None:
        await self._stored.load(self._datacenters[0] if self.rules.origin else "")

    async def _read_sides(self, consistent: bool) -> _Comparison:
        pair, status = self.pair, self._stored.status
        is_stale = self.source.allows_stale and not consistent
        # IDs that are stored for the first time must be older than the listing.
        identity = status.identity or await self.source.identity(stale=is_stale)
        here, there = await asyncio.gather(
            self.source.tree(pair, source=True, consistent=consistent),
            self.destination.tree(pair, source=False, consistent=consistent),
        )
        position = await position_of(self.source, stale=is_stale)
        held = {entry.key: entry for entry in there.entries}
        planned = plan(self.key_filter, here.entries, held)
        doubt = discontinuity(replace(status, identity=identity), position)
        has_fallen = here.prefix_index < status.newest
        passed_at = self._last_pass.load(status.newest) if has_fallen else 0.0
        age_s = newest_key_age(
            time.time(), status.seen_at, passed_at, self.watched_until
        )
        # Deleting a tree that contains the prefix leaves no tombstone below the prefix.
        if here.entries and not doubt:
            doubt = missing_tombstone(status, here.prefix_index, age_s)
        if not (status.identity or doubt):
            position = replace(position, identity=identity)
        if planned.absent and not doubt:
            known = self.source_keys
            if any(e.modify_index < known.get(e.key, 0) for e in here.entries):
                doubt = "has older versions than before, so it was restored"
        return _Comparison(here, there, held, planned, position, doubt)

    def _print_plan(self, planned: Plan, held: dict[str, Entry]) -> None:
        self.show(
            f"# {self.name}: {planned.changes} to change, {planned.unchanged} equal"
        )
        for line in differences(planned, held):
            self.show(line)
        for key in sorted(planned.locked):
            self.show(f"! {key} (locked)")
        for key in sorted(planned.foreign):
            self.show(f"! {key} (the destination's own)")

    async def _execute(
        self, writes: list[Write], deletes: list[Delete], status: Status
    ) -> bool:
        """Write changes and the status; return ``False`` after a concurrent write."""
        large = [w for w in writes if too_large(w)]
        small = [w for w in writes if not too_large(w)] if large else writes
        total, most = len(writes) + len(deletes), self.destination.max_operations
        if not total and status == self._stored.status:
            return True
        groups = list(batches([*small, *deletes], most))
        done, clean = 0, True

        async def commit(group: list[Operation]) -> None:
            nonlocal done, clean
            clean = await self._commit(group) and clean
            done += len(group)
            if self.progress:
                self.progress(self.name, done, total)

        try:
            first = groups[0] if groups else []
            if len(first) == total and fits(first, self._stored.write(status), most):
                return await self._commit(first, status)
            await self._commit([], self._unfinished(status))
            await for_each(groups, commit, IN_FLIGHT)
            for write in large:
                clean = await self._write_large(write) and clean
            if clean and not self._unwritable:
                await self._commit([], status)
        except ConcurrentWriterError:
            self.counters.conflicts += 1
            return False
        if self.progress and total > MAX_OPERATIONS and done < total:
            self.progress(self.name, total, total)
        return clean

    def _unfinished(self, status: Status) -> Status:
        return replace(status, last_replicated=self._stored.status.last_replicated)

    async def _commit(
        self, group: list[Operation], status: Status | None = None
    ) -> bool:
        """Commit operations, and optionally the status, in one transaction.

        If some operations fail, the others are retried. Returns ``False`` if a
        check-and-set failed.
        """
        clean, stored, reloads = True, self._stored, 0
        while group or status:
            batch = [*group, stored.write(status)] if status else group
            new, failed = await self.destination.commit(batch, reports_size=True)
            if not failed:
                if status:
                    stored.written(status, new[stored.key])
                self._committed(group, new)
                break
            if (reason := failed.pop(len(group), None)) is not None:
                reloads += 1
                await self._reload_status(reason, reloads)
            for at, reason in failed.items():
                if is_unwritable(reason):
                    self._unwritable[group[at].key] = reason
                else:
                    self.counters.conflicts += 1
                    clean = False
            if failed and status:
                status = self._unfinished(status)
            group = [op for at, op in enumerate(group) if at not in failed]
        return clean

    async def _reload_status(self, reason: str, reloads: int) -> None:
        """Prepare to repeat a failed status write, if the decisions still hold."""
        stored = self._stored
        if is_unwritable(reason):
            raise write_error(stored.key, reason)
        before = stored.status
        await self._load_status()
        now = stored.status
        is_progress = now.source_index >= before.source_index
        if reloads > MAX_PASSES or now.blocked != before.blocked or not is_progress:
            raise ConcurrentWriterError(f"{stored.key}: written by another instance")

    def _committed(self, group: list[Operation], indexes: dict[str, int]) -> None:
        deleted = 0
        for operation in group:
            key = operation.key
            if isinstance(operation, Delete):
                self._destination_keys.pop(key, None)
                self.guard.cancel(key)
                deleted += 1
            else:
                self._destination_keys[key] = DestinationKey(indexes.get(key, 0))
                self._wrote(operation)
        self.guard.record_deletes(deleted)
        self.counters.deleted += deleted

    async def _write_large(self, write: Write) -> bool:
        try:
            if not await self.destination.write_large(write):
                self.counters.conflicts += 1
                return False
        except ApiError as error:
            if not is_unwritable(error.text):
                raise
            self._unwritable[write.key] = error.text
            return True
        for entry in (await self.destination.entries(write.key, exact=True)).entries:
            self._destination_keys[entry.key] = DestinationKey(
                entry.modify_index, bool(entry.session)
            )
        self._wrote(write)
        return True

    def _wrote(self, write: Write) -> None:
        if self._unwritable:
            self._unwritable.pop(write.key, None)
        self.counters.written += 1
        self.counters.bytes += size(write.value)
