"""Pages that list, edit and delete ACL policies.

A policy's page also shows the tokens and roles that use it, and the resources that its
rules match.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.builtin_policies import BUILTIN_POLICIES, MANAGEMENT_ID
from pyconsul.acl.explanations import format_rule
from pyconsul.acl.kinds import POLICY, ROLE
from pyconsul.acl.permissions import (
    ACL_READ,
    NO_DATA,
)
from pyconsul.acl.rules import Rule, parse_steps
from pyconsul.acl.templates import SIDECAR
from pyconsul.lib.timeslice import await_sliced
from pyconsul.types.acl import (
    ACLPolicy,
    ACLPolicyListStub,
    ACLRole,
)
from pyconsul.types.errors import ConsulError
from pyconsul.ui.editors.acl_links import needs_acls
from pyconsul.ui.editors.acl_records import (
    DeleteConfirmation,
    count_tokens,
    delete_page,
    form_page,
    list_records,
    list_tokens,
    read_record,
    record_fingerprint,
    token_label,
    write_record,
)
from pyconsul.ui.editors.common import attempt_if_unchanged, split_names
from pyconsul.ui.editors.fidelity import fits_in_line, refusal, submitted_line
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.tables import table

_EXAMPLE_RULES = """\
service_prefix "" {
  policy = "read"
}
key_prefix "config/shop/" {
  policy = "write"
}
"""


@dataclass(frozen=True, slots=True)
class RuleMatches:
    """An ACL rule and the names of the existing services or nodes that it matches.

    ``names`` is ``None`` for resource types that are not looked up, such as keys.
    """

    rule: str
    kind: str
    prefix: str
    names: Sequence[str] | None
    is_unknown: bool
    """Whether the names could not be read."""


_LISTS = {
    **dict.fromkeys(("service", "intention"), "Catalog.ListServices"),
    **dict.fromkeys(("node", "session", "agent"), "Catalog.ListNodes"),
}
"""The method that lists the names to which the rules of a resource type apply."""


async def _names(visit: PageRequest, method: str) -> list[str] | None:
    found: Any = await visit.read_or(None, method, follow=False)
    if found is None:
        return None
    if method == "Catalog.ListServices":
        return sorted(name for name in found if not name.endswith(SIDECAR))
    return sorted(row.record.node for row in found)


async def _match_rules(visit: PageRequest, rules: str) -> list[RuleMatches]:
    try:
        parsed = await await_sliced(parse_steps(rules))
    except ConsulError:
        return []
    methods = {_LISTS[rule.resource] for rule in parsed if rule.resource in _LISTS}
    known = {method: await _names(visit, method) for method in sorted(methods)}

    def matches(rule: Rule, name: str) -> bool:
        return name.startswith(rule.name) if rule.prefix else name == rule.name

    results: list[RuleMatches] = []
    for rule in parsed:
        method = _LISTS.get(rule.resource, "")
        names = known.get(method)
        if names is not None:
            names = [name for name in names if matches(rule, name)]
        kind = "services" if rule.resource in ("service", "intention") else "nodes"
        kind = "kv" if rule.resource == "key" else kind
        prefix = rule.name if rule.prefix else ""
        is_unknown = names is None and bool(method)
        results.append(RuleMatches(format_rule(rule), kind, prefix, names, is_unknown))
    return results


@needs_acls
async def policies(visit: PageRequest) -> Outcome:
    """List the policies, each with the number of tokens and roles that use it."""
    stubs: Sequence[ACLPolicyListStub] = await list_records(visit, POLICY)
    by_tokens = await count_tokens(visit, POLICY)
    roles: Sequence[ACLRole] = await list_records(visit, ROLE)

    def make() -> Mapping[str, Any]:
        by_roles = Counter(link.id for role in roles for link in role.policies or ())
        counts = by_tokens + by_roles
        shown = table(
            stubs,
            visit.query,
            names=lambda record: (record.name, record.description),
            sorts={
                "name": lambda record: record.name.casefold(),
                "held": lambda record: (-counts.get(record.id, 0), record.name),
            },
        )
        return {"table": shown, "counts": counts}

    return TemplateResponse("policies.html", make)


def _unfit(policy: ACLPolicy | None) -> str:
    """Return why the form cannot save a policy, or ``""``."""
    if policy is None:
        return ""
    datacenters = policy.datacenters or []
    text = " ".join(datacenters)
    fits = {
        "datacenters": fits_in_line(text) and {*split_names(text)} == {*datacenters},
        "rules": all(map(fits_in_line, policy.rules.replace("\r\n", "\n").split("\n"))),
    }
    parts = [part for part, does_fit in fits.items() if not does_fit]
    return refusal(parts, "pyconsul acl policy update")


async def _policy_form(
    visit: PageRequest, policy: ACLPolicy | None, given: ACLPolicy, message: str = ""
) -> Outcome:
    tokens = await list_tokens(visit, policy=policy.id) if policy else ()
    roles: Sequence[ACLRole] = ()
    if policy is not None:
        roles = await list_records(visit, ROLE, policy=policy.id)
    touched = await _match_rules(visit, given.rules) if policy else []
    context = {
        "policy": policy,
        "given": given,
        "began": record_fingerprint(policy),
        "tokens": tokens,
        "roles": roles,
        "touched": touched,
        "called": token_label,
        "all": policy is not None and policy.id == MANAGEMENT_ID,
        "builtin": policy is not None and policy.id in BUILTIN_POLICIES,
        "wrong": message,
        "unfit": _unfit(policy),
    }
    return TemplateResponse("policy.html", lambda: context, 409 if message else 200)


@needs_acls
async def edit_policy(visit: PageRequest) -> Outcome:
    """Show a policy's edit form, its tokens and roles, and the affected resources."""
    policy: ACLPolicy | None = await read_record(visit, POLICY)
    return await _policy_form(visit, policy, policy or ACLPolicy(rules=_EXAMPLE_RULES))


async def save_policy(visit: PageRequest, form: Form) -> Outcome:
    """Save a policy unless it changed after the form was loaded."""
    policy: ACLPolicy | None = await read_record(visit, POLICY)
    given = replace(
        policy or ACLPolicy(),
        name=form.get("name").strip(),
        description=submitted_line(
            form, "description", policy.description if policy else ""
        ),
        # Browsers submit newlines as CRLF.
        rules=form.get("rules").replace("\r\n", "\n"),
        datacenters=split_names(form.get("datacenters")) or None,
    )
    if policy is not None and (
        policy.id in BUILTIN_POLICIES
        or given.rules == policy.rules.replace("\r\n", "\n")
    ):
        given = replace(given, rules=policy.rules)
    if unfit := _unfit(policy):
        return await _policy_form(visit, policy, given, unfit)
    write = partial(write_record, visit, POLICY, given)
    done = await attempt_if_unchanged(form, record_fingerprint(policy), write)
    if done.error:
        return await _policy_form(visit, policy, given, done.error)
    return Redirect(visit.link("acls", "policies"))


async def _confirmation(visit: PageRequest) -> DeleteConfirmation:
    policy: ACLPolicy = await read_record(visit, POLICY)
    tokens = await list_tokens(visit, policy=policy.id)
    roles: Sequence[ACLRole] = await list_records(visit, ROLE, policy=policy.id)
    affected = [*(f"role {role.name}" for role in roles), *map(token_label, tokens)]
    return DeleteConfirmation(
        POLICY,
        policy.id,
        policy.name,
        record_fingerprint(policy),
        [
            "These tokens and roles will lose its permissions:"
            if affected
            else "No tokens or roles use this policy."
        ],
        affected,
    )


PAGES = (
    Page("acls/policies", policies, acl=ACL_READ),
    form_page("acls/policies/create", edit_policy, save_policy, NO_DATA),
    form_page("acls/policies/{}", edit_policy, save_policy),
    delete_page(POLICY, _confirmation),
)
