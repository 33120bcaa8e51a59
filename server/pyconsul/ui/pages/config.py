"""Pages that list config entries and edit them as JSON, with check-and-set."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, cast

from msgspec.structs import replace

from pyconsul.acl.permissions import NO_DATA
from pyconsul.calls.methods import rpc_acl
from pyconsul.entry_kinds.base import ROUTING_ROLES, Role
from pyconsul.entry_kinds.registry import KINDS, kind_named, stored_name
from pyconsul.http.bodies.decoding import DecodeError
from pyconsul.http.routes.config_entries import decode_entry, entry_json
from pyconsul.lib.private_keys import hide_private_keys
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.errors import NotFoundError
from pyconsul.types.messages import Row
from pyconsul.ui.editors.common import DELETE_CONFLICT, SAVE_CONFLICT, attempt
from pyconsul.ui.editors.fidelity import ineffective_fields, refusal
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.tables import table
from pyconsul_support.redaction import HIDDEN

_PURPOSES = {name: kind.PURPOSE for name, kind in KINDS.items()}
_COMPUTED = [name for name, kind in KINDS.items() if kind.IS_COMPUTED]
_WRITE_RULES = {
    "intention": 'service "{name}" {{ policy = "read", intentions = "write" }}',
    "service": 'service "{name}" {{ policy = "write" }}',
    "mesh": 'mesh = "write"',
}
"""The ACL rule that a denied write suggests, by the kind's write permission."""
_HIDDEN_KEY = (
    f"Not saved: the form shows {HIDDEN} in place of a private key. Paste the key "
    "again, or use pyconsul config write."
)
_LINE = 80


async def list_entries(visit: PageRequest) -> Outcome:
    """List the config entries that the token can read."""
    rows: Sequence[Row] = await visit.read("ConfigEntry.List")

    def make() -> Mapping[str, Any]:
        shown = table(
            rows,
            visit.query,
            names=lambda row: (row.record.name, row.record.kind),
            sorts={
                "kind": lambda row: (row.record.kind, row.record.name),
                "name": lambda row: (row.record.name, row.record.kind),
            },
            facts={"kind": lambda row: (row.record.kind,)},
        )
        return {"table": shown, "about": _PURPOSES, "computed": _COMPUTED}

    return TemplateResponse("config.html", make)


async def _read(visit: PageRequest) -> ConfigEntry | None:
    kind, name = visit.names
    if kind not in KINDS:
        raise NotFoundError(f'Unknown config entry kind "{kind}"')
    row: Row | None = await visit.read(
        "ConfigEntry.Get",
        rule=f'service "{name}" {{ policy = "read" }}',
        kind=kind,
        name=name,
    )
    return row.record if row is not None else None


def _text(entry: ConfigEntry) -> str:
    shown = json.loads(entry_json(entry))
    for name in ("Hash", "CreateIndex", "ModifyIndex"):
        shown.pop(name, None)
    secrets = kind_named(entry.kind).SECRET_FIELDS
    return format_json(shown | dict.fromkeys(secrets, HIDDEN))


def _with_stored_secrets(entry: ConfigEntry, stored: ConfigEntry | None) -> ConfigEntry:
    """Replace the placeholders of a submitted form with the stored values."""
    kept = {
        name: stored.fields[name]
        for name in kind_named(entry.kind).SECRET_FIELDS
        if stored is not None and entry.fields.get(name) == HIDDEN
    }
    return replace(entry, fields=entry.fields | kept)


def format_json(value: Any, indent: str = "") -> str:
    """Format a value as indented JSON, keeping short nested values on one line."""
    line = json.dumps(value, ensure_ascii=False)
    if not isinstance(value, dict | list) or (indent and len(indent + line) <= _LINE):
        return line
    deeper = indent + "  "
    if isinstance(value, dict):
        items = cast("dict[str, Any]", value).items()
        parts = [f"{json.dumps(k)}: {format_json(v, deeper)}" for k, v in items]
        return "{" + _lines(parts, indent) + "}"
    parts = [format_json(item, deeper) for item in cast("list[Any]", value)]
    return "[" + _lines(parts, indent) + "]"


def _lines(parts: Sequence[str], indent: str) -> str:
    if not parts:
        return ""
    return "".join(f"\n{indent}  {part}," for part in parts)[:-1] + f"\n{indent}"


def _unfit(entry: ConfigEntry | None) -> str:
    """Return why the form cannot save a config entry, or ``""``."""
    fields = ineffective_fields(entry) if entry is not None else ()
    parts = [f"field {field.path}" for field in fields if field.definition is None]
    return refusal(parts[:3], "pyconsul config write, which removes unknown fields")


def _placeholders(entry: ConfigEntry | None) -> int:
    return repr(entry.fields).count(HIDDEN) if entry is not None else 0


def _form(
    visit: PageRequest, entry: ConfigEntry | None, text: str, message: str = ""
) -> TemplateResponse:
    kind, name = visit.names
    context = {
        "kind": kind,
        "name": name,
        "entry": entry,
        "text": hide_private_keys(text),
        "wrong": message,
        "unfit": _unfit(entry),
        "now": _text(entry) if entry is not None and message == SAVE_CONFLICT else "",
        "about": kind_named(kind).PURPOSE,
        "routes": Role.ROUTING in kind_named(kind).ROLES,
    }
    return TemplateResponse(
        "config_entry.html", lambda: context, 409 if message else 200
    )


async def edit(visit: PageRequest) -> Outcome:
    """Show a config entry's edit form, with an example if the entry does not exist."""
    entry = await _read(visit)
    if entry is not None:
        return _form(visit, entry, _text(entry))
    kind, name = visit.names
    head = {"Kind": kind, "Name": name} if KINDS[kind].HAS_NAME else {"Kind": kind}
    return _form(visit, None, format_json(head | KINDS[kind].EXAMPLE))


async def save(visit: PageRequest, form: Form) -> Outcome:
    """Save a config entry unless it changed after the form was loaded."""
    kind, name = visit.names
    text, began = form.get("text"), form.get("began")
    try:
        entry = decode_entry(text.encode("utf-8", "replace"))
    except DecodeError as error:
        return _form(visit, await _read(visit), text, f"Invalid config entry: {error}")
    if (entry.kind, stored_name(entry)) != (kind, name):
        message = f'This form is for {kind} "{name}". Kind and Name cannot be changed'
        return _form(visit, await _read(visit), text, message)
    stored = await _read(visit)
    if unfit := _unfit(stored):
        return _form(visit, stored, text, unfit)
    entry = _with_stored_secrets(entry, stored)
    if _placeholders(entry) > _placeholders(stored):
        return _form(visit, stored, text, _HIDDEN_KEY)
    index = int(began) if began.isascii() and began.isdigit() else 0
    # A routing entry can also lack service:read, so the server's error names the rule.
    is_routing = KINDS[kind].ROLES == ROUTING_ROLES
    write = visit.write(
        "ConfigEntry.Apply",
        rule="" if is_routing else _rule(kind, name),
        op="upsert-cas",
        entry=replace(entry, modify_index=index),
    )
    done = await attempt(write)
    if done.error or not done.value:
        return _form(visit, await _read(visit), text, done.error or SAVE_CONFLICT)
    return Redirect(visit.link("config"))


def _rule(kind: str, name: str) -> str:
    return _WRITE_RULES[kind_named(kind).WRITE_PERMISSION].format(name=name)


async def confirm_delete(visit: PageRequest) -> Outcome:
    """Show the confirmation page for deleting a config entry."""
    entry = await _read(visit)
    if entry is None:
        return Redirect(visit.link("config"))
    context = {"entry": entry, "text": _text(entry), "wrong": ""}
    return TemplateResponse("config_gone.html", lambda: context)


async def delete(visit: PageRequest, form: Form) -> Outcome:
    """Delete a config entry unless it changed after the confirmation was shown."""
    entry = await _read(visit)
    if entry is None:
        return Redirect(visit.link("config"))
    message = ""
    if str(entry.modify_index) != form.get("began"):
        message = DELETE_CONFLICT
    else:
        done = await attempt(
            visit.write(
                "ConfigEntry.Delete",
                rule=_rule(entry.kind, entry.name),
                op="delete",
                entry=entry,
            )
        )
        message = done.error
    if not message:
        return Redirect(visit.link("config"))
    context = {"entry": entry, "text": _text(entry), "wrong": message}
    return TemplateResponse("config_gone.html", lambda: context, 409)


async def new(visit: PageRequest) -> Outcome:
    """Redirect to the edit form for the kind and name given in the query."""
    kind = visit.query.get("kind")
    name = kind_named(kind).FIXED_NAME or visit.query.get("name").strip()
    names = (kind, name) if kind in KINDS and name else ()
    return Redirect(visit.link("config", *names))


PAGES = (
    Page(
        "config", list_entries, menu="Config", place=55, acl=rpc_acl("ConfigEntry.List")
    ),
    Page("config/create", new, acl=NO_DATA),
    Page(
        "config/{}/{}",
        edit,
        act=save,
        live=False,
        acl=rpc_acl("ConfigEntry.Get"),
        write_acl=rpc_acl("ConfigEntry.Apply"),
    ),
    Page(
        "config/{}/{}/delete",
        confirm_delete,
        act=delete,
        live=False,
        acl=rpc_acl("ConfigEntry.Get"),
        write_acl=rpc_acl("ConfigEntry.Delete"),
    ),
)
