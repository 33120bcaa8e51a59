"""Pages for ACL roles, which bundle policies and identities for tokens."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.permissions import (
    ACL_READ,
    ACL_WRITE,
)
from pyconsul.types.acl import (
    ACLPolicyListStub,
    ACLRole,
    ACLRoleDeleteRequest,
    ACLRoleGetRequest,
    ACLRoleListRequest,
    ACLRoleSetRequest,
    ACLTokenPolicyLink,
)
from pyconsul.ui.editors.acl_links import (
    READ,
    WRITE,
    format_node_identities,
    format_service_identities,
    format_templated_policies,
    name_selector,
    needs_acls,
    parse_node_identities,
    parse_service_identities,
    parse_templated_policies,
    selected_names,
)
from pyconsul.ui.editors.acl_records import (
    DeleteConfirmation,
    list_tokens,
    read_record,
    record_fingerprint,
    token_label,
)
from pyconsul.ui.editors.common import attempt_if_unchanged
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.tables import table


@needs_acls
async def roles(visit: PageRequest) -> Outcome:
    """List the roles."""
    found: Sequence[ACLRole] = await visit.read(
        "ACL.RoleList", ACLRoleListRequest, rule=READ
    )
    tokens = await list_tokens(visit)

    def make() -> Mapping[str, Any]:
        counts = Counter(link.id for one in tokens for link in one.roles or ())
        shown = table(
            found,
            visit.query,
            names=lambda one: (one.name, one.description),
            sorts={
                "name": lambda one: one.name.casefold(),
                "held": lambda one: (-counts.get(one.id, 0), one.name),
            },
            facts={"policy": lambda one: (link.name for link in one.policies or ())},
        )
        return {"table": shown, "counts": counts}

    return TemplateResponse("roles.html", make)


async def _role(visit: PageRequest) -> ACLRole | None:
    found: ACLRole | None = await read_record(
        visit, "role", "ACL.RoleRead", ACLRoleGetRequest, "role_id"
    )
    return found


async def _role_form(
    visit: PageRequest, role: ACLRole | None, given: ACLRole, message: str = ""
) -> Outcome:
    stubs: Sequence[ACLPolicyListStub] = await visit.read("ACL.PolicyList", rule=READ)
    held = [one.name for one in given.policies or ()]
    context = {
        "role": role,
        "given": given,
        "began": record_fingerprint(role),
        "choice": name_selector(
            "policies", "Policies", held, (one.name for one in stubs)
        ),
        "services": format_service_identities(given.service_identities),
        "nodes": format_node_identities(given.node_identities),
        "templated": format_templated_policies(given.templated_policies),
        "tokens": await list_tokens(visit, role=role.id) if role else (),
        "called": token_label,
        "wrong": message,
    }
    return TemplateResponse("role.html", lambda: context, 409 if message else 200)


@needs_acls
async def one_role(visit: PageRequest) -> Outcome:
    """Show a role's edit form and the tokens that use the role."""
    role = await _role(visit)
    return await _role_form(visit, role, role or ACLRole())


async def save_role(visit: PageRequest, form: Form) -> Outcome:
    """Save a role unless it changed after the form was loaded."""
    role = await _role(visit)
    given = replace(
        role or ACLRole(),
        name=form.get("name").strip(),
        description=form.get("description").strip(),
        policies=[
            ACLTokenPolicyLink(name=one) for one in selected_names(form, "policies")
        ],
        service_identities=parse_service_identities(form.get("services")),
        node_identities=parse_node_identities(form.get("nodes"), visit.datacenter),
        templated_policies=parse_templated_policies(form.get("templated")),
    )

    def write() -> Awaitable[Any]:
        return visit.write("ACL.RoleSet", ACLRoleSetRequest, rule=WRITE, role=given)

    done = await attempt_if_unchanged(form, record_fingerprint(role), write)
    if done.error:
        return await _role_form(visit, role, given, done.error)
    return Redirect(visit.link("acls", "roles"))


@needs_acls
async def confirm_delete(visit: PageRequest) -> Outcome:
    """Show the delete confirmation, with the tokens that use the role."""
    return (await _confirmation(visit)).render()


async def _confirmation(visit: PageRequest) -> DeleteConfirmation:
    role = await _role(visit)
    assert role is not None
    affected = [token_label(one) for one in await list_tokens(visit, role=role.id)]
    return DeleteConfirmation(
        f"role “{role.name}”",
        ("acls", "roles", role.id),
        record_fingerprint(role),
        [
            "These tokens will lose its permissions:"
            if affected
            else "No tokens use this role."
        ],
        affected,
    )


async def delete_role(visit: PageRequest, form: Form) -> Outcome:
    """Delete a role unless it changed after the confirmation was shown."""

    def write() -> Awaitable[Any]:
        return visit.write(
            "ACL.RoleDelete", ACLRoleDeleteRequest, rule=WRITE, role_id=visit.names[0]
        )

    return await (await _confirmation(visit)).delete(visit, form, write)


PAGES = (
    Page("acls/roles", roles, acl=ACL_READ),
    Page(
        "acls/roles/create",
        one_role,
        act=save_role,
        live=False,
        acl=ACL_READ,
        write_acl=ACL_WRITE,
    ),
    Page(
        "acls/roles/{}",
        one_role,
        act=save_role,
        live=False,
        acl=ACL_READ,
        write_acl=ACL_WRITE,
    ),
    Page(
        "acls/roles/{}/delete",
        confirm_delete,
        act=delete_role,
        live=False,
        acl=ACL_READ,
        write_acl=ACL_WRITE,
    ),
)
