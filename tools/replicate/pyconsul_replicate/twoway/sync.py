"""Replicate one KV tree in both directions between two clusters.

The job watches both clusters with blocking queries. After each change, it compares the
two trees and applies the differences.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from operator import attrgetter

import msgspec

from pyconsul_client.blocking.trust import Trust
from pyconsul_client.errors import ApiError, ClientError
from pyconsul_client.http.responses import Response
from pyconsul_replicate.base_job import BaseJob, BlockedDeletes
from pyconsul_replicate.delete_guard import Decision, DeleteGuard, PassContext
from pyconsul_replicate.errors import ConcurrentWriterError, IncompletePassError
from pyconsul_replicate.history import edit_times
from pyconsul_replicate.model import CONFLICT_DIR
from pyconsul_replicate.plan import Delete
from pyconsul_replicate.preflight import check_loop, check_sides
from pyconsul_replicate.report import LISTED_KEYS_MAX, TTL_DROPPED, size
from pyconsul_replicate.store import Listing, listing
from pyconsul_support.limits import Limit

from .apply import Change, PassApplier, name_at
from .census import Census
from .ledger import Ledger
from .merge import SIDES, FirstSeen, Merge, Remove, Rows, Side, merge, other_side

MAX_PASSES = Limit(20, "replicate_twoway_passes")
"""Consecutive two-way passes that conflict with concurrent writes; the job then fails
and is retried.
"""
ECHO_S = 0.25
"""Seconds to wait for a watch to report this instance's own writes."""
TIE_S = 1.0
"""Edits whose recorded times are closer than this have no known order."""
UpdateQueue = asyncio.Queue[tuple[Side, Listing] | ClientError]
_HELD = "is locked on one side and differs: skipped"
_UNORDERED = (
    "changed at both sides: cannot tell which edit is later, so the source wins"
)
_OPEN = "changed at both sides: skipped"


@dataclass(eq=False, repr=False, kw_only=True)
class TwoWayJob(BaseJob):
    """Replicates one prefix in both directions; failures raise ClientError."""

    policy: str
    """One of ``merge.POLICIES``."""

    def __post_init__(self) -> None:
        super().__post_init__()
        pair, rules = self.pair, self.rules
        self._stores = source, destination = self.source, self.destination
        self._reverse_pair = msgspec.structs.replace(
            pair, source=pair.destination, destination=pair.source
        )
        # Each side's guard confirms its deletes by reading the other side.
        self.guards = (
            DeleteGuard(
                self._reverse_pair, rules, destination, self.key_filter.includes
            ),
            DeleteGuard(pair, rules, source, self.key_filter.manages),
        )
        self._ledger = self._make_ledger(("", ""))
        self._watched = FirstSeen()
        self._listings: tuple[Listing, Listing] | None = None
        """The listings for the next comparison; ``None`` means that they must be
        read.
        """
        self._warned: set[tuple[str, str]] = set()

    @property
    def name(self) -> str:
        """A description of the job's source and destination, for log messages."""
        return f"{self._side_name(0)} and {self._side_name(1)}"

    def _side_name(self, side: Side) -> str:
        root = (self.pair.source, self.pair.destination)[side] or "/"
        where = self._datacenters[side] or self._stores[side].agent.name
        return f"{root}@{where}"

    async def check(self) -> None:
        """Check that the job's source and destination can be replicated safely.

        Raises SetupError if they are the same cluster or form a replication loop.
        """
        self._datacenters = await check_sides(
            self.pair, *self._stores, addressed=self.settings.addressed
        )
        here, there = [await store.cluster() for store in self._stores]
        self._ledger = self._make_ledger((here, there))
        await self._ledger.locate()
        await self.check_loop()

    async def check_loop(self) -> None:
        """Raise SetupError if another replicator also copies keys between this source
        prefix and this destination prefix.
        """
        if self.settings.allow_loop:
            return
        look = partial(
            check_loop,
            status_dir=self.settings.status_dir,
            own=self._ledger.names,
            warn=self._warn_once,
        )
        here, there = self._datacenters
        await look(self.pair, self.source, (here, there))
        await look(self._reverse_pair, self.destination, (there, here))

    def _make_ledger(self, clusters: tuple[str, str]) -> Ledger:
        return Ledger(
            self.pair, self.rules, self._stores, self.settings.status_dir,
            self._datacenters, clusters,
        )  # fmt: skip

    # -- verify and dry run -----------------------------------------------

    async def verify(self) -> bool:
        """Print how the two sides differ; return ``True`` if they are equal.

        The comparison uses consistent reads.
        """
        listings, rows, merged = await self._compare()
        self._print_merge(merged)
        is_hidden = await self._shows_hidden(listings)
        total = sum(size(entry.value) for entry in rows[0].values())
        same = not (is_hidden or merged.changes or merged.open or merged.held)
        if same:
            self.show(f"# {self.name}: {merged.unchanged} keys equal, {total} bytes")
        return same

    async def dry_run(self) -> bool:
        """Print the changes that replication would make, without applying them.

        Returns ``True`` if there are no changes and no unresolved conflicts.
        """
        listings, rows, merged = await self._compare()
        self._print_merge(merged)
        await self._shows_hidden(listings)
        for side in SIDES:
            for problem in (
                await self._decide(side, listings, rows, merged)
            ).problems():
                self.show(f"# {problem}")
        return not (merged.changes or merged.open)

    async def blocked_deletes(self) -> list[BlockedDeletes]:
        """Return the deletes that a pass would block now, without writing."""
        compared = await self._compare()
        found: list[BlockedDeletes] = []
        for side in SIDES:
            decision = await self._decide(side, *compared)
            if decision.block and decision.blocked:
                reason = f"at {self._side_name(side)}: {decision.block.reason}"
                store, guard = self._stores[side], self.guards[side]
                found.append(BlockedDeletes(store, guard, decision.blocked, reason))
        return found

    async def _compare(self) -> tuple[Sequence[Listing], Rows, Merge]:
        why = await self._ledger.load()
        # Unlike ``_read``, this omits siblings, which the token need not see.
        listings = await asyncio.gather(
            self.source.tree(self.pair, source=True, consistent=True),
            self.destination.tree(self.pair, source=False, consistent=True),
        )
        rows = self._rows(listings)
        if why := why or self._reset_if_revealed(rows):
            self.show(f"# {self.name}: {why}: nothing is deleted")
        return listings, rows, await self._merge(rows, FirstSeen())

    def _reset_if_revealed(self, rows: Rows) -> str:
        for side in SIDES:
            census = self._ledger.state(side).census
            if census.repeated(rows[side]).count > census.count:
                self._ledger.reset()
                return f"ACLs no longer hide some keys of {self._side_name(side)}"
        return ""

    async def _merge(self, rows: Rows, watched: FirstSeen) -> Merge:
        facts = self._ledger.facts(0), self._ledger.facts(1)
        run = partial(
            merge, rows, facts, self.policy, watched, delete=self.rules.delete
        )
        watched.recorded = {}
        if not (merged := run()).unordered:
            return merged
        names = {self.pair.to_destination(key): key for key in merged.unordered}
        here, there = await asyncio.gather(
            edit_times(self.source, set(merged.unordered)),
            edit_times(self.destination, names),
        )
        for name, (earliest, latest) in there.items():
            if (period := here.get(key := names[name])) is None:
                continue
            if earliest > period[1] + TIE_S:
                watched.recorded[key] = 1
            elif period[0] > latest + TIE_S:
                watched.recorded[key] = 0
        return run() if watched.recorded else merged

    def _print_merge(self, merged: Merge) -> None:
        self.show(
            f"# {self.name}: {merged.changes} to change, {merged.unchanged} equal"
        )
        lines: list[tuple[str, str]] = []
        for copy in chain(*merged.copies):
            mark = "~" if copy.index else "+"
            text = f"{size(copy.entry.value)} bytes, flags {copy.entry.flags}"
            text += ", a conflict" if copy.loser else ""
            name = name_at(self.pair, copy.side, copy.key)
            line = f"{mark} {name} ({text}) at {self._side_name(copy.side)}"
            lines.append((copy.key, line))
        for remove in chain(*merged.removes):
            name = name_at(self.pair, remove.side, remove.key)
            lines.append((remove.key, f"- {name} at {self._side_name(remove.side)}"))
        lines += [(key, f"! {key} (changed at both sides)") for key in merged.open]
        lines += [(key, f"! {key} (locked)") for key in merged.held]
        for _, line in sorted(lines):
            self.show(line)

    # -- a pass -----------------------------------------------------------

    async def sync(self) -> None:
        """Make the source and the destination equal.

        Raises IncompletePassError if deletes were blocked or conflicts remain
        unresolved.
        """
        self._listings = None
        await self._sync_until_stable()

    async def _sync_until_stable(self) -> None:
        for _ in range(MAX_PASSES):
            if await self._pass():
                return
            self._listings = None
        raise ApiError(500, f"{self.name}: both sides keep changing")

    async def _pass(self) -> bool:
        """Compare both sides and apply the differences.

        Returns ``False`` if a concurrent change makes another pass necessary.
        """
        ledger, counters = self._ledger, self.counters
        before = ledger.status_indexes
        why = await ledger.load()
        # The facts and the listings must describe the same moment. Newer facts would
        # mark older versions as settled. Older facts would mistake the copies of
        # another instance, even a crashed one, for user writes.
        if why or self._listings is None or ledger.status_indexes != before:
            before = ledger.status_indexes
            self._listings = await self._read()
            why = await ledger.load()
            if ledger.status_indexes != before:
                return False
        rows = self._rows(listings := self._listings)
        if why := why or self._reset_if_revealed(rows):
            counters.seen_index = 0
            self.logger.warn(
                f"{self.name}: {why}: comparing both sides from scratch; keys missing "
                "on one side are copied, not deleted"
            )
        merged = await self._merge(rows, self._watched)
        self._warn(merged)
        counters.passes += 1
        total, done = merged.changes, 0

        def on_commit(side: Side, units: Sequence[Change]) -> None:
            nonlocal done
            done += len(units)
            self._count(side, units)
            if self.progress and total > self.source.max_operations:
                self.progress(self.name, done, total)

        censuses = [
            Census.of(
                rows[side],
                max(listings[side].index, ledger.state(side).census.index),
                is_partial=listings[side].trust is not Trust.COMPLETE,
            )
            for side in SIDES
        ]
        applier = PassApplier(
            self.pair, self._stores, ledger, rows, merged, censuses, on_commit
        )
        decisions = [await self._decide(side, listings, rows, merged) for side in SIDES]
        missing = ledger.missing
        try:
            if not await self._prepare(rows, decisions):
                return False
            for side in (1, 0):  # Destination first, because the leader lock is there.
                allowed = {delete.key for delete in decisions[side].allowed}
                removes = [
                    remove
                    for remove in merged.removes[side]
                    if name_at(self.pair, side, remove.key) in allowed
                ]
                await applier.apply(side, [*merged.copies[side], *removes])
            has_adopted = merged.adopted and applier.has_unsaved_facts
            if missing or has_adopted or applier.has_unsaved_census:
                for side in (1, 0) if missing else (1,):
                    await applier.commit(side, [])
        except ConcurrentWriterError:
            counters.conflicts += 1
            return False
        counters.conflicts += applier.conflicts
        if applier.conflicts:
            return False
        hidden = await self._hidden_problems(*listings)
        # Update the counters together, so "no open conflicts" implies equal sides.
        counters.source_keys = len(rows[0])
        counters.source_index = ledger.state(0).index
        counters.skipped_locked = len(merged.held)
        counters.open_conflicts = len(merged.open)
        counters.partly_hidden = bool(hidden)
        counters.waiting_deletes = sum(guard.waiting for guard in self.guards)
        counters.caught_up(listings[0].index)
        self._unwritable = applier.unwritable
        conflicts = (
            f"{len(merged.open)} keys changed at both sides and were skipped, "
            f'including "{key}"'
            for key in merged.open[:1]
        )
        self._report(decisions, *conflicts, *hidden)
        return True

    async def _prepare(self, rows: Rows, decisions: Sequence[Decision]) -> bool:
        """Store changed blocks, and write the status key of each side with new keys.

        Returns ``False`` if a side might have been restored since it was listed.
        """
        ledger = self._ledger
        before = ledger.status_indexes
        for side in (1, 0):
            if ledger.blocks[side] != decisions[side].block:
                ledger.blocks[side] = decisions[side].block
                await ledger.save(side)
        for side in (1, 0):
            entries = rows[side].values()
            newest = max(entries, key=attrgetter("create_index"), default=None)
            if newest is None or newest.create_index <= before[side]:
                continue
            await ledger.save(side)
            store = self._stores[side]
            found = await store.entries(newest.key, exact=True, consistent=True)
            if [entry.create_index for entry in found.entries] != [newest.create_index]:
                return False
        return True

    async def _decide(
        self, side: Side, listings: Sequence[Listing], rows: Rows, merged: Merge
    ) -> Decision:
        """Decide on the planned deletes in one cluster."""
        ledger, across = self._ledger, other_side(side)
        guard = self.guards[side]
        if not (merged.removes[side] or ledger.blocks[side] or guard.has_timers):
            return Decision()
        name = partial(name_at, self.pair, side)
        returning = {copy.key for copy in merged.copies[across]}
        absent = rows[side].keys() - rows[across].keys() - returning
        census, seen = ledger.state(side).census, ledger.status_indexes[across]
        is_same = census.repeated(rows[side]) == census
        context = PassContext(
            source_keys=len(rows[across]),
            copies=[entry.key for entry in rows[side].values()],
            new_copies=(name(copy.key) for copy in merged.copies[side]),
            absent=[name(key) for key in absent],
            block=ledger.blocks[side],
            has_survivors=any(e.create_index <= seen for e in rows[across].values()),
            is_complete=listings[across].trust is Trust.COMPLETE,
            doubt="" if is_same else "lacks keys that ACLs might have hidden until now",
        )
        deletes = [Delete(name(r.key), r.index) for r in merged.removes[side]]
        return await guard.decide(deletes, context)

    async def _read(self) -> tuple[Listing, Listing]:
        # Use consistent reads, because the listings must not be older than the facts. A
        # root without a trailing slash also matches siblings, which are filtered later.
        only, pair = self.pair.only_key, self.pair
        here, there = await asyncio.gather(
            self.source.entries(pair.source, exact=only, consistent=True),
            self.destination.entries(pair.destination, exact=only, consistent=True),
        )
        return here, there

    def _rows(self, listings: tuple[Listing, Listing]) -> Rows:
        """Return one dict of KV entries for the source and one for the destination.

        Keys that the job does not replicate are left out. Both dicts are keyed by the
        name that the key has at the source, so that they can be compared.
        """
        accept, to_source = self.key_filter, self.pair.to_source
        here, there = listings
        return (
            {e.key: e for e in here.entries if accept.includes(e.key)},
            {to_source(e.key): e for e in there.entries if accept.manages(e.key)},
        )

    def _count(self, side: Side, units: Iterable[Change]) -> None:
        counters, deleted = self.counters, 0
        for unit in units:
            counters.changes += 1
            if isinstance(unit, Remove):
                deleted += 1
                self.guards[side].cancel(name_at(self.pair, side, unit.key))
                continue
            counters.written += 1
            counters.bytes += size(unit.entry.value)
            if unit.loser:
                counters.decided_conflicts += 1
                key, winner = unit.loser.key, self._side_name(other_side(side))
                self.logger.warn(
                    f'"{key}" changed at both sides: {winner} wins, the other version '
                    f'is kept at "{CONFLICT_DIR}/{key}" of {self._side_name(side)}'
                )
        counters.deleted += deleted
        self.guards[side].record_deletes(deleted)

    def _warn(self, merged: Merge) -> None:
        """Log a warning for each key that is skipped, or copied without its TTL."""
        skipped = {(key, _HELD) for key in merged.held}
        skipped |= {(key, _OPEN) for key in merged.open}
        skipped |= {(key, _UNORDERED) for key in merged.unordered}
        copies = (copy for side in merged.copies for copy in side)
        skipped |= {(copy.key, TTL_DROPPED) for copy in copies if copy.entry.ttl}
        fresh = sorted(skipped - self._warned)
        for key, text in fresh[:LISTED_KEYS_MAX]:
            self.logger.warn(f'"{key}" {text}')
        if len(fresh) > LISTED_KEYS_MAX:
            self.logger.warn(
                f"and {len(fresh) - LISTED_KEYS_MAX} more keys have such warnings"
            )
        self._warned = skipped

    # -- watching ---------------------------------------------------------

    async def follow(self) -> None:
        """Watch both sides and sync their changes indefinitely; raises ClientError."""
        clock = asyncio.get_running_loop().time
        held = self._listings = await self._read()
        updates: UpdateQueue = asyncio.Queue()
        watches = [self._watch(side, held[side].index, updates) for side in SIDES]
        again = clock() + self.settings.reconcile_s
        async with self.following(watches):
            while True:
                await self._sync_or_log()
                if updates.empty():
                    self.counters.caught_up(self.counters.seen_index)
                due = min(guard.next_due for guard in self.guards)
                try:
                    async with asyncio.timeout_at(min(again, due)):
                        await self._wait_for_updates(updates)
                except TimeoutError:
                    await self.check_loop()  # A loop might have been set up since.
                    self._listings = None
                    again = clock() + self.settings.reconcile_s

    async def _wait_for_updates(self, updates: UpdateQueue) -> None:
        """Wait until either cluster changes, and store its entries for the next pass.

        If the watch responses do not yet include this job's own latest writes, the
        method waits briefly for newer responses.
        """
        held = [*(self._listings or await self._read())]
        older = False
        echo_timeout: float | None = None
        while echo_timeout is None or self._lags(held):
            try:
                async with asyncio.timeout(echo_timeout):
                    items = [await updates.get()]
            except TimeoutError:
                if echo_timeout is None:
                    raise
                older = True
                break
            echo_timeout = ECHO_S
            items += await self.debounce(updates)
            for item in items:
                if isinstance(item, ClientError):
                    raise item
                side, latest = item
                older = older or latest.index < held[side].index
                held[side] = latest
        # Never compare a listing older than the state already applied; read it again.
        self._listings = None if older else (held[0], held[1])

    def _lags(self, held: list[Listing]) -> bool:
        return any(held[side].index < self._ledger.written(side) for side in SIDES)

    async def _sync_or_log(self) -> None:
        try:
            await self._sync_until_stable()
        except IncompletePassError as error:
            self.log_incomplete(error)

    async def _watch(self, side: Side, index: int, updates: UpdateQueue) -> None:
        def on_change(response: Response) -> None:
            self.counters.source_changed(0 if side else response.index)
            updates.put_nowait((side, listing(response)))

        store, wait = self._stores[side], self.settings.block_s
        root = (self.pair.source, self.pair.destination)[side]
        try:
            await store.watch(
                root, on_change, exact=self.pair.only_key, index=index, wait=wait
            )
        except ClientError as error:
            updates.put_nowait(error)
