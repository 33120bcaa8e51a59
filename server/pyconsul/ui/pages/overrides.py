"""The list of overrides, and the forms that add a drain or delete a rule.

The rule's name is in the path, so that the audit log records it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.permissions import BY_INSTANCE, OVERRIDE_WRITE
from pyconsul.types.errors import (
    BadRequestError,
    ConsulError,
    NotFoundError,
    is_unknown_method,
)
from pyconsul.types.overrides.records import ListedOverride, Override, OverrideResult
from pyconsul.types.overrides.texts import actions, selection, summary, warnings
from pyconsul.ui.forms import Form
from pyconsul.ui.models.overrides import PageOverrides
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.tables import table
from pyconsul_client.override_names import maint_rule_name


async def show(visit: PageRequest) -> Outcome:
    """List all rules, including those whose instances or node no longer exist."""
    rules: Sequence[ListedOverride]
    try:
        rules = await visit.read("Override.List")
    except ConsulError as error:
        if not is_unknown_method(error):
            raise
        rules = ()  # The servers run Consul or an older release.

    def make() -> Mapping[str, Any]:
        shown = table(
            rules,
            visit.query,
            names=lambda one: (
                one.rule.name,
                actions(one.rule),
                selection(one.rule),
                one.rule.reason,
            ),
            sorts={"name": lambda one: one.rule.name.lower()},
        )
        return {
            "table": shown,
            "overrides": PageOverrides(shown.rows),
            "drains": sum(one.rule.drain for one in rules),
        }

    return TemplateResponse("overrides.html", make)


async def _apply(visit: PageRequest, rule: Override, **options: bool) -> OverrideResult:
    target = f'service "{rule.service}"' if rule.service else f'node "{rule.node}"'
    needed = f'{target} {{ policy = "write" }}' if rule.node else ""
    return await visit.write("Override.Apply", rule=needed, override=rule, **options)


def _drain_rule(visit: PageRequest) -> Override:
    node, service, service_id = map(visit.query.get, ("node", "service", "service_id"))
    name = maint_rule_name(node, service_id)
    if name != visit.names[0] or bool(service) != bool(service_id):
        raise BadRequestError("Use the Drain button of an instance or node")
    return Override(
        name=name, service=service, node=node, service_id=service_id, drain=True
    )


async def _subject(visit: PageRequest, result: OverrideResult) -> str:
    """Return the URL of the page of what a rule selects, or ``""`` if there is none."""
    if result.override is None:
        return ""
    rule = result.override.rule
    if not result.override.matches and (
        rule.service or not await visit.read_or((), "Internal.NodeInfo", node=rule.node)
    ):
        return ""
    if rule.service_id:
        return visit.link(
            "services", rule.service, "instances", rule.node, rule.service_id
        )
    return visit.link(
        *(("nodes", rule.node) if rule.node else ("services", rule.service))
    )


def _back(visit: PageRequest, subject: str) -> str:
    """Return the URL at which a form ends."""
    is_listed = not subject or visit.query.get("from") == "list"
    return visit.link("overrides") if is_listed else subject


async def _confirm(visit: PageRequest, rule: Override, *, delete: bool) -> Outcome:
    result = await _apply(visit, rule, delete=delete, dry_run=True)
    if result.override is None:
        raise NotFoundError(f'The override "{rule.name}" no longer exists')
    subject = await _subject(visit, result)
    context = {
        "rule": result.override.rule,
        "summary": summary(result.override.rule),
        "is_deletion": delete,
        "result": result,
        "warnings": warnings(result),
        "resumes": bool(subject) and result.override.rule.drain,
        "back": _back(visit, subject),
    }
    return TemplateResponse("override.html", lambda: context)


async def confirm_drain(visit: PageRequest) -> Outcome:
    """Show the instances that a drain would take out of service."""
    return await _confirm(visit, _drain_rule(visit), delete=False)


async def drain(visit: PageRequest, form: Form) -> Outcome:
    """Drain an instance or node with the same rule as ``pyconsul maint -node``."""
    rule = replace(_drain_rule(visit), reason=form.get("reason").strip())
    result = await _apply(visit, rule)
    return Redirect(_back(visit, await _subject(visit, result)))


async def confirm_delete(visit: PageRequest) -> Outcome:
    """Show the instances that the deletion of a rule would change."""
    return await _confirm(visit, Override(name=visit.names[0]), delete=True)


async def delete(visit: PageRequest, form: Form) -> Outcome:
    """Delete a rule, unless it has changed since the user saw it."""
    seen = form.get("began")
    index = int(seen) if seen.isdecimal() and len(seen) < 19 else 0
    rule = Override(name=visit.names[0], modify_index=index)
    result = await _apply(visit, rule, delete=True, cas=True)
    if not result.applied:
        return Redirect(visit.here(changed=1))
    return Redirect(_back(visit, await _subject(visit, result)))


_FORMS = (
    Page(path, form, act=act, live=False, acl=OVERRIDE_WRITE, write_acl=OVERRIDE_WRITE)
    for path, form, act in (
        ("overrides/{}/drain", confirm_drain, drain),
        ("overrides/{}/delete", confirm_delete, delete),
    )
)
PAGES = (Page("overrides", show, menu="Overrides", place=35, acl=BY_INSTANCE), *_FORMS)
