"""Pages that list the tools' rollouts, and show and control one of them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from pyconsul.acl.permissions import BY_KEY, KEY_WRITE, filtered_by
from pyconsul.http.routes.kv import public_key
from pyconsul.types.errors import ConsulError, NotFoundError
from pyconsul.types.messages import Row
from pyconsul.types.records import DirEntry, Session
from pyconsul.ui.forms import Form
from pyconsul.ui.kv.edits import Edit, StaleError, apply_edits, rule
from pyconsul.ui.kv.reads import entries_under, in_thread
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.tables import table
from pyconsul_client.errors import LockConflictError
from pyconsul_client.records import SEMAPHORE_FLAGS, KVPair
from pyconsul_toolkit.rollout.ledger import Shared, shared_keys
from pyconsul_toolkit.rollout.overview import Overview
from pyconsul_toolkit.rollout.records import prefixes_of

LISTED = 100
"""The number of rollouts that the list reads."""
ATTEMPTS = 20
_BY_SESSION_AND_KEY = filtered_by("session:read key:read")
_ACTIONS: dict[str, Callable[[Overview], Shared]] = {
    "pause": Overview.paused,
    "resume": Overview.resumed,
    "abort": Overview.aborted,
}


def _pair(entry: DirEntry) -> KVPair:
    return KVPair(
        key=entry.key,
        value=entry.value,
        flags=entry.flags,
        session=entry.session,
        modify_index=entry.modify_index,
    )


def _overview(prefix: str, rows: Iterable[Row]) -> Overview | None:
    try:
        overview = Overview.of(prefix, (_pair(row.record) for row in rows))
    except LockConflictError:
        return None
    return overview if overview.exists else None


async def show_all(request: PageRequest) -> Outcome:
    """List the rollouts that have hosts, which their sessions' names reveal."""
    sessions: Sequence[Session] = await request.read(
        "Session.List", rule='session_prefix "" { policy = "read" }'
    )
    prefixes = prefixes_of(session.name for session in sessions)
    nothing: Sequence[Row] = ()
    rows = {
        prefix: await request.read_or(nothing, "KVS.List", key=f"{prefix}/")
        for prefix in prefixes[:LISTED]
    }

    def make() -> Mapping[str, Any]:
        overviews = (_overview(prefix, rows[prefix]) for prefix in rows)
        return {"rollouts": [*filter(None, overviews)], "others": prefixes[LISTED:]}

    return TemplateResponse("rollouts.html", make)


async def _read(request: PageRequest) -> Overview:
    prefix = request.names[0].strip("/")
    folder = f"{prefix}/"
    rows: Sequence[Row] = await request.read(
        "KVS.List", key=public_key(folder), rule=rule(folder, "read")
    )
    overview = await in_thread(lambda: _overview(prefix, rows))
    if overview is None:
        raise NotFoundError(
            f"There is no rollout at {prefix}, or you lack permission to see it"
        )
    return overview


async def show(request: PageRequest) -> Outcome:
    """Show which host has which version."""
    overview = await _read(request)

    def make() -> Mapping[str, Any]:
        places = {id(host): place for place, host in enumerate(overview.hosts)}
        hosts = table(
            overview.hosts,
            request.query,
            names=lambda host: (host.host, host.status),
            sorts={
                "status": lambda host: places[id(host)],
                "name": lambda host: host.host,
            },
        )
        return {"rollout": overview, "table": hosts}

    return TemplateResponse("rollout.html", make)


async def control(request: PageRequest, form: Form) -> Outcome:
    """Pause, resume or abort the rollout."""
    overview = await _read(request)
    change = _ACTIONS.get(form.get("action"))
    if change is None:
        raise ConsulError("The action must be pause, resume or abort")
    prefix = overview.prefix
    for attempts_left in reversed(range(ATTEMPTS)):
        found = await entries_under(request, shared_keys(prefix))
        entries = {entry.key: entry for entry in found}
        shared = Shared.of(prefix, map(_pair, entries.values()))
        number = str(shared.state.number)
        if change is not Overview.paused and number != form.get("number"):
            raise ConsulError("Another rollout has started. Nothing was changed")
        try:
            changed = change(msgspec.structs.replace(overview, shared=shared))
        except ValueError as error:
            raise ConsulError(f"The rollout {error}") from None
        edits = [
            Edit(
                key,
                entries.get(key),
                DirEntry(key=key, value=value, flags=SEMAPHORE_FLAGS),
            )
            for key, value, _ in changed.records(prefix)
        ]
        try:
            await apply_edits(request, edits)
            break
        except StaleError:
            if not attempts_left:
                raise
    return Redirect(request.link("rollouts", overview.prefix))


PAGES = (
    Page("rollouts", show_all, menu="Rollouts", place=47, acl=_BY_SESSION_AND_KEY),
    Page("rollouts/{}", show, act=control, acl=BY_KEY, write_acl=KEY_WRITE),
)
