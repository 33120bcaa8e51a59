"""The pages that list the history of a key or prefix, and roll it back."""

from __future__ import annotations

import asyncio
from time import thread_time
from typing import Any

from pyconsul.http.routes.kv import public_key
from pyconsul.http.routes.kv_history import parse_point
from pyconsul.types.errors import BadRequestError, ConsulError, NotFoundError
from pyconsul.types.gotime import time_text
from pyconsul.types.kv.history import (
    NOT_ENABLED,
    SET,
    Difference,
    Differences,
    KeyChange,
    KeyChanges,
    Point,
    RollbackResult,
)
from pyconsul.ui.blocked_endpoints import BlockedError
from pyconsul.ui.forms import Form
from pyconsul.ui.kv.authors import token_descriptions
from pyconsul.ui.kv.edits import rule
from pyconsul.ui.kv.reads import layout_context
from pyconsul.ui.kv.text_diff import is_secret
from pyconsul.ui.kv.undo import UNDO_STORE
from pyconsul.ui.kv.value_diff import compare
from pyconsul.ui.models.period import number_in
from pyconsul.ui.page import (
    DeniedError,
    Outcome,
    PageRequest,
    Redirect,
    TemplateResponse,
)

_CHANGES, _DIFFERENCES = 25, 20
_BRIEF, _WHOLE = (16, 240), (400, 1000)
"""The number of lines and their width, for a diff in a list and for a single one."""
_ROLLBACK = (100, 240)
_CHANGED = (
    "A key changed after the preview. If you confirm again, the rollback also undoes "
    "any further changes."
)
_COMPARING_S = 0.5
"""The CPU time after which a page leaves its remaining diffs to their own pages."""


def _selection(name: str, is_prefix: bool) -> dict[str, Any]:
    return {"key": public_key(name), "recurse": is_prefix}


async def show(visit: PageRequest, name: str, is_prefix: bool) -> Outcome:
    """Show a page of changes, newest first, or only the change ``?version``."""
    version = 0 if is_prefix else number_in(visit, "version", "a Raft index")
    page: KeyChanges | None
    try:
        page = await visit.read(
            "KVS.History",
            **_selection(name, is_prefix),
            limit=1 if version else _CHANGES,
            after=f"{version}:" if version else visit.query.get("after"),
            follow=False,
            rule=rule(name, "read"),
        )
    except BadRequestError as error:
        if not str(error).startswith(NOT_ENABLED):
            raise
        page = None
    changes = page.changes if page else []
    if version and page and [change.stamp.index for change in changes] != [version]:
        raise NotFoundError(f"The history of this key has no version {version}")
    earlier = await asyncio.gather(*(_replaced(visit, change) for change in changes))
    authors = await token_descriptions(visit, (c.stamp.accessor_id for c in changes))
    context = await layout_context(visit, name)

    def make() -> dict[str, Any]:
        comparer = Comparer(visit, _WHOLE if version else _BRIEF)
        rows = [
            _row(change, before, is_prefix, comparer)
            for change, before in zip(changes, earlier, strict=True)
        ]
        return context | {
            "result": page,
            "rows": rows,
            "is_prefix": is_prefix,
            "version": version,
            "authors": authors,
        }

    return TemplateResponse("key_history.html", make)


async def _replaced(visit: PageRequest, change: KeyChange) -> Difference:
    """Return the entry that a write replaced, in ``old``."""
    unknown = Difference(unknown=True)
    if change.operation != SET or not change.stamp.time:
        return unknown
    try:
        page: Differences = await visit.read(
            "KVS.Diff",
            **_selection(change.key, False),
            old=Point(index=change.stamp.index - 1),
            old_only=True,
            limit=1,
            follow=False,
        )
    except BadRequestError:  # The history starts after that index.
        return unknown
    return page.differences[0] if page.differences else Difference()


class Comparer:
    """Compares the values of one page, in the UI's worker thread."""

    def __init__(self, visit: PageRequest, size: tuple[int, int]) -> None:
        self._shows_secrets, self._size = bool(visit.query.get("show")), size
        self._deadline = thread_time() + _COMPARING_S

    def row(self, key: str, old: bytes, new: bytes) -> dict[str, Any]:
        """Return the diff in ``lines``, or the reason why there is none."""
        is_hidden = is_secret(key) and not self._shows_secrets
        is_late = thread_time() > self._deadline
        lines = None if is_hidden or is_late else compare(old, new, *self._size)
        return {"hidden": is_hidden, "skipped": is_late, "lines": lines}


def _row(
    change: KeyChange, before: Difference, is_prefix: bool, comparer: Comparer
) -> dict[str, Any]:
    restores = change.operation == SET and not is_prefix
    old = before.old.value if before.old else b""
    return comparer.row(change.key, old, change.value) | {
        "change": change,
        "before": before,
        "restores": restores,
        "at": change.stamp.index - (not restores),
    }


async def _newest_change(visit: PageRequest, name: str, is_prefix: bool) -> str:
    """Return the index of the newest change, which a confirmation must match."""
    page: KeyChanges = await visit.read(
        "KVS.History",
        **_selection(name, is_prefix),
        limit=1,
        follow=False,
        rule=rule(name, "read"),
    )
    return str(page.changes[0].stamp.index if page.changes else 0)


async def preview(
    visit: PageRequest, name: str, is_prefix: bool, problem: str = ""
) -> Outcome:
    """Show what a rollback to ``?at`` would change."""
    point = parse_point(visit.query.get("at"), "at")
    # Otherwise, a prefix that changes all the time could never be rolled back.
    seen = "" if problem == _CHANGED else await _newest_change(visit, name, is_prefix)
    page: Differences = await visit.read(
        "KVS.Diff",
        **_selection(name, is_prefix),
        old=point,
        limit=_DIFFERENCES,
        after=visit.query.get("after"),
        follow=False,
        rule=rule(name, "read"),
    )
    context = await layout_context(visit, name)

    def make() -> dict[str, Any]:
        comparer = Comparer(visit, _ROLLBACK if is_prefix else _WHOLE)
        return context | {
            "result": page,
            "rows": [_comparison(item, comparer) for item in page.differences],
            "at": visit.query.get("at"),
            "point": time_text(point.time) if point.time else f"index {point.index}",
            "is_prefix": is_prefix,
            "problem": problem,
            "seen": seen,
        }

    return TemplateResponse("key_rollback.html", make, 409 if problem else 200)


def _comparison(difference: Difference, comparer: Comparer) -> dict[str, Any]:
    current, earlier = (
        entry.value if entry else b"" for entry in (difference.new, difference.old)
    )
    return comparer.row(difference.key, current, earlier) | {
        "difference": difference,
        "locked": difference.is_locked,
    }


async def roll_back(
    visit: PageRequest, name: str, is_prefix: bool, form: Form
) -> Outcome:
    """Roll a key or prefix back to ``?at``."""
    seen = form.get("seen")
    if seen and seen != await _newest_change(visit, name, is_prefix):
        return await preview(visit, name, is_prefix, _CHANGED)
    written = deleted = 0
    while True:
        try:
            result: RollbackResult = await visit.write(
                "KVS.Rollback",
                **_selection(name, is_prefix),
                at=parse_point(visit.query.get("at"), "at"),
                skip_unknown=bool(form.get("skip")),
                force=bool(form.get("force")),
                rule=rule(name),
            )
        except ConsulError as error:
            is_rejected = isinstance(
                error, BadRequestError | DeniedError | BlockedError
            )
            if written or deleted or not is_rejected:
                message = (
                    f"Some keys may have changed; roll back again to finish: {error}"
                )
                raise ConsulError(message) from None
            if not isinstance(error, BadRequestError):
                raise
            return await preview(visit, name, is_prefix, f"{error}.")
        written, deleted = written + result.written, deleted + result.deleted
        if not result.remaining:
            break
    counts = f"{written:,} written, {deleted:,} deleted, {result.skipped:,} skipped"
    if result.locked:
        counts += (
            f", {result.locked:,} left unchanged because a session holds or held them"
        )
    done = UNDO_STORE.put(visit, f"Rolled back: {counts}.")
    rest = name if is_prefix else f"{name}/edit"
    return Redirect(visit.link("kv", rest=rest, do="history", done=done))
