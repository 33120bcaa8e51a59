"""Operations on a whole key or KV prefix: delete, copy, move, export and import.

Each operation that writes has a confirmation page that shows the affected keys.
"""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from pyconsul.config.kv_files import entries as read_file
from pyconsul.http.routes.txn import MAX_OPERATIONS
from pyconsul.types.errors import ConsulError, NotFoundError
from pyconsul.types.records import DirEntry
from pyconsul.ui.filters import counted
from pyconsul.ui.forms import Form
from pyconsul.ui.kv.edits import (
    Edit,
    StaleError,
    WriteDeniedError,
    apply_edits,
    delete_tree,
    split_into_transactions,
)
from pyconsul.ui.kv.reads import entries_under, get, holders, layout_context
from pyconsul.ui.kv.undo import UNDO_BYTES, UNDO_STORE
from pyconsul.ui.page import Download, Outcome, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.rendering import in_thread
from pyconsul_support.formats.durations import format_duration, parse_duration
from pyconsul_support.limits import Limit

MAX_BULK_KEYS = Limit(20_000, "ui_tree_keys")
"""Keys that the UI copies, moves or imports in one operation; use `pyconsul kv` for
more.
"""
_MAX_LISTED = 200
"""Maximum number of keys listed on a confirmation page."""


async def affected_entries(visit: PageRequest, name: str) -> list[DirEntry]:
    """Return the KV entries that an operation on a key or prefix affects.

    Raise ``NotFoundError`` if there are none.
    """
    if name.endswith("/") or not name:
        entries = await entries_under(visit, name)
    else:
        entry = await get(visit, name, follow=False)
        entries = [entry] if entry is not None else []
    if not entries:
        raise NotFoundError(f'There is no key "{name}"')
    return entries


def entries_fingerprint(entries: Sequence[DirEntry]) -> str:
    """Return a fingerprint that changes when any entry is written or deleted."""
    return f"{len(entries)}.{max((entry.modify_index for entry in entries), default=0)}"


def redirect_to(visit: PageRequest, name: str, **values: object) -> Redirect:
    """Redirect to the page of a key or prefix."""
    is_key = name and not name.endswith("/")
    return Redirect(visit.link("kv", rest=f"{name}/edit" if is_key else name, **values))


async def _confirmation_context(
    visit: PageRequest, name: str, entries: Sequence[DirEntry], **more: Any
) -> dict[str, Any]:
    locked = await in_thread(lambda: [entry for entry in entries if entry.session])
    shown = locked[:10]
    return {
        **await layout_context(visit, name),
        "entries": entries[:_MAX_LISTED],
        "total": len(entries),
        "state": await in_thread(lambda: entries_fingerprint(entries)),
        "locked": shown,
        "locks": len(locked),
        "holders": await holders(visit, shown),
        "problem": "",
        "most": int(MAX_OPERATIONS),
        **more,
    }


# -- delete


async def confirm_delete(visit: PageRequest, name: str, problem: str = "") -> Outcome:
    """Show the page that asks the user to confirm deleting the KV key or prefix
    ``name``.

    The page lists the affected keys. ``problem`` is the error message of a failed
    attempt.
    """
    entries = await affected_entries(visit, name)
    context = await _confirmation_context(visit, name, entries, problem=problem)
    size = await in_thread(lambda: sum(100 + len(entry.value) for entry in entries))
    context["returns"] = size <= UNDO_BYTES
    context["word"] = name[:-1].rpartition("/")[2] if len(entries) > 1 else ""
    return TemplateResponse("key_delete.html", lambda: context, 409 if problem else 200)


async def delete(visit: PageRequest, name: str, form: Form) -> Outcome:
    """Delete a key or prefix unless it changed after the confirmation was shown."""
    entries = await affected_entries(visit, name)
    if form.get("state") != await in_thread(lambda: entries_fingerprint(entries)):
        return await confirm_delete(
            visit,
            name,
            "Another client changed these keys. Review the list and try again.",
        )
    word = name[:-1].rpartition("/")[2]
    if len(entries) > 1 and form.get("sure").strip().rstrip("/") != word.strip():
        return await confirm_delete(visit, name, f"To delete all keys, type “{word}”.")
    undo_edits = await in_thread(
        lambda: [Edit(entry.key, None, entry) for entry in entries]
    )
    try:
        undo_edits = await delete_tree(visit, name, undo_edits)
    except (StaleError, WriteDeniedError) as error:
        return await confirm_delete(visit, name, f"{error}.")
    what = name if len(entries) == 1 else f"{counted(len(entries), 'key')} in {name}"
    done = UNDO_STORE.put(visit, f"Deleted {what}.", undo_edits)
    above = name.rstrip("/").rpartition("/")
    return redirect_to(visit, above[0] + above[1], done=done)


# -- copy and move


async def move_form(
    visit: PageRequest, name: str, to: str = "", problem: str = "", there: int = 0
) -> Outcome:
    """Show the form that asks where to copy or move the KV key or prefix ``name``.

    ``to`` is the destination to fill in, and ``problem`` is the error message of a
    failed attempt. ``there`` is the number of keys that already exist at the
    destination.
    """
    entries = await affected_entries(visit, name)
    context = await _confirmation_context(visit, name, entries, problem=problem)
    context |= {"to": to or name, "there": there}
    return TemplateResponse(
        "key_move.html", lambda: context, 409 if problem or there else 200
    )


async def move(visit: PageRequest, name: str, form: Form) -> Outcome:
    """Copy or move a key or prefix to the destination given in the form."""
    to, is_move = form.get("to").strip(), form.get("do") == "move"
    is_folder = name.endswith("/")
    if is_folder and to and not to.endswith("/"):
        to += "/"
    if not to or to.startswith("/") or to == name:
        return await move_form(
            visit, name, to, "Enter a different name that does not start with a slash."
        )
    if is_folder and to.startswith(name):
        return await move_form(
            visit, name, to, "A prefix cannot be copied or moved into itself."
        )
    entries = await affected_entries(visit, name)
    if MAX_BULK_KEYS.is_below(len(entries)):
        raise ConsulError(
            f"{len(entries):,} keys exceed the UI's limit "
            f"(ui_tree_keys: {MAX_BULK_KEYS:,}). "
            "Use pyconsul kv export and kv import"
        )
    if is_folder:
        known = {occupant.key: occupant for occupant in await entries_under(visit, to)}
    else:
        existing = await get(visit, to, follow=False)
        known = {to: existing} if existing is not None else {}
    writes: list[Edit] = []
    for entry in entries:
        key = to + entry.key[len(name) :]
        writes.append(Edit(key, known.get(key), replace(entry, key=key, session="")))
    there = sum(edit.before is not None for edit in writes)
    if there and form.get("over") != str(there):
        return await move_form(visit, name, to, there=there)
    gone = [Edit(entry.key, entry, None) for entry in entries] if is_move else []
    try:
        undo_edits = await apply_edits(visit, [*writes, *gone])
    except (StaleError, WriteDeniedError) as error:
        return await move_form(visit, name, to, f"{error}.")
    what = f"{counted(len(entries), 'key')} in {name}" if is_folder else name
    done = UNDO_STORE.put(
        visit, f"{'Moved' if is_move else 'Copied'} {what} to {to}.", undo_edits
    )
    return redirect_to(visit, to, done=done)


# -- undo and confirmed imports


async def apply_stored_edits(visit: PageRequest, name: str, form: Form) -> Outcome:
    """Undo an earlier KV operation, or carry out an import that the user has confirmed.

    In both cases, an earlier request saved the necessary KV edits in the agent's
    memory, and ``form`` contains the ID under which they were saved. Afterwards, the
    browser is redirected to the key or prefix ``name``, or to the parent prefix if that
    key is gone.
    """
    done = UNDO_STORE.get(visit, form.get("id"))
    if done is None or not done.back:
        raise ConsulError("This operation has expired and is no longer available")
    undo_edits = await apply_edits(visit, done.back)
    UNDO_STORE.drop(form.get("id"))
    if form.get("what") == "import":
        message = f"Imported {counted(len(undo_edits), 'key')}."
    else:
        message, undo_edits = "The change was undone.", ()
    here = name
    if name and not name.endswith("/") and await get(visit, name, follow=False) is None:
        here = name.rpartition("/")[0] + name.rpartition("/")[1]
    return redirect_to(visit, here, done=UNDO_STORE.put(visit, message, undo_edits))


# -- files


async def export(visit: PageRequest) -> Outcome:
    """Download the keys under a prefix in the format of ``pyconsul kv export``."""
    folder = visit.names[0]
    entries = await entries_under(visit, folder)
    data = await in_thread(lambda: encode_export(entries))
    name = folder.strip("/").replace("/", "-") or visit.datacenter
    return Download(f"{name}.json", data)


def encode_export(entries: Sequence[DirEntry]) -> bytes:
    """Encode KV entries in the JSON format of ``pyconsul kv export``."""
    items: list[str] = []
    for entry in entries:
        key = json.dumps(entry.key, ensure_ascii=False)
        lines = f'\t\t"key": {key},\n\t\t"flags": {entry.flags},\n\t\t"value": '
        lines += f'"{b64encode(entry.value).decode()}"'
        if entry.ttl:
            lines += f',\n\t\t"ttl": "{format_duration(entry.ttl)}"'
        items.append(f"\t{{\n{lines}\n\t}}")
    text = "[\n" + ",\n".join(items) + "\n]\n" if items else "[]\n"
    return text.encode("utf-8", "surrogateescape")


async def download(visit: PageRequest) -> Outcome:
    """Download the value of a key as a file."""
    key = visit.names[0]
    entry = await get(visit, key, follow=False)
    if entry is None:
        raise NotFoundError(f'There is no key "{key}"')
    return Download(key.rstrip("/").rpartition("/")[2], entry.value)


async def import_form(visit: PageRequest, folder: str, problem: str = "") -> Outcome:
    """Show the form for uploading a file of KV entries to import.

    ``folder`` is the KV prefix that the user is browsing. ``problem`` is the error
    message of a failed upload.
    """
    context = await layout_context(visit, folder)
    context |= {"plan": None, "problem": problem}
    return TemplateResponse("key_import.html", lambda: context, 400 if problem else 200)


async def preview_import(visit: PageRequest, folder: str, form: Form) -> Outcome:
    """Show the KV keys that importing the uploaded file would change, without writing
    them.

    The planned writes are kept in the agent's memory until the user confirms the
    import.
    """
    data, first = form.files.get("file", b""), form.get("below").strip()
    if first and not first.endswith("/"):
        first += "/"
    try:
        given = await in_thread(lambda: read_file(data))
    except ValueError as error:
        return await import_form(visit, folder, f"{error}.")
    if not given:
        return await import_form(visit, folder, "There are no keys in this file.")
    if MAX_BULK_KEYS.is_below(len(given)):
        return await import_form(
            visit,
            folder,
            f"The file has more than {MAX_BULK_KEYS:,} keys. Use pyconsul kv import.",
        )
    wanted = {first + entry.key: entry for entry in given}
    if any(not key or key.startswith("/") for key in wanted):
        return await import_form(
            visit, folder, "Key names must not be empty or start with a slash."
        )
    common = _common_prefix(list(wanted))
    known = {entry.key: entry for entry in await entries_under(visit, common)}
    edits = [
        Edit(
            key,
            known.get(key),
            DirEntry(
                key=key,
                value=entry.value,
                flags=entry.flags,
                ttl=parse_duration(entry.ttl or "0", days=True),
            ),
        )
        for key, entry in wanted.items()
    ]
    changed = [
        edit
        for edit in edits
        if edit.before is None
        or edit.after is None
        or (edit.before.value, edit.before.flags, edit.before.ttl)
        != (edit.after.value, edit.after.flags, edit.after.ttl)
    ]
    locked = [edit.before for edit in changed if edit.before and edit.before.session]
    context = await layout_context(visit, folder)
    context |= {
        "problem": "",
        "plan": changed[:_MAX_LISTED],
        "same": len(edits) - len(changed),
        "new": sum(edit.before is None for edit in changed),
        "total": len(changed),
        "steps": sum(
            1 for _ in split_into_transactions(changed, visit.options.txn_max_req_len)
        ),
        "locked": len(locked),
        "id": UNDO_STORE.put(visit, "", changed),
    }
    return TemplateResponse("key_import.html", lambda: context)


def _common_prefix(keys: Sequence[str]) -> str:
    """Return the longest common prefix of the keys that ends in a slash, or ``""``."""
    first, last = min(keys), max(keys)
    at = 0
    while at < min(len(first), len(last)) and first[at] == last[at]:
        at += 1
    return first[: first.rfind("/", 0, at) + 1]
