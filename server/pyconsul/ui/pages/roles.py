"""Pages for ACL roles, which bundle policies and identities for tokens."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.kinds import POLICY, ROLE
from pyconsul.acl.permissions import (
    ACL_READ,
)
from pyconsul.types.acl import (
    ACLPolicyListStub,
    ACLRole,
    ACLTokenPolicyLink,
)
from pyconsul.ui.editors.acl_links import (
    format_node_identities,
    format_service_identities,
    format_templated_policies,
    name_selector,
    needs_acls,
    parse_node_identities,
    parse_service_identities,
    parse_templated_policies,
    selected_names,
    unfit_links,
)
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
from pyconsul.ui.editors.common import attempt_if_unchanged
from pyconsul.ui.editors.fidelity import refusal, submitted_line
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.tables import table


@needs_acls
async def roles(visit: PageRequest) -> Outcome:
    """List the roles."""
    records: Sequence[ACLRole] = await list_records(visit, ROLE)
    counts = await count_tokens(visit, ROLE)

    def make() -> Mapping[str, Any]:
        shown = table(
            records,
            visit.query,
            names=lambda role: (role.name, role.description),
            sorts={
                "name": lambda role: role.name.casefold(),
                "held": lambda role: (-counts.get(role.id, 0), role.name),
            },
            facts={"policy": lambda role: (link.name for link in role.policies or ())},
        )
        return {"table": shown, "counts": counts}

    return TemplateResponse("roles.html", make)


def _unfit(role: ACLRole | None) -> str:
    """Return why the form cannot save a role, or ``""``."""
    return refusal(unfit_links(role) if role else (), "pyconsul acl role update")


async def _role_form(
    visit: PageRequest, role: ACLRole | None, given: ACLRole, message: str = ""
) -> Outcome:
    stubs: Sequence[ACLPolicyListStub] = await list_records(visit, POLICY)
    held = [policy.name for policy in given.policies or ()]
    context = {
        "role": role,
        "given": given,
        "began": record_fingerprint(role),
        "choice": name_selector(
            "policies", "Policies", held, (policy.name for policy in stubs)
        ),
        "services": format_service_identities(given.service_identities),
        "nodes": format_node_identities(given.node_identities),
        "templated": format_templated_policies(given.templated_policies),
        "tokens": await list_tokens(visit, role=role.id) if role else (),
        "called": token_label,
        "wrong": message,
        "unfit": _unfit(role),
    }
    return TemplateResponse("role.html", lambda: context, 409 if message else 200)


@needs_acls
async def edit_role(visit: PageRequest) -> Outcome:
    """Show a role's edit form and the tokens that use the role."""
    role: ACLRole | None = await read_record(visit, ROLE)
    return await _role_form(visit, role, role or ACLRole())


async def save_role(visit: PageRequest, form: Form) -> Outcome:
    """Save a role unless it changed after the form was loaded."""
    role: ACLRole | None = await read_record(visit, ROLE)
    given = replace(
        role or ACLRole(),
        name=form.get("name").strip(),
        description=submitted_line(
            form, "description", role.description if role else ""
        ),
        policies=[
            ACLTokenPolicyLink(name=name) for name in selected_names(form, "policies")
        ],
        service_identities=parse_service_identities(form.get("services")),
        node_identities=parse_node_identities(form.get("nodes"), visit.datacenter),
        templated_policies=parse_templated_policies(form.get("templated")),
    )
    if unfit := _unfit(role):
        return await _role_form(visit, role, given, unfit)
    write = partial(write_record, visit, ROLE, given)
    done = await attempt_if_unchanged(form, record_fingerprint(role), write)
    if done.error:
        return await _role_form(visit, role, given, done.error)
    return Redirect(visit.link("acls", "roles"))


async def _confirmation(visit: PageRequest) -> DeleteConfirmation:
    role: ACLRole = await read_record(visit, ROLE)
    affected = [token_label(token) for token in await list_tokens(visit, role=role.id)]
    return DeleteConfirmation(
        ROLE,
        role.id,
        role.name,
        record_fingerprint(role),
        [
            "These tokens will lose its permissions:"
            if affected
            else "No tokens use this role."
        ],
        affected,
    )


PAGES = (
    Page("acls/roles", roles, acl=ACL_READ),
    form_page("acls/roles/create", edit_role, save_role),
    form_page("acls/roles/{}", edit_role, save_role),
    delete_page(ROLE, _confirmation),
)
