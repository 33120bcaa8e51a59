"""Pages that list the tools' rollouts, and show and control one of them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any

from pyconsul.acl.permissions import BY_KEY, KEY_WRITE, filtered_by
from pyconsul.http.routes.kv import public_key
from pyconsul.types.acl import TokenResponse
from pyconsul.types.errors import ConsulError, NotFoundError
from pyconsul.types.messages import Row
from pyconsul.types.records import Session
from pyconsul.ui.forms import Form
from pyconsul.ui.kv.authors import token_descriptions
from pyconsul.ui.kv.edits import Edit, StaleError, WriteDeniedError, apply_edits, rule
from pyconsul.ui.kv.history import Comparer
from pyconsul.ui.kv.rollouts import (
    LISTED,
    PageBackend,
    entry_of,
    find_prefixes,
    overview_of,
)
from pyconsul.ui.kv.undo import UNDO_STORE
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.rendering import in_thread
from pyconsul.ui.tables import table
from pyconsul_toolkit.rollout.shared.changed_keys import changed_keys
from pyconsul_toolkit.rollout.shared.control import Control, ControlError, check_version
from pyconsul_toolkit.rollout.shared.ledger import Shared
from pyconsul_toolkit.rollout.shared.next_step import command_line, next_step
from pyconsul_toolkit.rollout.shared.overview import Overview, UnchangedError
from pyconsul_toolkit.rollout.shared.releases import Release
from pyconsul_toolkit.rollout.shared.revert import (
    Revert,
    RevertError,
    plan_revert,
    revert_command,
)
from pyconsul_toolkit.rollout.shared.stamps import Mark

KEYS_SHOWN = 50
DIFF_SIZE = 16, 240
"""The lines of each value's diff, and the characters of each line."""
_BY_SESSION_AND_KEY = filtered_by("session:read key:read")
_ACTIONS: dict[str, Callable[[Overview], Shared]] = {
    "pause": Overview.paused,
    "resume": Overview.resumed,
    "abort": Overview.aborted,
    "promote": Overview.promoted,
}


async def show_all(request: PageRequest) -> Outcome:
    """List the rollouts."""
    sessions: Sequence[Session] = await request.read(
        "Session.List", rule='session_prefix "" { policy = "read" }'
    )
    prefixes = await find_prefixes(request, sessions)
    rows = {
        prefix: await request.read_or(list[Row](), "KVS.List", key=f"{prefix}/")
        for prefix in prefixes[:LISTED]
    }

    def make() -> Mapping[str, Any]:
        overviews = filter(None, (overview_of(prefix, rows[prefix]) for prefix in rows))
        worst_first = sorted(
            overviews, key=lambda o: (not o.alarm, not o.halt, not o.state.paused)
        )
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
    if request.query.get("do") == "release":
        return await _preview_release(request, overview)
    changes = await _changes(request, overview, overview.change)
    done = UNDO_STORE.get(request, request.query.get("done"))

    def make() -> Mapping[str, Any]:
        listed = overview.listed
        places = {id(host): place for place, host in enumerate(listed)}
        hosts = table(
            listed,
            request.query,
            names=lambda host: (host.record.host, host.record.word),
            sorts={
                "status": lambda host: places[id(host)],
                "name": lambda host: host.record.host,
            },
        )
        return {
            "rollout": overview,
            "table": hosts,
            "next": next_step(overview),
            "unavailable": set(overview.unavailable),
            **changes,
            "done": done,
        }

    return TemplateResponse("rollout.html", make)


async def _changes(
    request: PageRequest, overview: Overview, sources: Mapping[str, Mark | None]
) -> dict[str, Any]:
    changes = await changed_keys(PageBackend(request), overview.prefix, sources)
    shown = changes[:KEYS_SHOWN]
    return {
        "changes": [
            (each, each.time and datetime.fromisoformat(each.time).timestamp())
            for each in shown
        ],
        "authors": await token_descriptions(
            request, (each.accessor_id or "" for each in shown)
        ),
        "more_changes": len(changes) - len(shown),
    }


async def _preview_release(request: PageRequest, overview: Overview) -> Outcome:
    plan = await Control(PageBackend(request), overview).plan_release()
    context = await _changes(request, overview, plan.change)
    context |= {"rollout": overview, "plan": plan, "live": False}
    return TemplateResponse("rollout_release.html", lambda: context)


async def _release(request: PageRequest, overview: Overview, form: Form) -> Outcome:
    control = Control(PageBackend(request), overview)
    plan = await control.plan_release()
    if not plan.is_done:
        check_version(form.get("version") or "unknown", plan.label)
        await control.release(plan, await _operator(request))
    done = UNDO_STORE.put(request, f"Released version {plan.label}.")
    return Redirect(request.link("rollouts", overview.prefix, done=done))


async def _operator(request: PageRequest) -> Release:
    accessor_id = ""
    if request.options.acl_enabled:
        with suppress(ConsulError):  # A missing ID must not prevent a repair.
            found: TokenResponse = await request.read(
                "ACL.TokenRead", token_id=request.token, token_id_type="secret"
            )
            accessor_id = found.token.accessor_id if found.token else ""
    return Release(user="a user of the web UI", accessor_id=accessor_id)


async def _plan(request: PageRequest, overview: Overview) -> Revert:
    previous = bool(request.query.get("previous"))
    revert = await plan_revert(PageBackend(request), overview, previous=previous)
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

    def compare() -> list[dict[str, Any]]:
        comparer = Comparer(request, DIFF_SIZE)
        return [
            comparer.row(
                each.key,
                each.current.raw if each.current else b"",
                each.released.raw if each.released else b"",
            )
            for each in (revert.restores[:KEYS_SHOWN] if revert else ())
        ]

    context = {
        "rollout": overview,
        "revert": revert,
        "problem": problem,
        "previous": previous,
        "command": command_line(revert_command(previous=previous), overview.prefix),
        "diffs": await in_thread(compare),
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
    if revert.targets:
        await Control(PageBackend(request), overview).revert(
            revert,
            await _operator(request),
            lambda: apply_edits(request, edits),
            lambda error: isinstance(error, StaleError | WriteDeniedError),
        )
    count = f"{len(edits):,} key{'' if len(edits) == 1 else 's'}"
    said = f"Reverted {count}."
    # The revert stays in effect, because a failed read must not prevent a repair.
    if why := request.missing.why("Session.List"):
        said += (
            " It is unknown whether a stalled 'pyconsul kv sync -watch' will undo "
            f"this. The sessions were not read, because {why}."
        )
    done = UNDO_STORE.put(request, said)
    return Redirect(request.link("rollouts", overview.prefix, done=done))


async def act(request: PageRequest, form: Form) -> Outcome:
    """Pause, resume, abort, promote, release or revert the rollout."""
    overview = await _read(request)
    run = {"revert": _revert, "release": _release}.get(form.get("action"), _change)
    try:
        return await run(request, overview, form)
    except ControlError as error:
        raise ConsulError(str(error)) from None


async def _change(request: PageRequest, overview: Overview, form: Form) -> Outcome:
    if (change := _ACTIONS.get(form.get("action"))) is None:
        raise ConsulError(
            "The action must be pause, resume, abort, promote, release or revert"
        )
    if change is not Overview.paused:
        if form.get("number") != str(overview.state.number):
            raise ConsulError("Another rollout has started. Nothing was changed")
        check_version(form.get("version"), overview.trial_label)
    if change is Overview.resumed and not (form.get("paused") or overview.state.paused):
        change = Overview.retried
    # A click on an outdated Resume button must not retry a failed version.
    if change is not Overview.resumed or overview.state.paused:
        with suppress(UnchangedError):
            await Control(PageBackend(request), overview).change(change)
    return Redirect(request.link("rollouts", overview.prefix))


PAGES = (
    Page("rollouts", show_all, menu="Rollouts", place=47, acl=_BY_SESSION_AND_KEY),
    Page("rollouts/{}", show, act=act, acl=BY_KEY, write_acl=KEY_WRITE),
)
