"""Reads for the Key/Value pages: key names, values, lock holders and write times."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from time import time_ns
from typing import Any

from markupsafe import Markup

from pyconsul.http.routes.kv import public_key
from pyconsul.lib.timeslice import run_to_end
from pyconsul.state.key_outline import outline
from pyconsul.state.memdb.key_encoding import to_byte_key
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.kv.outline import KeyOutline, OutlineQuery
from pyconsul.types.messages import Row
from pyconsul.types.records import DirEntry, Session
from pyconsul.types.timeline.records import Changes
from pyconsul.ui.filters import ago, format_span
from pyconsul.ui.kv.edits import rule
from pyconsul.ui.kv.undo import UNDO_STORE
from pyconsul.ui.models.check_ages import UNKNOWN, S, few
from pyconsul.ui.page import PageRequest
from pyconsul.ui.rendering import in_thread


async def read_outline(
    visit: PageRequest, query: OutlineQuery, *, follow: bool = True
) -> KeyOutline:
    """Summarize the key names that the user's token can list.

    If ACLs deny listing the whole KV store, only the keys under the query's prefix
    count. With ``follow``, the UI page is rendered again when a key changes.
    """
    read = partial(visit.read, "KVS.ListKeys", follow=follow, only_outline=query)
    found: KeyOutline | list[str]
    try:
        found = await read()
    except PermissionDeniedError:  # listing the root can require ``list`` permission
        folder = query.folder
        found = await read(prefix=public_key(folder), rule=rule(folder, "list"))
    if isinstance(found, KeyOutline):
        return found
    names = found  # Consul and earlier releases return all names.
    return await in_thread(
        lambda: run_to_end(outline([*map(to_byte_key, names)], query))
    )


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
    """Return the sessions that have locked ``entries``, by ID."""
    ids = {entry.session for entry in entries if entry is not None and entry.session}
    if not ids:
        return {}
    found = await visit.read_or(
        list[Session](), "Session.List", follow=False, only_sessions=sorted(ids)
    )
    return {session.id: session for session in found if session.id in ids}


class KeyAges:
    """The times of recent key writes, as recorded by the queried server.

    The server records the last 500 changes. For a key that is not among them, the UI
    can only say that its last write is older than the oldest recorded key change.
    """

    def __init__(
        self, known: Changes | None, now: int = 0, *, is_unknown: bool = False
    ) -> None:
        self._is_unknown = is_unknown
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
            return UNKNOWN if self._is_unknown else Markup("")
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


async def key_ages(visit: PageRequest, keys: Iterable[str]) -> KeyAges:
    """Fetch the times at which some keys were last written.

    The result is empty if the server is HashiCorp Consul, which does not record them.
    """
    known: Changes | None = await visit.read_or(
        None, "Internal.Changes", follow=False, only_keys=few(keys)
    )
    is_unknown = visit.missing.is_unknown("Internal.Changes")
    return KeyAges(known, visit.now_ns(), is_unknown=is_unknown)


async def layout_context(
    visit: PageRequest, name: str, known: KeyOutline | None = None
) -> dict[str, Any]:
    """Return the template variables that all Key/Value pages share.

    They describe the sidebar tree, the breadcrumbs and the notice that offers to undo
    the last operation. ``name`` is the key or prefix that the page shows. ``known`` is
    the outline of the key names, which is fetched if the caller does not pass it.
    """
    folder = name[: name.rstrip("/").rfind("/") + 1] if name[-1:] != "/" else name
    if known is None:
        try:
            known = await read_outline(visit, OutlineQuery(folder=folder), follow=False)
        except ConsulError as error:  # the page is usable without the tree
            visit.missing.add("KVS.ListKeys", error)
            known = KeyOutline()
    above = name.rstrip("/").split("/")[:-1]
    crumbs = [(part, "/".join(above[: at + 1]) + "/") for at, part in enumerate(above)]
    done = visit.query.get("done")
    return {
        "name": name,
        "folder": folder,
        "tree": known.tree or (),
        "parts": crumbs,
        "done": UNDO_STORE.get(visit, done) if done else None,
        "done_id": done,
        "live": False,
    }
