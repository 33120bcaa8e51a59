"""Pages that list, check, edit and delete intentions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.permissions import BY_INTENTION, BY_SERVICE, INTENTION_WRITE
from pyconsul.types.errors import BadRequestError, NotFoundError
from pyconsul.types.intentions import WILDCARD, Intention, Intentions, precedence_key
from pyconsul.types.messages import Row
from pyconsul.types.wire_fields import Plain
from pyconsul.ui.editors.common import (
    DELETE_CONFLICT,
    SAVE_CONFLICT,
    attempt,
    fingerprint_of,
    suggestions,
)
from pyconsul.ui.editors.fidelity import ineffective_fields, refusal, submitted_line
from pyconsul.ui.editors.http_permissions import (
    PATHS,
    PermissionRow,
    describe_match,
    fits_in_form,
    permissions,
    read_rows,
    to_row,
)
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.tables import table
from pyconsul_client.mesh.intentions import decide

_BLANK_ROWS = 2
"""Number of empty permission rows in the form."""


async def _all(visit: PageRequest, destination: str = "") -> Sequence[Intention]:
    """Return all intentions, or at least those that apply to a destination."""
    found: Intentions = await visit.read("Intention.List", only_destination=destination)
    return sorted(found.intentions, key=precedence_key)


async def _services(visit: PageRequest) -> list[str]:
    """Return service names for autocompletion."""
    nothing: dict[str, list[str]] = {}
    return suggestions(
        await visit.read_or(nothing, "Catalog.ListServices", follow=False)
    )


def _action(rule: Intention) -> str:
    """Return an intention's action for display: ``allow``, ``deny`` or ``some``.

    ``some`` means that the intention has HTTP permissions, which decide for each
    request.
    """
    return "some" if rule.is_l7 else rule.action


async def show(visit: PageRequest) -> Outcome:
    """List the intentions that the user's token can read.

    With ``?source`` and ``?destination``, also show whether that connection is allowed.
    """
    rules = await _all(visit)
    services = await _services(visit)
    source, target = visit.query.get("source"), visit.query.get("destination")
    default = visit.options.default_intention

    def make() -> Mapping[str, Any]:
        shown = table(
            rules,
            visit.query,
            names=lambda rule: (
                rule.source_name,
                rule.destination_name,
                rule.description,
            ),
            sorts={
                "to": lambda rule: (rule.destination_name, *precedence_key(rule)),
                "from": lambda rule: (rule.source_name, rule.destination_name),
                "action": lambda rule: (_action(rule), rule.destination_name),
            },
            facts={
                "from": lambda rule: (rule.source_name,),
                "to": lambda rule: (rule.destination_name,),
                "action": lambda rule: (_action(rule),),
            },
        )
        matching = [
            rule for rule in rules if rule.destination_name in (target, WILDCARD)
        ]
        has_query = source and target
        return {
            "table": shown,
            "services": services,
            "source": source,
            "target": target,
            "decision": decide(matching, source, default) if has_query else None,
            "opens": default.allows,
            "requests": describe_match,
        }

    return TemplateResponse("intentions.html", make)


# -- create and edit


def _find(rules: Sequence[Intention], names: tuple[str, ...]) -> Intention | None:
    fits = (
        rule for rule in rules if (rule.source_name, rule.destination_name) == names
    )
    return next((rule for rule in fits if not rule.source_peer), None)


def _fingerprint(rule: Intention | None) -> str:
    """Return a hash of an intention's current version, to detect concurrent edits."""
    if rule is None:
        return ""
    return fingerprint_of(rule.action, rule.permissions, rule.description)


async def _unfit(visit: PageRequest, rule: Intention | None) -> str:
    """Return why the form cannot save an intention, or ``""``."""
    if rule is None:
        return ""
    # Only a legacy intention has its own metadata. Saving keeps the config entry's.
    if rule.id and rule.meta:
        return refusal(["metadata"], "pyconsul intention create -replace")
    if not rule.permissions:
        return ""
    parts = [] if fits_in_form(rule.permissions) else ["permissions"]
    # An intention lacks the conditions that only a newer Consul evaluates.
    row: Row | None = await visit.read(
        "ConfigEntry.Get",
        follow=False,
        kind="service-intentions",
        name=rule.destination_name,
    )
    if row is not None:
        sources: list[Plain] = row.record.fields["Sources"] or []
        own = [
            source
            for source in sources
            if source["Name"] == rule.source_name
            and not (source.get("Peer") or source.get("SamenessGroup"))
        ]
        entry = replace(row.record, fields={"Sources": own})
        parts += dict.fromkeys(f"field {f.name}" for f in ineffective_fields(entry))
    return refusal(parts, "the config entry")


async def _form(
    visit: PageRequest,
    rule: Intention | None,
    given: Mapping[str, Any],
    rows: Sequence[PermissionRow],
    wrong: str = "",
) -> Outcome:
    services = [] if rule else await _services(visit)
    rows = [row for row in rows if not row.is_empty] + [PermissionRow()] * _BLANK_ROWS
    context = {
        "one": rule,
        "began": _fingerprint(rule),
        "given": given,
        "rows": rows,
        "paths": PATHS,
        "services": services,
        "wrong": wrong,
        "requests": describe_match,
        "unfit": await _unfit(visit, rule),
    }
    return TemplateResponse("intention.html", lambda: context, 409 if wrong else 200)


async def new(visit: PageRequest) -> Outcome:
    """Show the form for creating an intention."""
    given = {
        "source": visit.query.get("source"),
        "destination": visit.query.get("destination"),
        "action": visit.query.get("action") or "allow",
        "description": "",
    }
    return await _form(visit, None, given, ())


async def edit(visit: PageRequest) -> Outcome:
    """Show the form for editing an intention."""
    rule = _find(await _all(visit, visit.names[1]), visit.names)
    if rule is None:
        raise NotFoundError(
            "This intention does not exist, or you lack permission to see it"
        )
    given = {
        "source": rule.source_name,
        "destination": rule.destination_name,
        "action": "some" if rule.permissions else rule.action,
        "description": rule.description,
    }
    return await _form(visit, rule, given, list(map(to_row, rule.permissions or ())))


async def save(visit: PageRequest, form: Form) -> Outcome:
    """Save an intention unless it changed after the form was loaded."""
    fields = ("source", "destination", "action", "description")
    given = {name: form.get(name).strip() for name in fields}
    if visit.names:
        given["source"], given["destination"] = visit.names
    rows = read_rows(form)
    names = given["source"], given["destination"]
    rule = _find(await _all(visit, names[1]), names)
    if _fingerprint(rule) != form.get("began"):
        wrong = SAVE_CONFLICT if visit.names else "This intention already exists."
        return await _form(visit, rule, given, rows, wrong)
    if unfit := await _unfit(visit, rule):
        return await _form(visit, rule, given, rows, unfit)
    try:
        some_requests = permissions(rows) if given["action"] == "some" else None
        if given["action"] == "some" and not some_requests:
            raise BadRequestError("Specify a path, method or header to match")
    except BadRequestError as error:
        return await _form(visit, rule, given, rows, str(error))
    intention = Intention(
        source_name=names[0],
        destination_name=names[1],
        action="" if some_requests else given["action"],
        permissions=some_requests,
        description=submitted_line(
            form, "description", rule.description if rule else ""
        ),
    )
    done = await attempt(_write(visit, "upsert", intention))
    if done.error:
        return await _form(visit, rule, given, rows, done.error)
    return Redirect(visit.link("intentions"))


async def _write(visit: PageRequest, op: str, intention: Intention) -> Any:
    return await visit.write(
        "Intention.Apply",
        rule=f'service "{intention.destination_name}" {{ policy = "read", '
        'intentions = "write" }',
        op=op,
        intention=intention,
    )


# -- delete


async def confirm_delete(visit: PageRequest, wrong: str = "") -> Outcome:
    """Show the confirmation page for deleting an intention.

    The page shows whether the connection will be allowed or denied afterwards.
    ``wrong`` is the error message of a failed attempt.
    """
    rules = await _all(visit, visit.names[1])
    intention = _find(rules, visit.names)
    if intention is None:
        return Redirect(visit.link("intentions"))
    source, target = visit.names
    others = [
        rule
        for rule in rules
        if rule is not intention and rule.destination_name in (target, WILDCARD)
    ]
    default = visit.options.default_intention
    then = decide(others, source, default)
    context = {
        "one": intention,
        "then": then,
        "began": _fingerprint(intention),
        "requests": describe_match,
        "wrong": wrong,
    }
    return TemplateResponse(
        "intention_gone.html", lambda: context, 409 if wrong else 200
    )


async def delete(visit: PageRequest, form: Form) -> Outcome:
    """Delete an intention unless it changed after the confirmation was shown."""
    rule = _find(await _all(visit, visit.names[1]), visit.names)
    if rule is not None:
        if _fingerprint(rule) != form.get("began"):
            return await confirm_delete(visit, DELETE_CONFLICT)
        await _write(visit, "delete", rule)
    return Redirect(visit.link("intentions"))


async def redirect_consul_url(visit: PageRequest) -> Outcome:
    """Redirect an intention URL in the format of Consul's UI to the intention's page.

    Such a URL contains either the intention's ID or its source and destination names.
    """
    wanted = visit.names[0]
    parts = wanted.split(":")
    if len(parts) in (4, 6):  # Each name follows a namespace, and maybe a partition.
        source, destination = parts[len(parts) // 2 - 1], parts[-1]
        return Redirect(visit.link("intentions", source, destination))
    for rule in await _all(visit):
        if rule.id == wanted:
            return Redirect(
                visit.link("intentions", rule.source_name, rule.destination_name)
            )
    raise NotFoundError(
        "This intention does not exist, or you lack permission to see it"
    )


PAGES = (
    Page("intentions", show, menu="Intentions", place=50, acl=BY_INTENTION),
    Page(
        "intentions/create",
        new,
        act=save,
        live=False,
        acl=BY_SERVICE,
        write_acl=INTENTION_WRITE,
    ),
    Page("intentions/{}", redirect_consul_url, acl=BY_INTENTION),
    Page(
        "intentions/{}/{}",
        edit,
        act=save,
        live=False,
        acl=BY_INTENTION,
        write_acl=INTENTION_WRITE,
    ),
    Page(
        "intentions/{}/{}/delete",
        confirm_delete,
        act=delete,
        live=False,
        acl=BY_INTENTION,
        write_acl=INTENTION_WRITE,
    ),
)
