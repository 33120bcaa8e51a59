"""Pages for ACL roles, which bundle policies and identities for tokens."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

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
    choice,
    chosen,
    needs_acls,
    nodes_text,
    read_nodes,
    read_services,
    services_text,
)
from pyconsul.ui.editors.acl_records import (
    DeleteConfirmation,
    began,
    called,
    named,
    tokens_with,
)
from pyconsul.ui.editors.common import attempt_if
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.tables import table


@needs_acls
async def roles(visit: PageRequest) -> Outcome:
    """List the roles."""
    found: Sequence[ACLRole] = await visit.read(
        "ACL.RoleList", ACLRoleListRequest, rule=READ
    )
    tokens = await tokens_with(visit)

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
    found: ACLRole | None = await named(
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
        "began": began(role),
        "choice": choice("policies", "Policies", held, (one.name for one in stubs)),
        "services": services_text(given.service_identities),
        "nodes": nodes_text(given.node_identities),
        "tokens": await tokens_with(visit, role=role.id) if role else (),
        "called": called,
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
        policies=[ACLTokenPolicyLink(name=one) for one in chosen(form, "policies")],
        service_identities=read_services(form.get("services")),
        node_identities=read_nodes(form.get("nodes"), visit.datacenter),
    )

    def write() -> Awaitable[Any]:
        return visit.write("ACL.RoleSet", ACLRoleSetRequest, rule=WRITE, role=given)

    done = await attempt_if(form, began(role), write)
    if done.refused:
        return await _role_form(visit, role, given, done.refused)
    return Redirect(visit.link("acls", "roles"))


@needs_acls
async def ask_role(visit: PageRequest) -> Outcome:
    """Show the delete confirmation, with the tokens that use the role."""
    return (await _confirmation(visit)).ask()


async def _confirmation(visit: PageRequest) -> DeleteConfirmation:
    role = await _role(visit)
    assert role is not None
    affected = [called(one) for one in await tokens_with(visit, role=role.id)]
    return DeleteConfirmation(
        f"role “{role.name}”",
        ("acls", "roles", role.id),
        began(role),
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
    Page("acls/roles", roles),
    Page("acls/roles/create", one_role, act=save_role, live=False),
    Page("acls/roles/{}", one_role, act=save_role, live=False),
    Page("acls/roles/{}/delete", ask_role, act=delete_role, live=False),
)
