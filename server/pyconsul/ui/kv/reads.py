"""Reads for the Key/Value pages: key names, values, lock holders and write times."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from time import time_ns
from typing import Any, TypeVar

from markupsafe import Markup

from pyconsul.http.routes.kv import public_key
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.messages import Row
from pyconsul.types.records import DirEntry, Session
from pyconsul.types.timeline.records import Changes
from pyconsul.ui.filters import ago, format_span
from pyconsul.ui.kv.edits import rule
from pyconsul.ui.kv.folders import KeyIndex
from pyconsul.ui.kv.undo import UNDO_STORE
from pyconsul.ui.models.check_ages import S
from pyconsul.ui.page import PageRequest
from pyconsul.ui.rendering import THREAD

T = TypeVar("T")


async def in_thread(job: Callable[[], T]) -> T:
    """Run a slow function in the UI's worker thread and return its result."""
    return await asyncio.get_running_loop().run_in_executor(THREAD, job)


async def names(visit: PageRequest, folder: str, *, follow: bool = True) -> KeyIndex:
    """Return a sorted index of all KV key names that the user's token can list.

    If ACLs deny listing the whole KV store, the index has only the keys under the
    prefix ``folder``. With ``follow``, the UI page is rendered again when the list of
    keys changes.
    """
    try:
        keys: Sequence[str] = await visit.read("KVS.ListKeys", follow=follow)
    except PermissionDeniedError:  # listing the root can require ``list`` permission
        keys = await visit.read(
            "KVS.ListKeys",
            prefix=public_key(folder),
            follow=follow,
            rule=rule(folder, "list"),
        )
    return KeyIndex(keys)


async def get(visit: PageRequest, key: str, *, follow: bool = True) -> DirEntry | None:
    """Return a key's KV entry, or ``None`` if the key does not exist.

    With ``follow``, the UI page is rendered again when the key changes.
    """
    row: Row | None = await visit.read(
        "KVS.Get", key=public_key(key), follow=follow, rule=rule(key, "read")
    )
    return row.record if row is not None else None


async def entries_under(visit: PageRequest, folder: str) -> list[DirEntry]:
    """Return all entries under a prefix, recursively."""
    rows: Sequence[Row] = await visit.read(
        "KVS.List", key=public_key(folder), follow=False, rule=rule(folder, "list")
    )
    return [row.record for row in rows]


async def holders(
    visit: PageRequest, entries: Iterable[DirEntry | None]
) -> Mapping[str, Session]:
    """Return all sessions keyed by ID, for looking up the lock holders of ``entries``.

    If no entry is locked, return ``{}`` without making an RPC.
    """
    if not any(entry is not None and entry.session for entry in entries):
        return {}
    no_sessions: Sequence[Session] = ()
    sessions = await visit.read_or(no_sessions, "Session.List", follow=False)
    return {session.id: session for session in sessions}


class KeyAges:
    """The times of recent key writes, as recorded by the queried server.

    The server records the last 500 changes. For a key that is not among them, the UI
    can only say that its last write is older than the oldest recorded key change.
    """

    def __init__(self, known: Changes | None, now: int = 0) -> None:
        changes = known.changes if known is not None else ()
        self._at = {
            change.name: change for change in changes if change.kind in ("key", "lock")
        }
        self._oldest = min((change.at for change in self._at.values()), default=0)
        self._now = now or time_ns()

    def knows(self, key: str) -> bool:
        """Return whether the time of the key's last write is known."""
        return key in self._at

    def written(self, key: str) -> Markup:
        """Return HTML for the time since the key was last written."""
        change = self._at.get(key)
        if change is not None:
            return ago(change.at / S, self._now / S)
        if not self._oldest:
            return Markup("")
        text = (
            '<span title="older than the change history of this server">&gt; {}</span>'
        )
        return Markup(text).format(format_span((self._now - self._oldest) / S))

    def locked(self, key: str) -> Markup:
        """Return HTML for the time since the key was locked; empty if unknown."""
        change = self._at.get(key)
        if change is None or change.state != "taken":
            return Markup("")
        return ago(change.at / S, self._now / S)


async def key_ages(visit: PageRequest) -> KeyAges:
    """Fetch the times of recent key writes from a server.

    The result is empty if the server is HashiCorp Consul, which does not record them.
    """
    nothing: Changes | None = None
    return KeyAges(
        await visit.read_or(nothing, "Internal.Changes", follow=False), visit.now_ns()
    )


async def layout_context(
    visit: PageRequest, name: str, known: KeyIndex | None = None
) -> dict[str, Any]:
    """Return the template variables that all Key/Value pages share.

    They describe the sidebar tree, the breadcrumbs and the notice that offers to undo
    the last operation. ``name`` is the key or prefix that the page shows. ``known`` is
    the index of all key names, which is fetched if the caller does not pass it.
    """
    folder = name[: name.rstrip("/").rfind("/") + 1] if name[-1:] != "/" else name
    if known is None:
        try:
            known = await names(visit, folder, follow=False)
        except ConsulError:  # the page is usable without the tree
            known = KeyIndex(())
    tree = await in_thread(lambda: list(known.tree(folder)))
    above = name.rstrip("/").split("/")[:-1]
    crumbs = [(part, "/".join(above[: at + 1]) + "/") for at, part in enumerate(above)]
    done = visit.query.get("done")
    return {
        "name": name,
        "folder": folder,
        "tree": tree,
        "parts": crumbs,
        "done": UNDO_STORE.get(visit, done) if done else None,
        "done_id": done,
        "live": False,
    }
