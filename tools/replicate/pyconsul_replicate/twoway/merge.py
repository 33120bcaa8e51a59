"""Decide which keys two-way replication must copy or delete in each cluster.

A key version is a key in one cluster together with its ``ModifyIndex``. A version is
called *settled* if the other cluster has copied it, originated it, or has equal
content. Each key is handled as follows:

- If both clusters have equal content, both versions become settled.
- If only one of the two versions is unsettled, it is copied to the other cluster.
- If both versions are unsettled, they conflict, and the conflict policy decides.
- If the key exists in only one cluster and is settled there, the other cluster has
  deleted it, so the remaining version is deleted too.
- If the key exists in only one cluster and is unsettled there, it is copied. It is
  either a new key or a write that overrides a delete.

A settled version never becomes unsettled. Losing the record of settled versions can
therefore make a change look like a conflict, but cannot hide a conflict. Indexes of
different clusters are never compared. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import count
from typing import Literal

import msgspec

from pyconsul_replicate.model import Entry

POLICIES = ("refuse", "source", "destination", "last")
"""The conflict policies; ``last`` picks the later edit."""
MAX_OPEN = 128
MAX_OPEN_BYTES = 16 * 1024
MAX_OWN = 256
"""Limits on the sync state in a status key; entries beyond them are forgotten."""
Side = Literal[0, 1]
"""One of the two replicated clusters: 0 is the source, and 1 is the destination."""
SIDES: tuple[Side, Side] = (0, 1)
Rows = tuple[dict[str, Entry], dict[str, Entry]]
"""The KV entries of the source and the destination, both keyed by source key name."""


def other_side(side: Side) -> Side:
    """Return the number of the other cluster in two-way replication.

    The source cluster is side 0, and the destination cluster is side 1.
    """
    return 1 if side == 0 else 0


class SettledVersions(msgspec.Struct, frozen=True, rename="pascal", omit_defaults=True):
    """Records which key versions of one cluster the other cluster already has.

    A version is a key together with its ModifyIndex. A version that the other cluster
    has is called settled. There are two ways to be settled:

    - The pair (ModifyIndex, key) sorts before the high-water mark (``index``,
      ``before``), and ``open`` does not list the version as an exception.
    - The ModifyIndex is in ``own``, which lists the replicator's own transactions.
    """

    index: int = 0
    before: str = ""
    own: tuple[int, ...] = ()
    open: dict[str, int] = {}

    def settled(self, key: str, index: int) -> bool:
        """Return whether the other cluster already has a given version of ``key``.

        The version is identified by ``index``, its ModifyIndex in this cluster.
        """
        if index in self.own:
            return True
        passed = (index, key) < (self.index, self.before)
        return passed and self.open.get(key) != index

    def joined(self, other: SettledVersions) -> SettledVersions:
        """Return a record that combines this record with ``other``.

        A key version counts as replicated in the result if it does in either record.
        """
        low, high = sorted((self, other), key=lambda facts: (facts.index, facts.before))
        left = {k: at for k, at in high.open.items() if not low.settled(k, at)}
        facts = msgspec.structs.replace(high, open=left)
        return facts.with_own(low.own)

    def with_own(self, indexes: Iterable[int]) -> SettledVersions:
        """Return a copy of this record that also lists the writes at ``indexes``.

        The replicator made these writes itself, so they need not be replicated back.
        """
        own = {*self.own, *indexes} - {0}
        return msgspec.structs.replace(self, own=tuple(sorted(own)[-MAX_OWN:]))


class Copy(msgspec.Struct, frozen=True):
    """A planned copy of a KV entry from one cluster to the other.

    The field ``side`` is the cluster to write to: 0 for the source and 1 for the
    destination. The write succeeds only if the key's ModifyIndex in that cluster still
    equals the field ``index``.
    """

    side: Side
    key: str
    entry: Entry
    index: int
    loser: Entry | None = None
    """The losing version of a conflict, which this copy overwrites."""


class Remove(msgspec.Struct, frozen=True):
    """A planned delete of a key in one of the two replicated clusters.

    The field ``side`` is 0 for the source cluster and 1 for the destination. The delete
    succeeds only if the key's ModifyIndex in that cluster still equals the field
    ``index``.
    """

    side: Side
    key: str
    index: int


class Merge(msgspec.Struct, kw_only=True):
    """The result of comparing the source and the destination in two-way replication.

    It lists the keys to copy and to delete in each cluster, and the unresolved
    conflicts.
    """

    copies: tuple[list[Copy], list[Copy]]
    """The entries to write to each side, sorted by their original ModifyIndex."""
    removes: tuple[list[Remove], list[Remove]]
    open: list[str] = []
    """Keys in conflict that the policy leaves unresolved."""
    unordered: list[str] = []
    """Keys in conflict for which the policy ``last`` cannot tell the later edit."""
    held: list[str] = []
    """Keys that differ, but that a session or lock holds on one side."""
    waiting: tuple[dict[str, int], dict[str, int]]
    """For each side, the ModifyIndex of each key whose change is not yet replicated.

    The keys are sorted by that index.
    """
    adopted: int = 0
    """The number of newly changed key versions that already match the other side."""
    unchanged: int = 0

    @property
    def changes(self) -> int:
        """How many keys are to be written or deleted."""
        return sum(map(len, (*self.copies, *self.removes)))


class FirstSeen:
    """Tracks the order in which the replicator first saw each unreplicated change.

    If a key changed in both clusters, the conflict policy ``last`` keeps the change
    that was seen later.
    """

    def __init__(self) -> None:
        self._seen: tuple[dict[str, tuple[int, int]], ...] = ({}, {})
        self._clock = count(1)
        self.recorded: dict[str, Side] = {}
        """The later side of current conflicts, from the clusters' change histories."""

    def observe(self, waiting: tuple[dict[str, int], dict[str, int]]) -> None:
        """Record the current time for each unreplicated change that is new.

        ``waiting`` has one dict per cluster, which maps each changed key to its
        ModifyIndex. Earlier changes that are no longer in ``waiting`` are forgotten.
        """
        now = next(self._clock)
        self._seen = tuple(
            {
                key: old
                if (old := before.get(key)) and old[0] == index
                else (index, now)
                for key, index in versions.items()
            }
            for before, versions in zip(self._seen, waiting, strict=True)
        )

    def later(self, key: str) -> Side | None:
        """Return the cluster whose change to ``key`` the replicator saw last.

        The result is 0 for the source, 1 for the destination, or ``None`` if unknown.
        """
        here, there = (seen.get(key, (0, 0))[1] for seen in self._seen)
        if here == there or not (here and there):
            return self.recorded.get(key)
        return 1 if there > here else 0


def merge(
    rows: Rows,
    facts: tuple[SettledVersions, SettledVersions],
    policy: str,
    watched: FirstSeen,
    *,
    delete: bool = True,
) -> Merge:
    """Compare the entries of the source and the destination, and plan their sync.

    The result lists the copies and deletes that make the clusters equal, and the
    conflicts that ``policy`` leaves unresolved.

    ``rows`` holds each cluster's entries, and ``facts`` records which of them are
    already replicated. ``watched`` tracks the order in which changes were seen. If
    ``delete`` is false, no deletes are planned.
    """
    fresh = tuple(_unsettled(rows[side], facts[side]) for side in SIDES)
    waiting = (fresh[0], fresh[1])
    watched.observe(waiting)
    merged = Merge(
        copies=([], []), removes=([], []), waiting=({}, {}), open=[], held=[]
    )
    handled: list[str] = []
    for key in rows[0].keys() | rows[1].keys():
        ends = rows[0].get(key), rows[1].get(key)
        new = key in waiting[0], key in waiting[1]
        if _equal(*ends):
            merged.unchanged += 1
            merged.adopted += sum(new)
            handled.append(key)
        elif any(end and (end.session or end.is_lock) for end in ends):
            merged.held.append(key)
        else:
            _decide(merged, key, ends, new, policy, watched, delete=delete)
    for key in handled:
        for versions in waiting:
            versions.pop(key, None)
    merged.waiting = (_sorted(waiting[0]), _sorted(waiting[1]))
    for copies in merged.copies:
        copies.sort(key=lambda copy: (copy.entry.modify_index, copy.key))
    for removes in merged.removes:
        removes.sort(key=lambda remove: remove.key)
    merged.open.sort()
    return merged


def _decide(
    merged: Merge,
    key: str,
    ends: tuple[Entry | None, Entry | None],
    new: tuple[bool, bool],
    policy: str,
    watched: FirstSeen,
    *,
    delete: bool,
) -> None:
    """Decide how to sync a key that differs between the source and the destination.

    The resulting copy, delete or conflict is added to the merge result ``merged``.
    ``ends`` holds the key's entry in each cluster, or ``None`` where the key is
    missing. ``new`` tells for each cluster whether its entry is still unreplicated. If
    both entries are unreplicated, the conflict ``policy`` applies, and ``watched``
    tells which change was seen last. If ``delete`` is false, no delete is planned.
    """
    for side in SIDES:
        here, there = ends[side], ends[other_side(side)]
        if here is None:
            assert there is not None
            if new[other_side(side)]:
                merged.copies[side].append(Copy(side, key, there, 0))
            elif delete:
                remove = Remove(other_side(side), key, there.modify_index)
                merged.removes[other_side(side)].append(remove)
            return
    here, there = ends
    assert here is not None
    assert there is not None
    if new[0] != new[1]:
        _copy(merged, 0 if new[0] else 1, key, (here, there))
    elif policy == "refuse":
        merged.open.append(key)
    else:
        winner = SIDES[policy == "destination"]
        if policy == "last":
            if (later := watched.later(key)) is None:
                merged.unordered.append(key)
            else:
                winner = later
        _copy(merged, winner, key, (here, there), conflict=True)


def _copy(
    merged: Merge,
    winner: Side,
    key: str,
    ends: tuple[Entry, Entry],
    *,
    conflict: bool = False,
) -> None:
    loser = ends[other_side(winner)]
    copy = Copy(
        other_side(winner),
        key,
        ends[winner],
        loser.modify_index,
        loser if conflict else None,
    )
    merged.copies[other_side(winner)].append(copy)


def _equal(left: Entry | None, right: Entry | None) -> bool:
    return left is not None and right is not None and left.same_content(right)


def _unsettled(rows: Mapping[str, Entry], facts: SettledVersions) -> dict[str, int]:
    return {
        key: entry.modify_index
        for key, entry in rows.items()
        if not facts.settled(key, entry.modify_index)
    }


def _sorted(versions: Mapping[str, int]) -> dict[str, int]:
    return dict(sorted(versions.items(), key=lambda item: (item[1], item[0])))


def advance_facts(
    facts: SettledVersions, newest: int, waiting: Mapping[str, int]
) -> SettledVersions:
    """Return an updated record of which key versions the other cluster has.

    ``facts`` is the previous record. The new record marks all versions up to the index
    ``newest`` as replicated, except those in ``waiting``. That argument maps each
    unreplicated key to its ModifyIndex, in ascending index order.

    The record can list only a limited number of exceptions. If one does not fit, that
    version and all later versions count as unreplicated.
    """
    still: dict[str, int] = {}
    top, before, room = 0, "", MAX_OPEN_BYTES
    for key, index in waiting.items():
        room -= len(msgspec.json.encode(key))
        if len(still) == MAX_OPEN or room < 0:
            top, before = index, key
            break
        still[key] = index
    else:
        top = max(newest + 1, facts.index)
    own = tuple(index for index in facts.own if index >= top)
    return SettledVersions(top, before, own[-MAX_OWN:], still)
