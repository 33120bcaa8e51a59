"""Load and store the state of two-way replication.

The state records which key versions of each cluster the other cluster already has. Each
cluster stores a copy of the state in a KV key, called the status key. The two copies
are merged when they are loaded.

Every transaction that replicates data also updates the status key with check-and-set,
so the stored state is as recent as the data. If two replicators write concurrently, the
check fails for one of them, which then compares the clusters again.

The state becomes invalid if a cluster is restored or the exclusion rules change. The
state's ``Epoch`` counter is then incremented, and all key versions count as
unreplicated.

A side's status key is written before any of its new keys counts as replicated, and the
other side records that write's index. A restore that loses a key therefore also loses
that write, which is detected however much is written afterwards.
"""

from __future__ import annotations

import asyncio
import hashlib
from base64 import b64decode, b64encode
from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from pyconsul_client.errors import ApiError
from pyconsul_replicate.batches import Operation, UnconditionalWrite
from pyconsul_replicate.blocks import Block
from pyconsul_replicate.errors import ConcurrentWriterError, is_unwritable, write_error
from pyconsul_replicate.model import PrefixMapping, Rules
from pyconsul_replicate.plan import Write

from .census import Census
from .merge import SIDES, SettledVersions, Side, other_side

if TYPE_CHECKING:
    from pyconsul_replicate.store import Listing, Store


class SideState(msgspec.Struct, frozen=True, rename="pascal", omit_defaults=True):
    """The two-way replication state of one cluster.

    It records which of the cluster's key versions the other cluster already has. It
    also holds the cluster's highest known KV index and its trust domain.
    """

    facts: SettledVersions = SettledVersions()
    index: int = 0
    """The highest index seen of the side's KV store."""
    cluster: str = ""
    """The side's trust domain, or ``""`` if it is unknown."""
    status_index: int = 0
    """The highest ModifyIndex seen of the side's status key."""
    census: Census = Census()

    def joined(self, other: SideState) -> SideState:
        """Merge this replication state with ``other``, and return the result.

        Both must describe the same cluster. They must also have the same ``Epoch``,
        which is the counter that increases when the state is reset.
        """
        return SideState(
            self.facts.joined(other.facts),
            max(self.index, other.index),
            self.cluster or other.cluster,
            max(self.status_index, other.status_index),
            self.census.joined(other.census),
        )


class LedgerState(msgspec.Struct, rename="pascal", omit_defaults=True, kw_only=True):
    """The two-way replication state that is stored in a status key.

    ``mine`` describes the cluster that stores the key, and ``other`` describes the
    opposite cluster.
    """

    epoch: int = 0
    rules: str = ""
    """A digest of the exclusion rules. The sync state is discarded if they change."""
    mine: SideState = SideState()
    other: SideState = SideState()
    blocked: Block | None = None
    """The blocked deletes in the cluster that stores the key."""


class _Key(msgspec.Struct, rename="pascal"):
    """The part of a status key's JSON that holds the two-way sync state.

    The key's other fields are used only for loop detection.
    """

    two_way: LedgerState


_KEY = msgspec.json.Decoder(_Key)


class Ledger:
    """Loads and stores the two-way replication state of one prefix.

    The state is kept in a status key in both the source and the destination cluster.
    """

    def __init__(
        self,
        pair: PrefixMapping,
        rules: Rules,
        stores: tuple[Store, Store],
        status_dir: str,
        datacenters: tuple[str, str],
        clusters: tuple[str, str],
    ) -> None:
        here, there = datacenters
        self.names = [
            status_dir.strip("/")
            + "/"
            + _digest(f"{a}\n{pair.source}\n{b}\n{pair.destination}")
            for a, b in ((here, there), (here, ""), ("", there))
        ]
        """The key's name, and those that earlier versions used without agent:read."""
        self.key = self.names[0]
        self.blocks: list[Block | None] = [None, None]
        """The block that each side's next transaction stores."""
        self.clusters = clusters
        self._pair = pair
        self._stores = stores
        self._datacenters = datacenters
        parts = (*sorted(rules.excludes), "", *sorted(rules.patterns))
        self._rules = _digest("\n".join((*parts, str(pair.only_key))))
        self._status_indexes = [0, 0]
        """The ModifyIndex of the status key on each side, or 0 if the key is
        missing.
        """
        self._known = [SideState(), SideState()]
        self._written = [0, 0]
        self._epoch = 0
        self.missing = False
        """Whether a status key is missing or belongs to an older epoch."""

    async def locate(self) -> None:
        """Continue with the status key that was written last."""
        newest = 0
        for name in self.names:
            try:
                found = await self._stores[1].entries(name, exact=True, consistent=True)
            except ApiError as error:
                if error.status != 403:
                    raise
                continue  # The policy might name only the key that is in use.
            if found.entries and found.entries[0].modify_index > newest:
                self.key, newest = name, found.entries[0].modify_index

    async def load(self) -> str:
        """Load the two-way replication state from the status keys of both clusters.

        Returns ``""`` normally. If the stored state is invalid, for example because a
        cluster was restored, the state is discarded and the reason is returned.
        """
        why = await self._load()
        while why:
            # Another instance's write between the concurrent reads resembles a restore.
            before = self.status_indexes
            why = await self._load()
            if self.status_indexes == before:
                break
        return why

    def reset(self) -> None:
        """Discard the record of replicated versions, and begin a new epoch."""
        self._epoch += 1
        self.missing = True
        self._known = [
            msgspec.structs.replace(known, facts=SettledVersions(), census=Census())
            for known in self._known
        ]

    async def _load(self) -> str:
        ends, indexes = await asyncio.gather(
            asyncio.gather(
                *(
                    store.entries(self.key, exact=True, consistent=True)
                    for store in self._stores
                )
            ),
            asyncio.gather(*(store.kv_index() for store in self._stores)),
        )
        self._status_indexes = [
            end.entries[0].modify_index if end.entries else 0 for end in ends
        ]
        read = [_decode_state(end) for end in ends]
        self.blocks = [state.blocked for state in read]
        epoch = max(state.epoch for state in read)
        known = [SideState(), SideState()]
        why = ""
        for side in SIDES:
            state = read[side]
            if state.epoch == epoch:
                # Keys with the status key's index were written in the same transaction.
                mine = state.mine.facts.with_own([self._status_indexes[side]])
                state.mine = msgspec.structs.replace(state.mine, facts=mine)
                known[side] = known[side].joined(state.mine)
                known[other_side(side)] = known[other_side(side)].joined(state.other)
                if epoch and state.rules != self._rules:
                    why = "the exclusion rules have changed"
        for side in SIDES:
            old, new = known[side].cluster, self.clusters[side]
            is_older = self._status_indexes[side] < known[side].status_index
            if (
                is_older
                or indexes[side] < known[side].index
                or (old and new and old != new)
            ):
                why = f"the {('source', 'destination')[side]} was restored or replaced"
        self._epoch = epoch + bool(why) or 1
        self.missing = any(state.epoch != self._epoch for state in read)
        self._known = [
            SideState(
                SettledVersions() if why else known[side].facts,
                indexes[side] if why else max(known[side].index, indexes[side]),
                self.clusters[side] or known[side].cluster,
                self._status_indexes[side],
                Census() if why else known[side].census,
            )
            for side in SIDES
        ]
        if why:
            self._written = [0, 0]
        return why

    @property
    def status_indexes(self) -> tuple[int, int]:
        """The indexes of the job's status keys in the source and the destination.

        A status key stores the replication state. Its index changes whenever any
        replicator process commits a transaction for the job in that cluster.
        """
        return self._status_indexes[0], self._status_indexes[1]

    def written(self, side: Side) -> int:
        """Return the Consul index of this replicator's latest data write to a cluster.

        ``side`` is 0 for the source cluster and 1 for the destination cluster.
        """
        return self._written[side]

    def facts(self, side: Side) -> SettledVersions:
        """Return the record of which key versions of a cluster the other cluster has.

        ``side`` selects the cluster: 0 is the source, and 1 is the destination.
        """
        return self._known[side].facts

    def state(self, side: Side) -> SideState:
        """Return the two-way replication state that is recorded for one cluster.

        ``side`` is 0 for the source cluster and 1 for the destination.
        """
        return self._known[side]

    def record_write(self, side: Side, index: int) -> None:
        """Record that this replicator made the write with the Consul index ``index``.

        ``side`` is the cluster that was written to: 0 for the source and 1 for the
        destination.
        """
        self._written[side] = index
        self._note(side, index)

    def _note(self, side: Side, index: int) -> None:
        known = self._known[side]
        self._known[side] = msgspec.structs.replace(
            known,
            facts=known.facts.with_own([index]),
            index=max(known.index, index),
            status_index=self._status_indexes[side],
        )

    async def save(self, side: Side) -> None:
        """Write a side's status key without counting more versions as replicated."""
        await self.commit(
            side, [], (self.facts(0), self.facts(1)), [k.census for k in self._known]
        )

    async def commit(
        self,
        side: Side,
        operations: Sequence[Operation | UnconditionalWrite],
        facts: tuple[SettledVersions, SettledVersions],
        censuses: Sequence[Census],
    ) -> dict[int, str]:
        """Commit KV ``operations`` to one cluster, together with the replication state.

        ``side`` is 0 for the source cluster and 1 for the destination. ``facts``
        records which key versions both clusters have. It is written to the cluster's
        status key in the same transaction. Returns the error of each failed operation
        by its position. Raises ConcurrentWriterError if another replicator has written
        the status key.
        """
        known = [
            msgspec.structs.replace(known, facts=fact, census=census)
            for known, fact, census in zip(self._known, facts, censuses, strict=True)
        ]
        value = b64encode(self._value(side, known)).decode()
        status = Write(self.key, value, 0, self._status_indexes[side])
        new, failed = await self._stores[side].commit(
            [*operations, status], reports_size=True
        )
        if is_unwritable(reason := failed.get(len(operations), "")):
            raise write_error(self.key, reason)
        if len(operations) in failed:
            raise ConcurrentWriterError(f"{self.key}: written by another instance")
        if not failed:
            self._status_indexes[side] = new[self.key]
            self._known = known
            self._note(side, new[self.key])
            if operations:
                self._written[side] = new[self.key]
        return failed

    def _value(self, side: Side, known: Sequence[SideState]) -> bytes:
        written, across = self._pair.written, other_side(side)
        seen_by_others = {
            "LastReplicated": 0,
            "Source": written[across],
            "Destination": written[side],
            "Datacenter": self._datacenters[across],
            "Into": self._datacenters[side],
        }
        state = LedgerState(
            epoch=self._epoch,
            rules=self._rules,
            mine=known[side],
            other=known[across],
            blocked=self.blocks[side],
        )
        return msgspec.json.encode({**seen_by_others, "TwoWay": state})


def _decode_state(stored: Listing) -> LedgerState:
    """Decode a status key; a missing or invalid key gives an empty state."""
    for entry in stored.entries:
        try:
            return _KEY.decode(b64decode(entry.value or "")).two_way
        except msgspec.MsgspecError, ValueError:
            break
    return LedgerState()


def _digest(text: str) -> str:
    return hashlib.md5(text.encode(), usedforsecurity=False).hexdigest()
