"""Watch a source tree with one blocking query per sub-prefix, and apply the changes."""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_right
from contextlib import suppress

import msgspec

from pyconsul_client.errors import ClientError
from pyconsul_client.http.responses import Response
from pyconsul_client.queries import Query
from pyconsul_replicate.model import as_directory, is_directory

from .agent_client import RESPONSE_TIMEOUT_S
from .errors import IncompletePassError
from .job import Job
from .model import Entry
from .partition import TARGET, Piece, partition
from .store import listing, name_list

NAMES_PAUSE_S = 1.0
"""Seconds between listings of all key names.

One listing costs as much as replicating a hundred changes.
"""
ACCEPT_CHECK_S = 2.0
"""Seconds between checks of whether an operator has applied the blocked deletes."""
GROWN = 4
"""The factor by which a sub-prefix can outgrow its target size before
repartitioning.
"""


class _Repartition(Exception):
    """Raised when the source tree must be split into new sub-prefixes for watching."""


class _Update(msgspec.Struct, frozen=True):
    piece: Piece | None
    """The watched sub-prefix that changed, or ``None`` for the listing of key names."""
    response: Response
    has_advanced: bool = False
    """Whether the index is above the watch's previous one, unlike after a restore."""


class Follower:
    """Watches one job's source and replicates its changes.

    ``pieces`` is the maximum number of sub-prefixes that are watched separately.
    """

    def __init__(self, job: Job, pieces: int) -> None:
        self._job = job
        self._max_pieces = pieces
        self._pieces: list[Piece] = []
        self._prefixes: list[str] = []
        self._known: dict[Piece, dict[str, int]] = {}
        self._updates: asyncio.Queue[_Update | ClientError | None] = asyncio.Queue()
        """``None`` requests a full pass."""
        self._size_limits: dict[Piece, int] = {}
        """The number of keys above which a piece causes a new plan."""

    async def run(self) -> None:
        """Watch the source and replicate its changes until cancelled.

        The watches start at the index of the job's last full comparison. Raises
        ClientError if a request fails.
        """
        while True:
            self._repartition()
            start = self._job.index
            watches = [self._watch(piece, start) for piece in self._pieces]
            if len(self._pieces) > 1:
                watches.append(self._watch_names(start))
            watches.append(self._watch_block())
            async with self._job.following(watches):
                with suppress(_Repartition):
                    await self._apply()

    async def _apply(self) -> None:
        clock = asyncio.get_running_loop().time
        block_s = self._job.settings.block_s
        again = clock() + self._job.settings.reconcile_s
        while True:
            due = self._job.guard.next_due
            try:
                if clock() >= min(again, due):
                    raise TimeoutError  # A busy queue never blocks.
                async with asyncio.timeout_at(min(again, due)):
                    updates = [await self._updates.get()]
            except TimeoutError:
                await self._job.check_loop()
                await self._full_pass()
                again = clock() + self._job.settings.reconcile_s
                continue
            updates += await self._job.debounce(self._updates)
            for item in updates:
                if isinstance(item, ClientError):
                    # The failed query might have been unanswered since its start.
                    silence_s = block_s + RESPONSE_TIMEOUT_S
                    self._job.watched_until = time.time() - silence_s
                    raise item
            if None in updates or not await self._apply_updates(
                [item for item in updates if isinstance(item, _Update)]
            ):
                await self._full_pass()
                again = clock() + self._job.settings.reconcile_s

    async def _apply_updates(self, updates: list[_Update]) -> bool:
        """Replicate the changes that the blocking queries have reported.

        Returns ``False`` if the whole tree must be compared again.
        """
        job = self._job
        # If several responses mention one key, the last one wins.
        changed: dict[str, Entry] = {}
        removed: set[str] = set()
        index = 0
        for item in updates:
            if item.piece is None:
                if any(map(self._is_new, name_list(item.response))):
                    job.counters.source_changed(item.response.index)
                    return False
                continue
            if (known := self._known.get(item.piece)) is None:
                return False  # The piece was replaced while this update was queued.
            newest = max(known.values(), default=0)
            if item.has_advanced and item.response.index < newest:
                continue  # A full pass has read a later state.
            current = listing(item.response)
            if current.is_filtered and not job.is_filtered:
                return False  # A full pass decides whether the hidden keys matter.
            index = max(index, current.index)
            now: dict[str, int] = {}
            for entry in current.entries:
                if not job.key_filter.includes(entry.key):
                    continue
                before = known.get(entry.key)
                if before is None or before < entry.modify_index:
                    changed[entry.key] = entry
                    removed.discard(entry.key)
                elif before > entry.modify_index:
                    return False  # The entry is older than the known version.
                now[entry.key] = entry.modify_index
            for key in known.keys() - now.keys():
                # A delete raises the index, but an empty result has the store's index.
                if not now or current.index <= known[key]:
                    return False
                changed.pop(key, None)
                removed.add(key)
            self._known[item.piece] = now
        if (changed or removed) and not await job.apply(
            list(changed.values()), list(removed), index
        ):
            return False
        if self._updates.empty():
            job.counters.caught_up(job.counters.seen_index)
        return not self._has_outgrown_pieces()

    async def _full_pass(self) -> None:
        job = self._job
        job.watched_until = time.time()
        try:
            await job.sync()
        except IncompletePassError as error:
            job.log_incomplete(error)
        if not self._updates.empty():  # The pass might not include these changes.
            job.counters.source_changed(0)
        self._assign_keys()
        if any(map(self._is_new, job.source_keys)) or self._has_outgrown_pieces():
            raise _Repartition

    async def _watch(self, piece: Piece, index: int) -> None:
        def on_change(response: Response) -> None:
            nonlocal index
            self._job.counters.source_changed(response.index)
            self._updates.put_nowait(_Update(piece, response, response.index > index))
            index = response.index

        store, wait = self._job.source, self._job.settings.block_s
        try:
            await store.watch(
                piece.prefix, on_change, exact=piece.exact, index=index, wait=wait
            )
        except ClientError as error:
            self._updates.put_nowait(error)

    async def _watch_block(self) -> None:
        job = self._job
        try:
            while True:
                await asyncio.sleep(ACCEPT_CHECK_S)
                key = job.last_blocked_key
                if key and not await job.destination.exists(key):
                    self._updates.put_nowait(None)
        except ClientError as error:
            self._updates.put_nowait(error)

    async def _watch_names(self, index: int) -> None:
        store, wait = self._job.source, self._job.settings.block_s
        tree = as_directory(self._job.pair.source)
        before = b""

        def on_change(response: Response) -> None:
            nonlocal before
            if response.body != before:
                before = response.body
                self._updates.put_nowait(_Update(None, response))

        query = Query(f"/v1/kv/{tree}", (("keys", ""),))
        try:
            await store.follow(
                query, on_change, index=index, wait=wait, pause=NAMES_PAUSE_S
            )
        except ClientError as error:
            self._updates.put_nowait(error)

    def _plan_pieces(self) -> list[Piece]:
        pair, keys = self._job.pair, sorted(self._job.source_keys)
        if pair.only_key:
            return [Piece(pair.source, True)]
        root = pair.source
        if is_directory(root):
            return partition(root, keys, most=self._max_pieces)
        below = [key for key in keys if key != root]
        return [Piece(root, True), *partition(f"{root}/", below, most=self._max_pieces)]

    def _repartition(self) -> None:
        self._pieces = self._plan_pieces()
        self._prefixes = [piece.prefix for piece in self._pieces]
        self._assign_keys()
        self._set_size_limits()

    def _has_outgrown_pieces(self) -> bool:
        """Return whether a piece is too large, and a new plan has other pieces."""
        limits = self._size_limits
        if all(len(keys) <= limits[piece] for piece, keys in self._known.items()):
            return False
        if self._plan_pieces() != self._pieces:
            return True
        self._set_size_limits()
        return False

    def _set_size_limits(self) -> None:
        # The connection limit can keep a piece large. It must then double first.
        self._size_limits = {
            piece: max(GROWN * TARGET, 2 * len(keys))
            for piece, keys in self._known.items()
        }

    def _assign_keys(self) -> None:
        self._known = {piece: {} for piece in self._pieces}
        for key, index in self._job.source_keys.items():
            piece = self._piece_of(key)
            if piece is not None:
                self._known[piece][key] = index

    def _is_new(self, key: str) -> bool:
        return self._job.key_filter.includes(key) and self._piece_of(key) is None

    def _piece_of(self, key: str) -> Piece | None:
        # The greatest prefix not above the key is the only one that can cover it.
        at = bisect_right(self._prefixes, key) - 1
        if at >= 0 and self._pieces[at].covers(key):
            return self._pieces[at]
        return None
