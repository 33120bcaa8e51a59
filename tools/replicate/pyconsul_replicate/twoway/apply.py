"""Apply the copies and deletes of a two-way replication pass in transactions.

Each transaction also updates the status key, which stores the sync state.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from pyconsul_client.errors import ApiError
from pyconsul_replicate.batches import MAX_BODY, Operation, UnconditionalWrite, size_of
from pyconsul_replicate.errors import is_unwritable
from pyconsul_replicate.model import CONFLICT_DIR, Entry, PrefixMapping
from pyconsul_replicate.plan import Delete, Write
from pyconsul_replicate.store import Store

from .census import Census
from .ledger import Ledger
from .merge import (
    SIDES,
    Copy,
    Merge,
    Remove,
    Rows,
    SettledVersions,
    Side,
    advance_facts,
    other_side,
)

STATUS_BYTES = 100_000
"""Bytes of each transaction that are reserved for the status key."""
Change = Copy | Remove
"""A copy or delete of one key. All its operations must be in the same transaction."""


class PassApplier:
    """Writes the changes of one two-way replication pass to both clusters.

    After each transaction, the callback ``told`` receives the cluster that was written
    to (0 for the source, 1 for the destination) and the committed changes.
    """

    def __init__(
        self,
        pair: PrefixMapping,
        stores: tuple[Store, Store],
        ledger: Ledger,
        rows: Rows,
        merged: Merge,
        censuses: Sequence[Census],
        told: Callable[[Side, Sequence[Change]], None],
    ) -> None:
        self._pair = pair
        self._stores = stores
        self._ledger = ledger
        self._waiting = merged.waiting
        self._newest = [
            max((entry.modify_index for entry in side.values()), default=0)
            for side in rows
        ]
        self._on_commit = told
        self._censuses = list(censuses)
        self.unwritable: dict[str, str] = {}
        """The keys whose writes were rejected, with the reasons."""
        self.conflicts = 0
        """The number of changes that failed because their key changed concurrently."""

    @property
    def has_unsaved_facts(self) -> bool:
        """Whether the replication state has changed since it was last saved.

        The state records which key versions both clusters have. Each cluster stores it
        in a KV key, the status key.
        """
        return any(
            (new.index, new.before, new.open) != (old.index, old.before, old.open)
            for new, old in zip(
                self._facts(), map(self._ledger.facts, SIDES), strict=True
            )
        )

    @property
    def has_unsaved_census(self) -> bool:
        """Whether other keys are visible than the stored state has counted."""
        stored = (self._ledger.state(side).census for side in SIDES)
        return any(
            old.is_partial and old.checksum != new.checksum and old.joined(new) != old
            for old, new in zip(stored, self._censuses, strict=True)
        )

    async def apply(self, side: Side, units: Sequence[Change]) -> None:
        """Apply copies and deletes to one cluster, in as many transactions as needed.

        ``side`` is 0 for the source cluster and 1 for the destination. Raises
        ConcurrentWriterError if another replicator process has updated the job's status
        key in that cluster.
        """
        batch: list[Change] = []
        count, room = 0, 0
        large: list[Copy] = []
        most = self._stores[side].max_operations - 1
        for unit in units:
            parts = self._operations(unit)
            size = sum(map(size_of, parts))
            if isinstance(unit, Copy) and size > MAX_BODY - STATUS_BYTES:
                large.append(unit)
                continue
            full = count + len(parts) > most or size > room
            if batch and full:
                await self.commit(side, batch)
                batch = []
            if not batch:
                count, room = 0, MAX_BODY - STATUS_BYTES
            batch.append(unit)
            count, room = count + len(parts), room - size
        if batch:
            await self.commit(side, batch)
        for copy in large:
            try:
                await self._write_large(copy)
            except ApiError as error:
                if not is_unwritable(error.text):
                    raise
                self.unwritable[name_at(self._pair, side, copy.key)] = error.text

    async def commit(self, side: Side, batch: Sequence[Change]) -> None:
        """Commit a batch of changes to one cluster in a single transaction.

        If a key was modified concurrently, its change is dropped and the transaction is
        retried. Raises ConcurrentWriterError if another instance has written the status
        key.
        """
        units = list(batch)
        while True:
            for unit in units:
                for waiting in self._waiting:
                    waiting.pop(unit.key, None)
            parts = [self._operations(unit) for unit in units]
            operations = [part for group in parts for part in group]
            censuses = [*self._censuses]
            removed = [unit.key for unit in units if isinstance(unit, Remove)]
            censuses[side] = censuses[side].without(removed)
            lost = await self._ledger.commit(side, operations, self._facts(), censuses)
            if not lost:
                self._censuses = censuses
                self._on_commit(side, units)
                return
            unit_of_operation = [at for at, group in enumerate(parts) for _ in group]
            gone = {unit_of_operation[at] for at in lost}
            for at, reason in lost.items():
                if is_unwritable(reason):
                    self.unwritable[operations[at].key] = reason
                else:
                    self.conflicts += 1
            self._mark_unsettled([units[at] for at in gone])
            units = [unit for at, unit in enumerate(units) if at not in gone]
            if not units:
                return

    def _facts(self) -> tuple[SettledVersions, SettledVersions]:
        here, there = (
            advance_facts(
                self._ledger.facts(side), self._newest[side], self._waiting[side]
            )
            for side in SIDES
        )
        return here, there

    def _mark_unsettled(self, units: Sequence[Change]) -> None:
        for unit in units:
            if isinstance(unit, Remove):
                continue  # The version to delete is settled or has been replaced.
            self._waiting[other_side(unit.side)][unit.key] = unit.entry.modify_index
            if unit.loser:
                self._waiting[unit.side][unit.key] = unit.loser.modify_index
        for waiting in self._waiting:
            rest = sorted(waiting.items(), key=lambda item: (item[1], item[0]))
            waiting.clear()
            waiting.update(rest)

    async def _write_large(self, copy: Copy) -> None:
        """Copy a value that is too large for a transaction, using a plain KV PUT.

        If the copy resolves a conflict, the overwritten value is backed up first. A
        second write then records the copy in the replication state.

        A crash between these two writes is normally harmless. However, if the key then
        changes in the other cluster, that change is treated as a conflict.
        """
        store, side = self._stores[copy.side], copy.side
        if copy.loser:
            await store.put(_conflict_backup(copy.loser))
        write = self._write(copy)
        if not await store.write_large(write):
            self.conflicts += 1
            return
        for entry in (await store.entries(write.key, exact=True)).entries:
            if entry.same_content(copy.entry):
                self._ledger.record_write(side, entry.modify_index)
        for waiting in self._waiting:
            waiting.pop(copy.key, None)
        await self._ledger.commit(side, [], self._facts(), self._censuses)
        self._on_commit(side, [copy])

    def _operations(self, unit: Change) -> list[Operation | UnconditionalWrite]:
        if isinstance(unit, Remove):
            return [Delete(name_at(self._pair, unit.side, unit.key), unit.index)]
        backup: list[Operation | UnconditionalWrite] = (
            [_conflict_backup(unit.loser)] if unit.loser else []
        )
        return [self._write(unit), *backup]

    def _write(self, copy: Copy) -> Write:
        key = name_at(self._pair, copy.side, copy.key)
        return Write.of(copy.entry, key, copy.index)


def _conflict_backup(loser: Entry) -> UnconditionalWrite:
    return UnconditionalWrite(
        f"{CONFLICT_DIR}/{loser.key}", loser.value or "", loser.flags
    )


def name_at(pair: PrefixMapping, side: Side, key: str) -> str:
    """Return the name that the source key ``key`` has in one of the two clusters.

    ``side`` is 0 for the source cluster and 1 for the destination. ``pair`` maps source
    keys to destination keys.
    """
    return pair.to_destination(key) if side else key
