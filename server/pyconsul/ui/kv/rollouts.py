"""Read rollouts, and the keys that their hosts run, with the user's token."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from pyconsul.http.routes.kv import public_key
from pyconsul.types.durations import format_duration, parse_duration
from pyconsul.types.errors import (
    BadRequestError,
    ConsulError,
    PermissionDeniedError,
    is_unknown_method,
)
from pyconsul.types.gotime import time_text
from pyconsul.types.kv.history import Differences, KeyChanges, Point
from pyconsul.types.messages import Reply, Row
from pyconsul.types.records import DirEntry, Session
from pyconsul.ui.kv.edits import Edit, StaleError, apply_transaction
from pyconsul.ui.page import PageRequest
from pyconsul.ui.rendering import in_thread
from pyconsul_client.api.kv_history import KVChange
from pyconsul_client.caller import Found
from pyconsul_client.records import SEMAPHORE_FLAGS, KVPair
from pyconsul_toolkit.rollout.shared.ledger import Shared, shared_keys
from pyconsul_toolkit.rollout.shared.overview import Overview, may_be_halted
from pyconsul_toolkit.rollout.shared.records import USUAL_PREFIX, prefixes_of
from pyconsul_toolkit.rollout.shared.stamps import KeySource

LISTED = 100
"""The number of rollouts that a page reads."""
_PAGE = 1000


def pair_of(entry: DirEntry) -> KVPair:
    """Convert an entry to the client's record, which the rollout code uses."""
    return KVPair(
        key=entry.key,
        value=entry.value,
        flags=entry.flags,
        session=entry.session,
        lock_index=entry.lock_index,
        modify_index=entry.modify_index,
        ttl=format_duration(entry.ttl) if entry.ttl else "",
    )


def entry_of(pair: KVPair | None) -> DirEntry | None:
    """Convert the client's record back to an entry."""
    return pair and DirEntry(
        key=pair.key,
        value=pair.raw,
        flags=pair.flags,
        modify_index=pair.modify_index,
        ttl=parse_duration(pair.ttl) if pair.ttl else 0,
    )


def overview_of(prefix: str, rows: Iterable[Row]) -> Overview | None:
    """Return the rollout in the keys under ``prefix``, if they hold one."""
    overview = Overview.find(prefix, (pair_of(row.record) for row in rows))
    return overview if overview and overview.exists else None


async def find_prefixes(visit: PageRequest, sessions: Sequence[Session]) -> list[str]:
    """Return the prefixes of the sessions' rollouts, and of those without hosts."""
    keys = await visit.read_or(
        list[str](), "KVS.ListKeys", prefix=USUAL_PREFIX, follow=False
    )
    return prefixes_of((session.name for session in sessions), keys)


async def halted_rollouts(visit: PageRequest) -> list[Overview]:
    """Return the halted rollouts that the token can read."""
    sessions = await visit.read_or(list[Session](), "Session.List", follow=False)
    halted: list[Overview] = []
    for prefix in (await find_prefixes(visit, sessions))[:LISTED]:
        rows = await visit.read_or(list[Row](), "KVS.List", key=shared_keys(prefix))
        overview = await in_thread(partial(overview_of, prefix, rows))
        if overview is None or not may_be_halted(overview.shared):
            continue
        rows = await visit.read_or(rows, "KVS.List", key=f"{prefix}/", follow=False)
        overview = await in_thread(partial(overview_of, prefix, rows))
        if overview is not None and overview.halt:
            halted.append(overview)
    return halted


class PageBackend:
    """Implements the rollout code's ``Backend`` with RPC calls."""

    def __init__(self, visit: PageRequest) -> None:
        self._visit = visit

    async def store(self, prefix: str, shared: Shared) -> bool:
        """Write the shared keys; return ``False`` if another write came first."""
        edits = [
            Edit(
                key,
                DirEntry(key=key, modify_index=index),
                DirEntry(key=key, value=value, flags=SEMAPHORE_FLAGS),
            )
            for key, value, index in shared.records(prefix)
        ]
        try:
            await apply_transaction(self._visit, edits)
        except StaleError:
            return False
        return True

    async def sessions(self) -> list[tuple[str, str]]:
        """Return the name and the node of each session that the token can read.

        After a failed read, the list is empty, and the page must report ``missing``.
        """
        found = await self._visit.read_or(list[Session](), "Session.List", follow=False)
        return [(session.name, session.node) for session in found]

    async def compute[T](self, job: Callable[[], T]) -> T:
        """Run a function in the UI's worker thread."""
        return await in_thread(job)

    def is_denial(self, error: Exception) -> bool:
        """Return whether ACLs have denied a read."""
        return isinstance(error, PermissionDeniedError)

    async def _read(self, method: str, source: KeySource, **fields: Any) -> Reply:
        return await self._visit.reply(
            method,
            key=public_key(source.path),
            datacenter=source.datacenter or self._visit.datacenter,
            follow=False,
            **fields,
        )

    async def current(self, source: KeySource) -> Found[list[KVPair]]:
        """Return the source's keys."""
        reply = await self._read("KVS.List" if source.is_prefix else "KVS.Get", source)
        rows: Sequence[Row | None] = reply.value if source.is_prefix else [reply.value]
        pairs = await in_thread(lambda: [pair_of(row.record) for row in rows if row])
        return Found(pairs, reply.index)

    async def _page(self, method: str, source: KeySource, **fields: Any) -> Any:
        """Return a page of KV history, or ``None`` if there is none for the source."""
        try:
            reply = await self._read(
                method, source, recurse=source.is_prefix, limit=_PAGE, **fields
            )
        except ConsulError as error:
            if isinstance(error, BadRequestError) or is_unknown_method(error):
                return None
            raise
        return reply.value

    async def changes(self, source: KeySource, after: int) -> list[KVChange] | None:
        """Return the changes after an index, newest first; ``None`` without history."""
        found: list[KVChange] = []
        cursor = ""
        while True:
            page: KeyChanges | None
            if (page := await self._page("KVS.History", source, after=cursor)) is None:
                return None
            later = [each for each in page.changes if each.stamp.index > after]
            found += [
                KVChange(
                    key=each.key,
                    operation=each.operation,
                    index=each.stamp.index,
                    time=time_text(each.stamp.time) if each.stamp.time else None,
                    accessor_id=each.stamp.accessor_id,
                )
                for each in later
            ]
            if not (cursor := page.next) or len(later) < len(page.changes):
                return found

    async def entries(self, source: KeySource, at: int) -> list[KVPair] | None:
        """Return the keys at an index, or ``None`` if the history lacks them."""
        found: list[KVPair] = []
        cursor = ""
        while True:
            page: Differences | None = await self._page(
                "KVS.Diff", source, old=Point(index=at), old_only=True, after=cursor
            )
            if page is None or any(each.unknown for each in page.differences):
                return None
            found += [pair_of(each.old) for each in page.differences if each.old]
            if not (cursor := page.next):
                return found
