"""The forms that drain an instance or node, and that delete an override.

The rule's name is in the path, so that the audit log records it.
"""

from __future__ import annotations

from msgspec.structs import replace

from pyconsul.acl.permissions import OVERRIDE_WRITE
from pyconsul.types.errors import BadRequestError, NotFoundError
from pyconsul.types.overrides.records import Override, OverrideResult
from pyconsul.types.overrides.texts import outage, summary
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul_client.override_names import maint_rule_name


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


def _subject(visit: PageRequest, result: OverrideResult) -> str:
    """Return the URL of the page of what a rule selects."""
    if result.override is None or not result.override.matches:
        return visit.link("services")
    rule = result.override.rule
    if rule.service_id:
        return visit.link(
            "services", rule.service, "instances", rule.node, rule.service_id
        )
    return visit.link(
        *(("nodes", rule.node) if rule.node else ("services", rule.service))
    )


async def _confirm(visit: PageRequest, rule: Override, *, delete: bool) -> Outcome:
    result = await _apply(visit, rule, delete=delete, dry_run=True)
    if result.override is None:
        raise NotFoundError(f'The override "{rule.name}" no longer exists')
    context = {
        "rule": result.override.rule,
        "summary": summary(result.override.rule),
        "is_deletion": delete,
        "result": result,
        "outages": [outage(one.service, one.tag) for one in result.unavailable],
        "back": _subject(visit, result),
    }
    return TemplateResponse("override.html", lambda: context)


async def confirm_drain(visit: PageRequest) -> Outcome:
    """Show the instances that a drain would take out of service."""
    return await _confirm(visit, _drain_rule(visit), delete=False)


async def drain(visit: PageRequest, form: Form) -> Outcome:
    """Drain an instance or node with the same rule as ``pyconsul maint -node``."""
    rule = replace(_drain_rule(visit), reason=form.get("reason").strip())
    return Redirect(_subject(visit, await _apply(visit, rule)))


async def confirm_delete(visit: PageRequest) -> Outcome:
    """Show the instances that the deletion of a rule would change."""
    return await _confirm(visit, Override(name=visit.names[0]), delete=True)


async def delete(visit: PageRequest, form: Form) -> Outcome:
    """Delete a rule, unless it has changed since the user saw it."""
    seen = form.get("began")
    index = int(seen) if seen.isdecimal() and len(seen) < 19 else 0
    rule = Override(name=visit.names[0], modify_index=index)
    result = await _apply(visit, rule, delete=True, cas=True)
    return Redirect(
        _subject(visit, result) if result.applied else visit.here(changed=1)
    )


PAGES = tuple(
    Page(path, show, act=act, live=False, acl=OVERRIDE_WRITE, write_acl=OVERRIDE_WRITE)
    for path, show, act in (
        ("overrides/{}/drain", confirm_drain, drain),
        ("overrides/{}/delete", confirm_delete, delete),
    )
)
