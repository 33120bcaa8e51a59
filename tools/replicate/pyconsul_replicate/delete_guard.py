"""Safety checks that run before the replicator deletes destination keys.

A delete must wait for a grace period, and a consistent read must confirm that the
source key is missing. Suspicious deletes enter a ``Block``, which the job stores.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable
from itertools import chain

import msgspec
from msgspec.structs import replace

from pyconsul_client.advice import is_unknown_token
from pyconsul_client.errors import ApiError

from .blocks import Block, MassDelete, block_of, covers
from .concurrency import for_each
from .model import PrefixMapping, Rules
from .plan import Delete, delete_limit, exceeded_limit
from .store import Store

CONCURRENT_READS = 16
WINDOW_S = 60.0
"""Deletes within this many seconds count toward one limit, so that the gradual deletion
of a tree is also caught.
"""
RETURNED_PER_MISSING, QUIET_S = 9, 30.0
"""A mass delete was part of an import if nine tenths of its keys have returned. The
import has ended when no key has returned for ``QUIET_S`` seconds.
"""


class PassContext(msgspec.Struct, frozen=True, kw_only=True):
    """What a full pass knows about the source and the destination."""

    source_keys: int
    """The number of source keys that are replicated."""
    copies: Collection[str]
    """All keys in the destination tree."""
    new_copies: Iterable[str] = ()
    absent: Collection[str]
    """The destination keys that have no replicated source key."""
    block: Block | None = None
    """The stored block."""
    is_first: bool = False
    """Whether this source was never replicated before."""
    has_survivors: bool = True
    """Whether any source key already existed during the previous pass."""
    is_complete: bool = True
    """Whether the source's listing did not report hidden keys."""
    doubt: str = ""
    """Why a missing key proves no deletion now, as a predicate of the source."""


class Decision(msgspec.Struct, kw_only=True):
    """What happens to the planned deletes of a pass."""

    allowed: list[Delete] = []
    blocked: list[Delete] = []
    hidden: list[str] = []
    """The source keys that have a copy, but that the token cannot read."""
    block: Block | None = None
    """The block to store before any other write."""

    @property
    def refused(self) -> int:
        """The number of deletes that need an operator."""
        return len(self.blocked) + len(self.hidden)

    def problems(self) -> list[str]:
        """Return what an operator must resolve."""
        problems: list[str] = []
        if self.block and self.blocked:
            problems.append(
                f"refusing {len(self.blocked)} deletes: {self.block.reason}; to review "
                "them, run pyconsul-replicate accept-deletes with the same options"
            )
        if self.hidden:
            problems.append(
                f"refusing {len(self.hidden)} deletes: the source may not be read; the "
                f'ACL token needs key:read on "{min(self.hidden)}"'
            )
        return problems


class RecentDeletes:
    """Counts the deletes of the last ``WINDOW_S`` seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._counts: deque[tuple[float, int]] = deque()

    def add(self, count: int) -> None:
        """Record that ``count`` keys were just deleted."""
        if count:
            self._counts.append((self._clock(), count))

    def count(self) -> int:
        """Return the number of recent deletes."""
        start = self._clock() - WINDOW_S
        while self._counts and self._counts[0][0] < start:
            self._counts.popleft()
        return sum(count for _, count in self._counts)


class DeleteGuard:
    """Decides which destination keys a replication job can safely delete.

    The constructor accepts two callbacks. ``manages(key)`` returns whether the job
    replicates a destination key, and ``clock()`` returns the current time in seconds.
    """

    def __init__(
        self,
        pair: PrefixMapping,
        rules: Rules,
        source: Store,
        manages: Callable[[str], bool],
        clock: Callable[[], float] = lambda: asyncio.get_running_loop().time(),
    ) -> None:
        self._pair = pair
        self._rules = rules
        self._source = source
        self._manages = manages
        self._clock = clock
        self._missing: dict[str, float] = {}
        """Destination keys that are missing at the source, with the time first
        noticed.
        """
        self._checked_at = 0.0
        self._recent = RecentDeletes(clock)
        self._returned: int = 0
        self.block_ends_at = math.inf
        """The clock time at which a pass releases a mass delete, or infinity."""

    @property
    def has_timers(self) -> bool:
        """Whether a pass must call ``decide`` even without deletes or a block."""
        return bool(self._missing) or self.block_ends_at < math.inf

    @property
    def waiting(self) -> int:
        """The number of deletes that are in their grace period."""
        return len(self._missing)

    @property
    def next_due(self) -> float:
        """The clock time at which the next grace period or block ends, or infinity."""
        grace = self._rules.delete_after
        # An overdue delete that was not applied waits for the next full pass.
        times = (at + grace for at in self._missing.values())
        return min([self.block_ends_at, *(at for at in times if at > self._checked_at)])

    def due(self, deletes: list[Delete], *, whole: bool) -> list[Delete]:
        """Return the ``deletes`` whose grace period has ended.

        A destination key is deleted only after its source key has been missing for the
        time in the ``delete_after`` setting. This method remembers when each delete was
        first passed in. Pass ``whole=True`` if ``deletes`` comes from comparing the
        entire KV tree. Remembered deletes that are not in the list are then cancelled.
        """
        grace = self._rules.delete_after
        if not grace:
            return deletes
        now = self._checked_at = self._clock()
        if whole:
            keys = {delete.key for delete in deletes}
            self._missing = {k: at for k, at in self._missing.items() if k in keys}
        for delete in deletes:
            self._missing.setdefault(delete.key, now)
        return [d for d in deletes if now - self._missing[d.key] >= grace]

    def cancel(self, key: str) -> None:
        """Cancel the pending delete of a destination key.

        The caller does this when the source key reappears or the delete has been
        applied.
        """
        self._missing.pop(key, None)

    def record_deletes(self, count: int) -> None:
        """Record that ``count`` destination keys were just deleted.

        Recent deletes count toward the limit that protects the destination from mass
        deletion.
        """
        self._recent.add(count)

    def limit_reason(self, deletes: int, copies: int) -> str:
        """Return why that many deletes among ``copies`` keys are too many, or ""."""
        if self._rules.allow_mass_delete:
            return ""
        return exceeded_limit(self._rules, deletes, self._recent.count(), copies)

    async def decide(self, deletes: list[Delete], context: PassContext) -> Decision:
        """Decide on all planned deletes of a full pass, and update the block."""
        is_protected = not self._rules.allow_mass_delete
        source = f'the source "{self._pair.source or "/"}"'
        keys, reason = set[str](), ""
        if is_protected and (old := context.block):
            keys, reason = set(filter(old.covers, context.absent)), old.reason
        mass, mass_keys = self._stored_mass_delete(keys, context)
        if self._has_ended(mass):
            keys, mass_keys = keys - mass_keys, set[str]()
            self._time_release(None)
        if is_protected and context.doubt:
            lost = set(filter(self._manages, context.absent)) - keys
            keys |= lost
            reason = f"{source} {context.doubt}" if lost else reason
        fresh = [delete for delete in deletes if delete.key not in keys]
        hidden: list[str] = []
        if not context.is_complete:  # Hidden keys must not count toward a limit.
            fresh, hidden = await self.confirm(fresh)
        # An emptied source is judged now, as it can have new keys after a grace period.
        noticed = [delete for delete in fresh if delete.key not in self._missing]
        if is_protected and (emptied := _emptied(len(noticed), context)):
            mass_keys.update(delete.key for delete in noticed)
            mass = MassDelete(returned=_already_returned(context))
            keys |= mass_keys
            reason = f"{source} {emptied}"
        due = self.due([d for d in fresh if d.key not in keys], whole=True)
        if too_many := self.limit_reason(len(due), len(context.copies)):
            was_emptied = mass_keys and mass.limit is None
            limit = delete_limit(self._rules, len(context.copies))
            mass = MassDelete(
                returned=_already_returned(context),
                limit=None if was_emptied else limit,
            )
            mass_keys.update(delete.key for delete in due)
            keys |= mass_keys
            due, reason = [], too_many
        if context.is_complete:
            due, hidden = await self.confirm(due)
        for key in keys:
            self.cancel(key)
        block = block_of(reason, keys, chain(context.copies, context.new_copies))
        block = block and block.with_mass_delete(mass, mass_keys, keys)
        self._time_release(block.mass_delete if block else None)
        return Decision(
            allowed=due,
            blocked=[delete for delete in deletes if delete.key in keys],
            hidden=hidden,
            block=block,
        )

    def _stored_mass_delete(
        self, blocked: set[str], context: PassContext
    ) -> tuple[MassDelete, set[str]]:
        """Return the block's mass delete with current counts, and its missing keys."""
        block = context.block
        # If a restore has returned the other keys, these might be newer than it.
        if not (block and block.mass_delete) or context.doubt:
            return MassDelete(), set()
        mass = block.mass_delete
        keys = {key for key in blocked if covers(mass.ranges, key)}
        if (returned := mass.missing - len(keys)) > 0:
            # A key whose copy was deleted is no longer missing, but has not returned.
            present = sum(map(block.covers, context.copies)) - len(blocked)
            mass = replace(mass, returned=mass.returned + min(returned, present))
        return replace(mass, missing=len(keys)), keys

    def _has_ended(self, mass: MassDelete) -> bool:
        """Return whether a mass delete's keys are now judged like ordinary deletes."""
        limit = self._rules.max_deletes or 0
        if mass.limit is not None and limit > mass.limit and limit >= mass.missing:
            return True  # The operator has raised the limit.
        return mass.returned == self._returned and self._clock() >= self.block_ends_at

    def _time_release(self, mass: MassDelete | None) -> None:
        if mass is None or mass.returned < mass.missing * RETURNED_PER_MISSING:
            self._returned, self.block_ends_at = 0, math.inf
        elif mass.returned != self._returned:
            self._returned, self.block_ends_at = mass.returned, self._clock() + QUIET_S

    async def confirm(self, deletes: list[Delete]) -> tuple[list[Delete], list[str]]:
        """Return the deletes whose source keys are missing, and the unreadable keys.

        Each key is read, because that is denied for a hidden key. A listing is no
        proof: it does not report hidden keys before Consul 1.11, or without a token.
        """
        confirmed: list[Delete] = []
        hidden: list[str] = []

        async def read(delete: Delete) -> None:
            key = self._pair.to_source(delete.key)
            try:
                if not await self._source.exists(key):
                    confirmed.append(delete)
            except ApiError as error:
                if error.status != 403 or is_unknown_token(error):
                    raise
                hidden.append(key)

        await for_each(deletes, read, CONCURRENT_READS)
        return sorted(confirmed, key=lambda delete: delete.key), hidden


def _already_returned(context: PassContext) -> int:
    """Return how many keys an import had written before a pass noticed the delete."""
    if context.has_survivors or context.is_first:
        return 0
    return min(context.source_keys, len(context.copies) - len(context.absent))


def _emptied(missing: int, context: PassContext) -> str:
    """Describe a source that has lost all of its keys together, or return ``""``."""
    # A single key is an ordinary deletion, unless the prefix might be mistyped.
    if not context.source_keys:
        return "was empty (no keys)" if missing > (0 if context.is_first else 1) else ""
    if context.is_first or context.has_survivors or missing <= context.source_keys:
        return ""
    return "was emptied, and has only new keys"
