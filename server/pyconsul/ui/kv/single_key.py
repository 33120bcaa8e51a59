"""Pages to show, edit and create a single key, with conflict detection."""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

from pyconsul.types.durations import format_duration, parse_duration
from pyconsul.types.errors import BadRequestError, ConsulError, NotFoundError
from pyconsul.types.records import DirEntry
from pyconsul.ui.blocked_endpoints import BlockedError
from pyconsul.ui.forms import Form
from pyconsul.ui.kv.edits import Edit, StaleError, apply_edits, rule
from pyconsul.ui.kv.reads import get, holders, key_ages, layout_context
from pyconsul.ui.kv.text_diff import (
    diff,
    format_json,
    hex_dump,
    is_json,
    is_secret,
    json_problem,
    merge,
    restore_newlines,
    text_of,
)
from pyconsul.ui.kv.undo import UNDO_STORE
from pyconsul.ui.page import (
    DeniedError,
    Outcome,
    PageRequest,
    Redirect,
    TemplateResponse,
)
from pyconsul.ui.rendering import in_thread

MAX_SHOWN_CHARS = 64_000
"""Maximum characters of a value that are shown by default. The hex dump of a binary
value shows ``MAX_SHOWN_CHARS // 100`` lines.
"""


async def show(visit: PageRequest, key: str) -> Outcome:
    """Show a key's value, or its edit form with ``?do=edit``."""
    entry = await get(visit, key)
    if entry is None:
        raise NotFoundError(f'There is no key "{key}"')
    text = text_of(entry.value)
    if visit.query.get("do") == "edit":
        draft = Draft(key, entry, text or "", text or "", entry.modify_index)
        draft.is_text = text is not None
        draft.ttl = _ttl_text(entry)
        return await _form(visit, draft)
    locks = await holders(visit, (entry,))
    ages = await key_ages(visit, (key,))
    context = await layout_context(visit, key)
    whole = bool(visit.query.get("all"))

    def make() -> dict[str, Any]:
        value = text if text is None or whole else text[:MAX_SHOWN_CHARS]
        dump = (
            ()
            if text is not None
            else islice(hex_dump(entry.value), MAX_SHOWN_CHARS // 100)
        )
        return context | {
            "entry": entry,
            "kind": _kind(key, text, entry.value),
            "value": value,
            "ttl": _ttl_text(entry),
            "dump": "\n".join(dump),
            "left": text is not None and len(text) > len(value or ""),
            "secret": is_secret(key) and not visit.query.get("show"),
            "holders": locks,
            "ages": ages,
            "live": True,
        }

    return TemplateResponse("key.html", make)


def _ttl_text(entry: DirEntry | None) -> str:
    return format_duration(entry.ttl) if entry is not None and entry.ttl else ""


def _kind(key: str, text: str | None, value: bytes) -> str:
    if not value:
        return "empty"
    if text is None:
        return "binary"
    return "JSON" if len(text) <= MAX_SHOWN_CHARS and is_json(key, text) else "text"


@dataclass(slots=True)
class Draft:
    """An unsaved edit of a KV key.

    It records the value and the ``ModifyIndex`` that the key had when editing began.
    """

    key: str
    entry: DirEntry | None
    """The key's current entry."""
    base: str
    text: str
    index: int
    agreed: Sequence[str] = ()
    """The warnings that the user has accepted: ``locked`` (the key is locked) or
    ``json`` (the value is not valid JSON).
    """
    is_text: bool = True
    """Whether the value can be edited as text."""
    ttl: str = ""


async def _form(
    visit: PageRequest,
    draft: Draft,
    *,
    problem: str = "",
    rule: str = "",
    ask: str = "",
    stale: bool = False,
    review: bool = False,
    status: int = 200,
) -> Outcome:
    """Render a KV key's edit form, filled in with the user's unsaved text in ``draft``.

    After a failed attempt to save, ``problem`` is the error message and ``rule`` is the
    ACL rule that the token lacks. ``ask`` selects a warning that the user must confirm
    before saving: ``locked`` for a locked key, or ``json`` for invalid JSON. ``stale``
    means that another client has changed the key since editing began. ``review`` shows
    the diff even if the text is unchanged. ``status`` is the HTTP status.
    """
    locks = await holders(visit, (draft.entry,))
    ages = await key_ages(visit, (draft.key,))
    context = await layout_context(visit, draft.key)

    def make() -> dict[str, Any]:
        now = text_of(draft.entry.value) if draft.entry else ""
        merged = None
        if stale and draft.entry and now is not None:
            merged = merge(draft.base, draft.text, now)
        changed = draft.text != draft.base
        return context | {
            "draft": draft,
            "base": b64encode(draft.base.encode()).decode(),
            "entry": draft.entry,
            "holders": locks,
            "ages": ages,
            "problem": problem,
            "rule": rule,
            "ask": ask,
            "stale": stale,
            "joins": merged is not None,
            "mine": diff(draft.base, draft.text) if changed or review else None,
            "theirs": diff(draft.base, now) if stale and now is not None else None,
            "rows": min(max(draft.text.count("\n") + 2, 6), 28),
            "json": len(draft.text) <= MAX_SHOWN_CHARS * 8
            and is_json(draft.key, draft.text),
        }

    return TemplateResponse("key_edit.html", make, status)


async def act(visit: PageRequest, key: str, form: Form) -> Outcome:
    """Handle a submission of a key's edit form.

    Depending on the button, this saves the value, merges it with a concurrent edit,
    formats it as JSON, shows a diff, or replaces it with an uploaded file.
    """
    if "file" in form.files:
        return await _replace(visit, key, form)
    try:
        base = b64decode(form.get("base"), validate=True).decode()
        index = int(form.get("index"))
    except ValueError:
        raise BadRequestError("The form lacks a valid base value or index") from None
    text = restore_newlines(form.get("value"), base)
    draft = Draft(key, None, base, text, index, form.all("agreed"), ttl=form.get("ttl"))
    try:
        entry = draft.entry = await get(visit, key, follow=False)
    except ConsulError as error:
        return await _failed(visit, draft, error)
    do = form.get("do")
    if do == "format":
        problem = json_problem(text)
        if not problem:
            draft.text = await in_thread(lambda: format_json(text))
        message = problem and f"The value is not valid JSON: {problem}."
        return await _form(visit, draft, problem=message, review=True)
    if do == "review":
        return await _form(visit, draft, review=True)
    now = entry.modify_index if entry else 0
    if do == "join" and entry is not None:
        theirs = text_of(entry.value)
        merged = theirs and await in_thread(lambda: merge(base, text, theirs))
        if not merged:
            return await _form(visit, draft, stale=True, status=409)
        draft = Draft(
            key, entry, theirs or "", merged, now, draft.agreed, ttl=draft.ttl
        )
    elif do == "over" and form.get("seen") == str(now):
        draft.index = now
    return await _save(visit, draft, stays=do == "stay")


async def _failed(visit: PageRequest, draft: Draft, error: ConsulError) -> Outcome:
    """Render the edit form with an error, so that the user's text is not lost."""
    visit.strict = False
    if isinstance(error, DeniedError):
        return await _form(visit, draft, problem="denied", rule=error.rule, status=403)
    return await _form(visit, draft, problem=f"{error}.", status=_status(error))


def _status(error: ConsulError) -> int:
    return 403 if isinstance(error, BlockedError) else 500


async def _save(visit: PageRequest, draft: Draft, *, stays: bool) -> Outcome:
    entry, value = draft.entry, draft.text.encode()
    is_unchanged = entry is not None and entry.value == value
    is_unchanged = is_unchanged and _ttl_text(entry) == draft.ttl
    if (entry.modify_index if entry else 0) != draft.index and not is_unchanged:
        return await _form(visit, draft, stale=True, status=409)
    if entry is not None and entry.session and "locked" not in draft.agreed:
        return await _form(visit, draft, ask="locked")
    if "json" not in draft.agreed and is_json(draft.key, draft.base or draft.text):
        problem = json_problem(draft.text)
        if problem:
            return await _form(visit, draft, ask="json", problem=problem)
    try:
        done = await write(visit, draft.key, entry, value, draft.ttl)
    except StaleError:
        draft.entry = await get(visit, draft.key, follow=False)
        return await _form(visit, draft, stale=True, status=409)
    except ConsulError as error:
        return await _failed(visit, draft, error)
    more = {"do": "edit"} if stays else {}
    return Redirect(visit.link("kv", rest=f"{draft.key}/edit", done=done, **more))


async def write(
    visit: PageRequest, key: str, entry: DirEntry | None, value: bytes, ttl: str
) -> str:
    """Write ``value`` to a KV key with check-and-set, and remember how to undo the
    write.

    ``entry`` is the key's existing entry, or ``None`` for a new key. A confirmation
    message and any undo edits are saved in ``UNDO_STORE``. Return the ID under which
    they are saved.
    """
    limit = visit.options.kv_max_value_size
    if len(value) > limit:
        raise ConsulError(
            f"The value has {len(value):,} bytes; kv_max_value_size allows {limit:,}"
        )
    duration = parse_duration(ttl.strip() or "0", days=True)
    if entry is not None and (entry.value, entry.ttl) == (value, duration):
        return UNDO_STORE.put(visit, "Nothing to save: the value is the same.")
    flags = entry.flags if entry else 0
    after = DirEntry(key=key, value=value, flags=flags, ttl=duration)
    back = await apply_edits(visit, [Edit(key, entry, after)])
    if entry is None:
        return UNDO_STORE.put(visit, "Created.")
    return UNDO_STORE.put(visit, "Saved. You can undo this change.", back)


async def _replace(visit: PageRequest, key: str, form: Form) -> Outcome:
    """Replace a key's value with the exact bytes of an uploaded file."""
    entry = await get(visit, key, follow=False)
    now = entry.modify_index if entry else 0
    if form.get("index") != str(now):
        raise StaleError([key])
    if entry is not None and entry.session and "locked" not in form.all("agreed"):
        raise ConsulError(
            "The key is locked. Select the checkbox to replace its value anyway"
        )
    done = await write(visit, key, entry, form.files["file"], _ttl_text(entry))
    return Redirect(visit.link("kv", rest=f"{key}/edit", done=done))


# -- new keys


async def new(visit: PageRequest, folder: str) -> Outcome:
    """Show the form for creating a key."""
    return await _new(visit, folder, folder, "")


async def _new(
    visit: PageRequest,
    folder: str,
    key: str,
    text: str,
    problem: str = "",
    status: int = 200,
    ttl: str = "",
) -> Outcome:
    context = await layout_context(visit, folder)
    context |= {"key": key, "ttl": ttl, "text": text, "problem": problem}
    return TemplateResponse("key_new.html", lambda: context, status)


async def create(visit: PageRequest, folder: str, form: Form) -> Outcome:
    """Create a key unless it already exists."""
    key, text = form.get("key"), restore_newlines(form.get("value"), "")
    value, ttl = text.encode(), form.get("ttl")
    if not key or key.startswith("/"):
        problem = "The name must not be empty or start with a slash."
        return await _new(visit, folder, key, text, problem, 400, ttl)
    try:
        done = await write(visit, key, None, value, ttl)
    except StaleError:
        problem = "This key already exists. Nothing was changed."
        return await _new(visit, folder, key, text, problem, 409, ttl)
    except DeniedError:
        problem = f"Your token cannot write this key. It needs {rule(key)}."
        return await _new(visit, folder, key, text, problem, 403, ttl)
    except ConsulError as error:
        return await _new(visit, folder, key, text, f"{error}.", _status(error), ttl)
    if key.endswith("/") and not value:
        return Redirect(visit.link("kv", rest=key, done=done))
    return Redirect(visit.link("kv", rest=f"{key}/edit", done=done))
