"""What pages of keys read: names, values, who holds a lock, when a key was written."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from time import time_ns
from typing import Any, TypeVar

from markupsafe import Markup

from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.internal import Changes
from pyconsul.types.messages import KeyListRequest, KeyRequest, Row
from pyconsul.types.records import DirEntry, Session
from pyconsul.ui.filters import ago, span
from pyconsul.ui.kv.edits import rule
from pyconsul.ui.kv.folders import Names
from pyconsul.ui.kv.undo import SHELF
from pyconsul.ui.models.check_ages import S
from pyconsul.ui.page import PageRequest
from pyconsul.ui.rendering import THREAD

T = TypeVar("T")


async def in_thread(job: Callable[[], T]) -> T:
    """Return what a long job gives, made beside the event loop."""
    return await asyncio.get_running_loop().run_in_executor(THREAD, job)


async def names(visit: PageRequest, folder: str, *, follow: bool = True) -> Names:
    """Return all keys that the visitor may list, at least those of a folder."""
    try:
        keys: Sequence[str] = await visit.read(
            "KVS.ListKeys", KeyListRequest, follow=follow
        )
    except PermissionDeniedError:  # lists need a right of their own
        keys = await visit.read(
            "KVS.ListKeys",
            KeyListRequest,
            prefix=folder,
            follow=follow,
            rule=rule(folder, "list"),
        )
    return Names(keys)


async def get(visit: PageRequest, key: str, *, follow: bool = True) -> DirEntry | None:
    """Return a key, None if there is none."""
    row: Row | None = await visit.read(
        "KVS.Get", KeyRequest, key=key, follow=follow, rule=rule(key, "read")
    )
    return row.record if row is not None else None


async def below(visit: PageRequest, folder: str) -> list[DirEntry]:
    """Return all entries of a folder."""
    rows: Sequence[Row] = await visit.read(
        "KVS.List", KeyRequest, key=folder, follow=False, rule=rule(folder, "list")
    )
    return [row.record for row in rows]


async def holders(
    visit: PageRequest, entries: Iterable[DirEntry | None]
) -> Mapping[str, Session]:
    """Return the sessions that hold locks of some keys, by their ids."""
    if not any(one is not None and one.session for one in entries):
        return {}
    nobody: Sequence[Session] = ()
    sessions = await visit.read_or(nobody, "Session.List", follow=False)
    return {one.id: one for one in sessions}


class KeyAges:
    """When keys were written, as far as the asked server remembers.

    It knows the last 500; of any other key only that it is older than the oldest.
    """

    def __init__(self, known: Changes | None) -> None:
        changes = known.changes if known is not None else ()
        self._at = {one.name: one for one in changes if one.kind in ("key", "lock")}
        self._oldest = min((one.at for one in self._at.values()), default=0)
        self._now = time_ns()

    def knows(self, key: str) -> bool:
        """Tell whether the time of the last write is known."""
        return key in self._at

    def written(self, key: str) -> Markup:
        """Return how long ago a key was written."""
        change = self._at.get(key)
        if change is not None:
            return ago(change.at / S, self._now / S)
        if not self._oldest:
            return Markup("")
        text = '<span title="older than what this server remembers">&gt; {}</span>'
        return Markup(text).format(span((self._now - self._oldest) / S))

    def locked(self, key: str) -> Markup:
        """Return how long ago a lock was taken, nothing if nobody remembers."""
        change = self._at.get(key)
        if change is None or change.state != "taken":
            return Markup("")
        return ago(change.at / S, self._now / S)


async def key_ages(visit: PageRequest) -> KeyAges:
    """Return what the asked server remembers; one of Consul's does not."""
    nothing: Changes | None = None
    return KeyAges(await visit.read_or(nothing, "Internal.Changes", follow=False))


async def frame(
    visit: PageRequest, name: str, known: Names | None = None
) -> dict[str, Any]:
    """Return what is around a folder or key: the tree, the way up, what was done."""
    folder = name[: name.rstrip("/").rfind("/") + 1] if name[-1:] != "/" else name
    if known is None:
        try:
            known = await names(visit, folder, follow=False)
        except ConsulError:  # the page is good without the tree
            known = Names(())
    tree = await in_thread(lambda: list(known.tree(folder)))
    above = name.rstrip("/").split("/")[:-1]
    crumbs = [(part, "/".join(above[: at + 1]) + "/") for at, part in enumerate(above)]
    done = visit.query.get("done")
    return {
        "name": name,
        "folder": folder,
        "tree": tree,
        "parts": crumbs,
        "done": SHELF.look(visit, done) if done else None,
        "done_id": done,
        "live": False,
    }
