"""Pages that list sessions with their locks, and destroy a session."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

from pyconsul.acl.permissions import BY_SESSION, SESSION_WRITE
from pyconsul.types.errors import NotFoundError
from pyconsul.types.messages import ANY_SESSION, Row
from pyconsul.types.records import Session
from pyconsul.ui.filters import counted
from pyconsul.ui.forms import Form
from pyconsul.ui.kv.reads import key_ages
from pyconsul.ui.kv.undo import UNDO_STORE
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.rendering import in_thread
from pyconsul.ui.tables import table

RULE = 'session_prefix "" { policy = "read" }'


@dataclass(frozen=True, slots=True)
class SessionLocks:
    """A session, with the keys that it has locked and the user's token can read."""

    session: Session
    keys: Sequence[str]

    @property
    def label(self) -> str:
        """The session's name, or its ID if it has no name."""
        return self.session.name or self.session.id


async def _locks(visit: PageRequest, session: str = ANY_SESSION) -> Sequence[Row]:
    """Return the entries that a session has locked; older servers return all entries.

    Only a server agent follows the entries, because every KV write wakes the query.
    """
    nothing: Sequence[Row] = ()
    return await visit.read_or(
        nothing, "KVS.List", follow=visit.options.server, only_locked_by=session
    )


def _keys_by_session(rows: Sequence[Row]) -> Mapping[str, list[str]]:
    held: dict[str, list[str]] = {}
    for row in rows:
        if row.record.session:
            held.setdefault(row.record.session, []).append(row.record.key)
    return held


async def show(visit: PageRequest) -> Outcome:
    """List all sessions, sorted by their number of locks by default."""
    sessions: Sequence[Session] = await visit.read("Session.List", rule=RULE)
    rows = await _locks(visit)
    held = await in_thread(lambda: _keys_by_session(rows))
    ages = await key_ages(visit, chain.from_iterable(held.values()))
    done = visit.query.get("done")
    notice = UNDO_STORE.get(visit, done) if done else None

    def make() -> Mapping[str, Any]:
        locks = [
            SessionLocks(session, held.get(session.id, ())) for session in sessions
        ]
        return {
            "table": table(
                locks,
                visit.query,
                names=lambda row: (row.label, row.session.id, *row.keys),
                sorts={
                    "keys": lambda row: (-len(row.keys), row.session.node, row.label),
                    "node": lambda row: (row.session.node, row.label),
                    "name": lambda row: row.label,
                },
                facts={"node": lambda row: (row.session.node,)},
            ),
            "locks": sum(len(row.keys) for row in locks),
            "ages": ages,
            "done": notice,
            "rule": RULE if visit.options.acl_enabled and not sessions else "",
        }

    return TemplateResponse("sessions.html", make)


async def _read_session(visit: PageRequest) -> SessionLocks:
    name = visit.names[0]
    found: Sequence[Session] = await visit.read(
        "Session.Get", session_id=name, follow=False
    )
    if not found:
        raise NotFoundError(
            "This session no longer exists, or you lack permission to see it"
        )
    session = found[0]
    rows = await _locks(visit, session.id)
    held = await in_thread(lambda: _keys_by_session(rows))
    return SessionLocks(session, held.get(session.id, ()))


async def confirm_destroy(visit: PageRequest) -> Outcome:
    """Show the confirmation page for destroying a session, with its locked keys."""
    holder = await _read_session(visit)
    return TemplateResponse("session_end.html", lambda: {"one": holder})


async def destroy(visit: PageRequest, _: Form) -> Outcome:
    """Destroy a session."""
    holder = await _read_session(visit)
    await visit.write(
        "Session.Apply",
        op="destroy",
        session=Session(id=holder.session.id),
        rule=f'session "{holder.session.node}" {{ policy = "write" }}',
    )
    what = "deleted" if holder.session.behavior == "delete" else "released"
    freed = f": {counted(len(holder.keys), 'lock')} {what}" if holder.keys else ""
    done = UNDO_STORE.put(visit, f"Destroyed {holder.label}{freed}.")
    return Redirect(visit.link("sessions", done=done))


PAGES = (
    Page("sessions", show, menu="Locks", place=45, acl=BY_SESSION),
    Page(
        "sessions/{}",
        confirm_destroy,
        act=destroy,
        live=False,
        acl=BY_SESSION,
        write_acl=SESSION_WRITE,
    ),
)
