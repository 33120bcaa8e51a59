"""The pages that list the history of a key or prefix, and roll it back."""

from __future__ import annotations

from time import time_ns
from typing import Any

from pyconsul.http.routes.kv import public_key
from pyconsul.http.routes.kv_history import parse_point
from pyconsul.types.errors import BadRequestError, ConsulError
from pyconsul.types.gotime import time_text
from pyconsul.types.kv.history import (
    NOT_ENABLED,
    SET,
    Difference,
    Differences,
    KeyChange,
    KeyChanges,
    RollbackResult,
)
from pyconsul.ui.filters import ago
from pyconsul.ui.forms import Form
from pyconsul.ui.kv.edits import rule
from pyconsul.ui.kv.reads import layout_context
from pyconsul.ui.kv.text_diff import diff, is_secret, preview_match, text_of
from pyconsul.ui.kv.undo import UNDO_STORE
from pyconsul.ui.page import (
    DeniedError,
    Outcome,
    PageRequest,
    Redirect,
    TemplateResponse,
)

_CHANGES, _DIFFERENCES = 100, 20
_COMPARED_BYTES = 64_000


def _selection(name: str, is_prefix: bool) -> dict[str, Any]:
    return {"key": public_key(name), "recurse": is_prefix}


async def show(visit: PageRequest, name: str, is_prefix: bool) -> Outcome:
    """Show a page of changes, newest first."""
    page: KeyChanges | None
    try:
        page = await visit.read(
            "KVS.History",
            **_selection(name, is_prefix),
            limit=_CHANGES,
            after=visit.query.get("after"),
            follow=False,
            rule=rule(name, "read"),
        )
    except BadRequestError as error:
        if not str(error).startswith(NOT_ENABLED):
            raise
        page = None
    context = await layout_context(visit, name)

    def make() -> dict[str, Any]:
        rows = [_row(change, is_prefix) for change in page.changes] if page else []
        return context | {"result": page, "rows": rows, "is_prefix": is_prefix}

    return TemplateResponse("key_history.html", make)


def _row(change: KeyChange, is_prefix: bool) -> dict[str, Any]:
    time, restores = change.stamp.time, change.operation == SET and not is_prefix
    return {
        "change": change,
        "ago": ago(time / 1e9, time_ns() / 1e9) if time else "",
        "secret": is_secret(change.key),
        "text": preview_match(change.value, ""),
        "restores": restores,
        "at": change.stamp.index - (not restores),
    }


async def preview(
    visit: PageRequest, name: str, is_prefix: bool, problem: str = ""
) -> Outcome:
    """Show what a rollback to ``?at`` would change."""
    point = parse_point(visit.query.get("at"), "at")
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
    shows_secrets = bool(visit.query.get("show"))

    def make() -> dict[str, Any]:
        return context | {
            "result": page,
            "rows": [_comparison(item, shows_secrets) for item in page.differences],
            "at": visit.query.get("at"),
            "point": time_text(point.time) if point.time else f"index {point.index}",
            "is_prefix": is_prefix,
            "problem": problem,
        }

    return TemplateResponse("key_rollback.html", make, 409 if problem else 200)


def _comparison(difference: Difference, shows_secrets: bool) -> dict[str, Any]:
    values = [
        entry.value if entry else b"" for entry in (difference.new, difference.old)
    ]
    is_hidden = is_secret(difference.key) and not shows_secrets
    current, earlier = (
        text_of(v) if len(v) <= _COMPARED_BYTES else None for v in values
    )
    lines = None
    if not is_hidden and current is not None and earlier is not None:
        lines = diff(current, earlier)
    return {
        "difference": difference,
        "hidden": is_hidden,
        "lines": lines,
        "locked": difference.is_locked,
    }


async def roll_back(
    visit: PageRequest, name: str, is_prefix: bool, form: Form
) -> Outcome:
    """Roll a key or prefix back to ``?at``."""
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
            is_rejected = isinstance(error, BadRequestError | DeniedError)
            if written or deleted or not is_rejected:
                message = (
                    f"Some keys may have changed; roll back again to finish: {error}"
                )
                raise ConsulError(message) from None
            if isinstance(error, DeniedError):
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
