"""Sessions and locks: who holds what, and since when."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from pyconsul.types.errors import NotFoundError
from pyconsul.types.messages import (
    KeyRequest,
    Row,
    SessionRequest,
    SessionSpecificRequest,
)
from pyconsul.types.records import Session
from pyconsul.ui.filters import counted
from pyconsul.ui.forms import Form
from pyconsul.ui.kv.reads import key_ages
from pyconsul.ui.kv.undo import SHELF
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.tables import table

RULE = 'session_prefix "" { policy = "read" }'


@dataclass(frozen=True, slots=True)
class Holder:
    """A session and the keys that it locks, as far as the visitor may see them."""

    session: Session
    keys: Sequence[str]

    @property
    def label(self) -> str:
        """Its name, or else its id."""
        return self.session.name or self.session.id


async def _locks(visit: PageRequest) -> Sequence[Row]:
    """Return all keys; only a server has them at hand, to look again at each change."""
    nothing: Sequence[Row] = ()
    return await visit.read_or(
        nothing, "KVS.List", KeyRequest, follow=visit.options.server
    )


def _held(rows: Sequence[Row]) -> Mapping[str, list[str]]:
    held: dict[str, list[str]] = {}
    for row in rows:
        if row.record.session:
            held.setdefault(row.record.session, []).append(row.record.key)
    return held


async def view(visit: PageRequest) -> Outcome:
    """Show all sessions, those that hold something first."""
    sessions: Sequence[Session] = await visit.read("Session.List", rule=RULE)
    rows = await _locks(visit)
    ages = await key_ages(visit)
    done = visit.query.get("done")
    said = SHELF.look(visit, done) if done else None

    def make() -> Mapping[str, Any]:
        held = _held(rows)
        found = [Holder(one, held.get(one.id, ())) for one in sessions]
        return {
            "table": table(
                found,
                visit.query,
                names=lambda one: (one.label, one.session.id, *one.keys),
                sorts={
                    "keys": lambda one: (-len(one.keys), one.session.node, one.label),
                    "node": lambda one: (one.session.node, one.label),
                    "name": lambda one: one.label,
                },
                facts={"node": lambda one: (one.session.node,)},
            ),
            "locks": sum(len(one.keys) for one in found),
            "ages": ages,
            "done": said,
            "rule": RULE if visit.options.acl_enabled and not sessions else "",
        }

    return TemplateResponse("sessions.html", make)


async def _one(visit: PageRequest) -> Holder:
    name = visit.names[0]
    found: Sequence[Session] = await visit.read(
        "Session.Get", SessionSpecificRequest, session_id=name, follow=False
    )
    if not found:
        raise NotFoundError("This session has ended, or you may not see it")
    return Holder(found[0], _held(await _locks(visit)).get(name, ()))


async def ending(visit: PageRequest) -> Outcome:
    """Show what the end of a session frees."""
    holder = await _one(visit)
    return TemplateResponse("session_end.html", lambda: {"one": holder})


async def end(visit: PageRequest, _: Form) -> Outcome:
    """End a session."""
    holder = await _one(visit)
    await visit.write(
        "Session.Apply",
        SessionRequest,
        op="destroy",
        session=Session(id=holder.session.id),
        rule=f'session "{holder.session.node}" {{ policy = "write" }}',
    )
    what = "deleted" if holder.session.behavior == "delete" else "released"
    freed = f": {counted(len(holder.keys), 'lock')} {what}" if holder.keys else ""
    done = SHELF.put(visit, f"Ended {holder.label}{freed}.")
    return Redirect(visit.link("sessions", done=done))


PAGES = (
    Page("sessions", view, menu="Locks", place=45),
    Page("sessions/{}", ending, act=end, live=False),
)
