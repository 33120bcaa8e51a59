"""Pages that list the tools' rollouts, and show and control one of them."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Any

import msgspec

from pyconsul.acl.permissions import BY_KEY, KEY_WRITE, filtered_by
from pyconsul.http.routes.kv import public_key
from pyconsul.types.errors import ConsulError, NotFoundError
from pyconsul.types.messages import Row
from pyconsul.types.records import DirEntry, Session
from pyconsul.ui.forms import Form
from pyconsul.ui.kv.authors import token_descriptions
from pyconsul.ui.kv.edits import (
    Edit,
    StaleError,
    WriteDeniedError,
    apply_edits,
    rule,
    split_into_transactions,
)
from pyconsul.ui.kv.reads import entries_under, in_thread
from pyconsul.ui.kv.rollouts import (
    LISTED,
    PageKeys,
    entry_of,
    is_denial,
    overview_of,
    pair_of,
)
from pyconsul.ui.kv.undo import UNDO_STORE
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.tables import table
from pyconsul_client.records import SEMAPHORE_FLAGS
from pyconsul_toolkit.rollout.changed_keys import changed_keys
from pyconsul_toolkit.rollout.ledger import Shared, shared_keys
from pyconsul_toolkit.rollout.overview import Overview
from pyconsul_toolkit.rollout.records import prefixes_of
from pyconsul_toolkit.rollout.revert import Revert, RevertError, plan_revert

KEYS_SHOWN = 50
ATTEMPTS = 20
_BY_SESSION_AND_KEY = filtered_by("session:read key:read")
_ACTIONS: dict[str, Callable[[Overview], Shared]] = {
    "pause": Overview.paused,
    "resume": Overview.resumed,
    "abort": Overview.aborted,
    "promote": Overview.promoted,
}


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
        overviews = filter(None, (overview_of(prefix, rows[prefix]) for prefix in rows))
        worst_first = sorted(overviews, key=lambda o: (not o.halt, not o.state.paused))
        return {"rollouts": worst_first, "others": prefixes[LISTED:]}

    return TemplateResponse("rollouts.html", make)


async def _read(request: PageRequest) -> Overview:
    prefix = request.names[0].strip("/")
    folder = f"{prefix}/"
    rows: Sequence[Row] = await request.read(
        "KVS.List", key=public_key(folder), rule=rule(folder, "read")
    )
    overview = await in_thread(lambda: overview_of(prefix, rows))
    if overview is None:
        raise NotFoundError(
            f"There is no rollout at {prefix}, or you lack permission to see it"
        )
    return overview


async def show(request: PageRequest) -> Outcome:
    """Show which host has which version."""
    overview = await _read(request)
    if request.query.get("do") == "revert":
        return await _preview(request, overview)
    changes = await changed_keys(PageKeys(request), overview, is_denial)
    accessor_ids = (each.accessor_id or "" for each in changes[:KEYS_SHOWN])
    authors = await token_descriptions(request, accessor_ids)
    done = UNDO_STORE.get(request, request.query.get("done"))

    def make() -> Mapping[str, Any]:
        listed = overview.listed
        places = {id(host): place for place, host in enumerate(listed)}
        hosts = table(
            listed,
            request.query,
            names=lambda host: (host.record.host, host.record.status),
            sorts={
                "status": lambda host: places[id(host)],
                "name": lambda host: host.record.host,
            },
        )
        return {
            "rollout": overview,
            "table": hosts,
            "changes": [
                (each, each.time and datetime.fromisoformat(each.time).timestamp())
                for each in changes[:KEYS_SHOWN]
            ],
            "authors": authors,
            "more_changes": len(changes[KEYS_SHOWN:]),
            "done": done,
        }

    return TemplateResponse("rollout.html", make)


async def _plan(request: PageRequest, overview: Overview) -> Revert:
    previous = bool(request.query.get("previous"))
    revert = await plan_revert(PageKeys(request), overview, previous=previous)
    if any(restore.datacenter for restore in revert.restores):
        raise RevertError("some of the keys are in another datacenter")
    return revert


async def _preview(request: PageRequest, overview: Overview) -> Outcome:
    """Show which keys a revert would write, or why there can be none."""
    revert, problem = None, ""
    try:
        revert = await _plan(request, overview)
    except RevertError as error:
        problem = str(error)
    previous = bool(request.query.get("previous"))
    words = ("pyconsul", "rollout", "revert", *["-previous"] * previous)
    context = {
        "rollout": overview,
        "revert": revert,
        "problem": problem,
        "previous": previous,
        "command": shlex.join((*words, overview.prefix)),
        "shown": KEYS_SHOWN,
        "live": False,
    }
    return TemplateResponse("rollout_revert.html", lambda: context)


async def _revert(request: PageRequest, overview: Overview, form: Form) -> Outcome:
    try:
        revert = await _plan(request, overview)
    except RevertError as error:
        raise ConsulError(f"Nothing was reverted, because {error}") from None
    if revert.fingerprint != form.get("plan"):
        raise ConsulError(
            "The keys have changed since the preview. Nothing was reverted"
        )
    edits = [
        Edit(each.key, entry_of(each.current), entry_of(each.released))
        for each in revert.restores
    ]
    # A pause keeps hosts from a mix of two versions.
    writes = [*split_into_transactions(edits, request.options.txn_max_req_len)]
    pauses = len(writes) > 1 and not overview.state.paused
    if pauses:
        await _change(request, overview, Overview.paused)
    try:
        await apply_edits(request, edits)
    except ConsulError as error:
        if pauses and not isinstance(error, StaleError | WriteDeniedError):
            advice = "The rollout stays paused. Revert it again, and then resume it"
            raise ConsulError(f"{error}. {advice}") from error
        if pauses:
            await _change(request, overview, Overview.unpaused)
        raise
    if pauses:
        await _change(request, overview, Overview.unpaused)
    count = f"{len(edits):,} key{'s' * (len(edits) != 1)}"
    done = UNDO_STORE.put(request, f"Reverted {count}.")
    return Redirect(request.link("rollouts", overview.prefix, done=done))


async def control(request: PageRequest, form: Form) -> Outcome:
    """Pause, resume, abort, promote or revert the rollout."""
    overview = await _read(request)
    if form.get("action") == "revert":
        return await _revert(request, overview, form)
    change = _ACTIONS.get(form.get("action"))
    if change is None:
        raise ConsulError("The action must be pause, resume, abort, promote or revert")
    number = None if change is Overview.paused else form.get("number")
    await _change(request, overview, change, number)
    return Redirect(request.link("rollouts", overview.prefix))


async def _change(
    request: PageRequest,
    overview: Overview,
    change: Callable[[Overview], Shared],
    number: str | None = None,
) -> None:
    """Make a transition; with a ``number``, only in the rollout that has it."""
    prefix = overview.prefix
    for attempts_left in reversed(range(ATTEMPTS)):
        found = await entries_under(request, shared_keys(prefix))
        entries = {entry.key: entry for entry in found}
        shared = Shared.of(prefix, map(pair_of, entries.values()))
        if number not in (None, str(shared.state.number)):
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


PAGES = (
    Page("rollouts", show_all, menu="Rollouts", place=47, acl=_BY_SESSION_AND_KEY),
    Page("rollouts/{}", show, act=control, acl=BY_KEY, write_acl=KEY_WRITE),
)
