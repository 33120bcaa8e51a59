"""One-way replication of one KV tree to one destination.

A full pass reads the source and the destination and compares their content. After that,
blocking queries watch sub-prefixes of the source tree, and only the changed keys are
written. Every write uses check-and-set. A failed check or another inconsistency
triggers a new full pass.

A pass writes up to three concurrent transactions, and values that do not fit into one
individually. The last transaction updates the status key, which has consul-replicate's
``LastReplicated``, ``Source`` and ``Destination``, plus ``Datacenter``, ``Into`` and
``SourceIndex``.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

import msgspec

from pyconsul_client.errors import ApiError
from pyconsul_replicate.base_job import BaseJob
from pyconsul_support.limits import Limit

from .batches import (
    MAX_OPERATIONS,
    Operation,
    UnconditionalWrite,
    batches,
    fits,
    too_large,
)
from .delete_guard import SINGLE_READS_MAX, DeleteGuard, PassContext
from .errors import IncompletePassError, SetupError, write_error
from .model import DestinationKey, Entry
from .origin import Origin
from .plan import (
    Delete,
    Plan,
    Write,
    delete_block_reason,
    plan,
    plan_changes,
)
from .preflight import check_loop, check_sides
from .report import Warner, differences, size
from .store import Listing, Status, status_value

IN_FLIGHT = 3
MAX_PASSES = Limit(5, "replicate_passes")
"""Consecutive passes that conflict with concurrent writes at the destination; the job
then fails and is retried.
"""


class Job(BaseJob):
    """Replicates one prefix in one direction; failures raise ClientError."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.source_keys: dict[str, int] = {}
        """The replicated source keys, with their modify indexes."""
        self.index = 0
        self._destination_keys: dict[str, DestinationKey] = {}
        self._status = Status()
        self._status_key = (
            f"{self.settings.status_dir.strip('/')}/{self.pair.status_name}"
        )
        self._cluster = ""
        self._warn = Warner(self.logger, self.rules)
        self._filtered_out: set[str] = set()
        """Source keys that the filter excluded when they were last seen."""
        self.guard = DeleteGuard(
            self.pair, self.rules, self.source, self.key_filter.includes
        )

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
        self._cluster = await self.source.cluster()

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
                marked=self.rules.origin,
            )  # fmt: skip

    async def verify(self) -> bool:
        """Print how the source and destination differ; return ``True`` if they are
        equal.

        The comparison uses consistent reads.
        """
        source_listing, held, planned = await self._compare(consistent=True)
        self._print_plan(planned, held)
        total = sum(size(entry.value) for entry in source_listing.entries)
        if not planned.changes:
            self.show(f"# {self.name}: {planned.unchanged} keys equal, {total} bytes")
        return not planned.changes

    async def dry_run(self) -> bool:
        """Print the changes that replication would make, without applying them.

        Returns ``True`` if there are no changes.
        """
        _, held, planned = await self._compare()
        self._print_plan(planned, held)
        limit = delete_block_reason(
            self.pair,
            self.rules,
            deletes=len(planned.deletes),
            source_keys=len(self.source_keys),
            destination_keys=len(held),
            source_index=1,
            last_index=0,
        )
        if limit:
            self.show(f"# {limit}")
        return not planned.changes

    async def sync(self) -> None:
        """Make the destination match the source, with as many full passes as needed.

        Raises IncompletePassError if deletes were blocked.
        """
        for _ in range(MAX_PASSES):
            if await self._pass():
                return
        raise ApiError(500, f"{self.name}: the destination keeps changing")

    async def _pass(self) -> bool:
        """Compare the whole tree and write the differences to the destination.

        Returns ``False`` if destination keys changed concurrently.
        """
        (source_listing, held, planned), status, index = await asyncio.gather(
            self._compare(),
            self.destination.status(self._status_key),
            self.source.kv_index(),
        )
        self._status = status
        self.index = source_listing.index
        self._filtered_out = set(planned.filtered_out)
        self._destination_keys = {
            entry.key: DestinationKey(
                entry.modify_index, bool(entry.session), self.key_filter.is_copy(entry)
            )
            for entry in held.values()
        }
        self._warn(planned)
        counters = self.counters
        counters.passes += 1
        counters.source_keys = len(self.source_keys)
        counters.source_index = index
        counters.skipped_locked = len(planned.locked)
        due = self.guard.due(planned.deletes, whole=True)
        deletes, refused = await self.guard.confirm(due, self._pass_context())
        clean = await self._execute(
            planned.writes, deletes, source_listing.index, index
        )
        if not clean:
            return False
        counters.refused_deletes = len(due) if refused else 0
        counters.waiting_deletes = self.guard.waiting
        counters.last_success = time.time()
        counters.caught_up(max(source_listing.index, index))
        if refused:
            raise IncompletePassError(f"{self.name}: {refused}")
        return True

    async def apply(
        self, changed: Sequence[Entry], removed: Sequence[str], index: int
    ) -> bool:
        """Replicate the ``changed`` source entries and the ``removed`` source keys.

        ``index`` is the source's Consul index for these changes. Returns ``True`` on
        success, or ``False`` if the caller must compare the whole source and
        destination trees again.
        """
        if len(removed) > SINGLE_READS_MAX:
            return False  # The delete limit must be checked against the whole tree.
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
        deletes, refused = await self.guard.confirm(due, self._pass_context())
        top = max(self._status.source_index, index)
        if not await self._execute(planned.writes, deletes, index, top):
            return False
        counters = self.counters
        counters.changes += len(changed) + len(removed)
        counters.source_keys = len(self.source_keys)
        counters.source_index = top
        counters.last_success = time.time()
        if refused:
            counters.refused_deletes = len(due)
            self.logger.error(f"{self.name}: {refused}")
        counters.waiting_deletes = self.guard.waiting
        # If a deleted key has reappeared, a full pass copies it.
        return refused != "" or len(deletes) == len(due)

    async def _compare(
        self, *, consistent: bool = False
    ) -> tuple[Listing, dict[str, Entry], Plan]:
        """Return the source's listing, the destination's entries and the plan."""
        pair = self.pair
        source_listing, there = await asyncio.gather(
            self.source.tree(pair, source=True, consistent=consistent),
            self.destination.tree(pair, source=False, consistent=consistent),
        )
        held = {entry.key: entry for entry in there.entries}
        includes = self.key_filter.includes
        self.source_keys = {
            e.key: e.modify_index for e in source_listing.entries if includes(e.key)
        }
        planned = plan(self.key_filter, source_listing.entries, held)
        return source_listing, held, planned

    def _pass_context(self) -> PassContext:
        return PassContext(
            len(self.source_keys),
            len(self._destination_keys),
            self._status,
            self._cluster,
        )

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
        self,
        writes: list[Write],
        deletes: list[Delete],
        last: int,
        source_index: int,
    ) -> bool:
        large = [w for w in writes if too_large(w)]
        small = [w for w in writes if not too_large(w)] if large else writes
        operations: list[Operation] = [*small, *deletes]
        total, clean = len(operations) + len(large), True
        mark = self._status_write(last, source_index, force=total > 0)
        if not total and mark is None:
            return True
        most = self.destination.max_operations
        groups = list(batches(operations, most))
        final: list[Operation] = []
        if groups and mark is not None and not large and fits(groups[-1], mark, most):
            final = groups.pop()
        done = 0
        waiting = iter(groups)

        async def work() -> None:
            nonlocal done, clean
            for group in waiting:
                clean = await self._commit(group, None) and clean
                done += len(group)
                if self.progress:
                    self.progress(self.name, done, total)

        try:
            async with asyncio.TaskGroup() as workers:
                for _ in range(min(IN_FLIGHT, len(groups))):
                    workers.create_task(work())
        except BaseExceptionGroup as group:
            raise group.exceptions[0] from None  # One error is enough to retry.
        for write in large:
            clean = await self._write_large(write) and clean
        # Write the status last, so that a crash before it repeats the same comparison.
        if clean and (final or mark):
            clean = await self._commit(final, mark)
        if self.progress and total > MAX_OPERATIONS:
            self.progress(self.name, total, total)
        return clean

    async def _commit(
        self, group: list[Operation], mark: UnconditionalWrite | None
    ) -> bool:
        """Commit the KV operations ``group`` to the destination in one transaction.

        ``mark`` is an optional extra write that records the replication progress. If
        some operations fail their check-and-set, the remaining operations are retried
        without ``mark``. Returns ``True`` if all operations were committed.
        """
        clean, deleted = True, 0
        while group or mark:
            new, failed = await self.destination.commit(
                [*group, mark] if mark else group
            )
            if not failed:
                for operation in group:
                    if isinstance(operation, Delete):
                        self._destination_keys.pop(operation.key, None)
                        self.guard.cancel(operation.key)
                        deleted += 1
                    else:
                        self._destination_keys[operation.key] = DestinationKey(
                            new.get(operation.key, 0)
                        )
                        self._wrote(operation)
                self.guard.record_deletes(deleted)
                self.counters.deleted += deleted
                return clean
            if min(failed) >= len(group):
                raise write_error(self._status_key, next(iter(failed.values())))
            first = min(failed)
            if "ermission denied" in failed[first]:
                raise write_error(group[first].key, failed[first])
            clean = False
            mark = None  # Write the status only once a pass has no work left.
            self.counters.conflicts += len(failed)
            group = [op for at, op in enumerate(group) if at not in failed]
        return clean

    async def _write_large(self, write: Write) -> bool:
        if not await self.destination.write_large(write):
            self.counters.conflicts += 1
            return False
        for entry in (await self.destination.entries(write.key, exact=True)).entries:
            self._destination_keys[entry.key] = DestinationKey(
                entry.modify_index, bool(entry.session)
            )
        self._wrote(write)
        return True

    def _wrote(self, write: Write) -> None:
        self.counters.written += 1
        self.counters.bytes += size(write.value)

    def _status_write(
        self, last: int, source_index: int, *, force: bool
    ) -> UnconditionalWrite | None:
        old = self._status
        if not self.rules.allow_mass_delete:
            source_index = max(source_index, old.source_index)
        # Keep the previous cluster identity until ``allow_mass_delete`` permits the
        # change.
        known = old.cluster and not self.rules.allow_mass_delete
        new = Status(
            last_replicated=last,
            source=self.pair.written[0],
            destination=self.pair.written[1],
            datacenter=self._datacenters[0],
            into=self._datacenters[1],
            source_index=source_index,
            cluster=old.cluster if known else self._cluster or old.cluster,
            origin=self.rules.origin,
        )
        if not force and new == msgspec.structs.replace(old, source_index=source_index):
            return None
        self._status = new
        return UnconditionalWrite(self._status_key, status_value(new))
