"""Pages that list, edit and delete ACL tokens and explain their permissions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from heapq import nsmallest
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.builtin_policies import MANAGEMENT_ID
from pyconsul.acl.kinds import POLICY, ROLE, TOKEN
from pyconsul.acl.permissions import ACL_READ, ACL_WRITE, NO_DATA
from pyconsul.acl.rules import INTENTION, NAMED_RESOURCES, UNNAMED_RESOURCES
from pyconsul.lib.timeslice import await_sliced
from pyconsul.types.acl import (
    ACLAuthorizationRequest,
    ACLPolicy,
    ACLPolicyListStub,
    ACLRole,
    ACLToken,
    ACLTokenPolicyLink,
    ACLTokenRoleLink,
    TokenResponse,
)
from pyconsul.types.durations import DurationError, parse_duration
from pyconsul.types.errors import AclNotFoundError, NotFoundError
from pyconsul.ui.editors.acl_links import (
    READ,
    WRITE,
    Grant,
    format_node_identities,
    format_service_identities,
    format_templated_policies,
    identity_grants,
    name_selector,
    needs_acls,
    parse_node_identities,
    parse_service_identities,
    parse_templated_policies,
    policy_grants,
    selected_names,
    unfit_links,
)
from pyconsul.ui.editors.acl_records import (
    DeleteConfirmation,
    delete_page,
    form_page,
    list_records,
    list_tokens,
    record_fingerprint,
    token_label,
)
from pyconsul.ui.editors.common import SAVE_CONFLICT, attempt
from pyconsul.ui.editors.fidelity import refusal, submitted_line
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.tables import table

OWN = "self"
"""The URL segment that selects the user's own token. Viewing it needs no ACL
permission.
"""
_FIRST = ("key", "service", "node", "session", INTENTION)
_GRANTS_SHOWN = 300
_OWN_TOKEN_WARNING = (
    "This is your own token.",
    "A token cannot delete itself, so first log in with another one.",
)
_LAST_TOKEN_WARNING = (
    "This is the last management token,",
    "apart from any that are local or expire. First create another token with the "
    "global-management policy. Otherwise, you might have to reset the ACL bootstrap "
    "on the leader to regain access.",
)
RESOURCES = (
    *_FIRST,
    *(name for name in (*NAMED_RESOURCES, *UNNAMED_RESOURCES) if name not in _FIRST),
)
"""The ACL resource types that the token page offers for testing a permission.

The most commonly used types come first.
"""


@needs_acls
async def token_list(visit: PageRequest) -> Outcome:
    """List the tokens."""
    tokens = await list_tokens(visit)

    def make() -> Mapping[str, Any]:
        shown = table(
            tokens,
            visit.query,
            names=lambda token: (token.description, token.accessor_id),
            sorts={
                "name": lambda token: (
                    not token.description,
                    token_label(token).casefold(),
                ),
                "made": lambda token: -token.create_time,
                "ends": lambda token: token.expiration_time or float("inf"),
            },
            facts={
                "policy": lambda token: (link.name for link in token.policies or ()),
                "role": lambda token: (link.name for link in token.roles or ()),
                "service": lambda token: (
                    link.service_name for link in token.service_identities or ()
                ),
                "method": lambda token: (token.auth_method,),
            },
        )
        return {"table": shown, "called": token_label}

    return TemplateResponse("tokens.html", make)


# -- one token


async def read_token(visit: PageRequest, wanted: str) -> ACLToken:
    """Return the ACL token whose accessor ID is ``wanted``.

    If ``wanted`` is ``self``, return the user's own token. Raises ``NotFoundError`` if
    the token does not exist.
    """
    by, rule = ("secret", "") if wanted == OWN else ("accessor", READ)
    answer: TokenResponse = await visit.read(
        "ACL.TokenRead",
        rule=rule,
        token_id=visit.token if wanted == OWN else wanted,
        token_id_type=by,
    )
    if answer.token is None:
        raise NotFoundError("This token does not exist. It might have expired")
    return answer.token


async def token_grants(visit: PageRequest, token: ACLToken) -> list[Grant]:
    """Return the ACL rules that a token gets from its policies, roles and identities.

    Policies and roles that the user cannot read are omitted.
    """
    no_roles: list[ACLRole] = []
    roles = await visit.read_or(
        no_roles, "ACL.RoleBatchRead", role_ids=[link.id for link in token.roles or ()]
    )
    grants = identity_grants(token, visit.datacenter)
    for role in roles:
        grants += identity_grants(role, visit.datacenter, role.name)
    wanted = {link.id: "" for link in token.policies or ()}
    for role in roles:
        wanted |= {link.id: role.name for link in role.policies or ()}
    nothing: list[ACLPolicy] = []
    policies = await visit.read_or(
        nothing, "ACL.PolicyBatchRead", policy_ids=list(wanted)
    )
    for policy in policies:
        grants += await await_sliced(policy_grants(policy, wanted.get(policy.id, "")))
    return grants


@needs_acls
async def show_token(visit: PageRequest) -> Outcome:
    """Show a token and its ACL rules.

    With ``?resource``, ``?name`` and ``?access``, also explain whether the token has
    that permission.
    """
    token = await read_token(visit, visit.names[0])
    grants = await token_grants(visit, token)
    permission_check = ACLAuthorizationRequest(
        resource=visit.query.get("resource"),
        segment=visit.query.get("name"),
        access=visit.query.get("access"),
    )
    hidden = token.secret_id.startswith("<")
    answer, message = None, ""
    if permission_check.resource and not hidden:
        read = visit.read(
            "ACL.Explain", question=permission_check, token=token.secret_id
        )
        done = await attempt(read)
        answer, message = done.value, done.error
    links = token.policies or ()

    def make() -> Mapping[str, Any]:
        return {
            "token": token,
            "called": token_label(token),
            "grants": grants,
            "first_grants": nsmallest(
                _GRANTS_SHOWN, grants, attrgetter("text", "name")
            ),
            "all": any(link.id == MANAGEMENT_ID for link in links),
            "hidden": hidden,
            "shows": bool(visit.query.get("secret")) and not hidden,
            "asked": permission_check,
            "answer": answer,
            "wrong": message,
            "resources": RESOURCES,
            "own": visit.names[0] == OWN,
        }

    return TemplateResponse("token.html", make)


async def clone(visit: PageRequest, form: Form) -> Outcome:
    """Clone a token and redirect to the new token's page."""
    token = await read_token(visit, visit.names[0])
    made: ACLToken = await visit.write(
        "ACL.TokenClone",
        rule=WRITE,
        acl_token=ACLToken(
            accessor_id=token.accessor_id, description=f"{token.description} (clone)"
        ),
    )
    return Redirect(visit.link("acls", "tokens", made.accessor_id, secret=1))


# -- forms


def _unfit(token: ACLToken | None) -> str:
    """Return why the form cannot save a token, or ``""``."""
    if token is None:
        return ""
    parts = ["legacy rules"] * bool(token.rules) + unfit_links(token)
    return refusal(parts, "pyconsul acl token update")


async def _form(
    visit: PageRequest, token: ACLToken | None, given: ACLToken, message: str = ""
) -> Outcome:
    stubs: Sequence[ACLPolicyListStub] = await list_records(visit, POLICY)
    roles: Sequence[ACLRole] = await list_records(visit, ROLE)
    policies = [record.name for record in given.policies or ()]
    held = [record.name for record in given.roles or ()]
    context = {
        "token": token,
        "given": given,
        "called": token_label(token) if token else "",
        "began": record_fingerprint(token),
        "choices": [
            name_selector(
                "policies", "Policies", policies, (record.name for record in stubs)
            ),
            name_selector("roles", "Roles", held, (record.name for record in roles)),
        ],
        "services": format_service_identities(given.service_identities),
        "nodes": format_node_identities(given.node_identities),
        "templated": format_templated_policies(given.templated_policies),
        "wrong": message,
        "unfit": _unfit(token),
    }
    return TemplateResponse("token_edit.html", lambda: context, 409 if message else 200)


@needs_acls
async def new(visit: PageRequest) -> Outcome:
    """Show the form for creating a token."""
    return await _form(visit, None, ACLToken())


@needs_acls
async def edit(visit: PageRequest) -> Outcome:
    """Show the form for editing a token."""
    token = await read_token(visit, visit.names[0])
    return await _form(visit, token, token)


async def save(visit: PageRequest, form: Form) -> Outcome:
    """Create a token, or update one unless it changed after the form was loaded."""
    token = await read_token(visit, visit.names[0]) if visit.names else None
    given = replace(
        token or ACLToken(local="local" in form),
        description=submitted_line(
            form, "description", token.description if token else ""
        ),
        policies=[
            ACLTokenPolicyLink(name=name) for name in selected_names(form, "policies")
        ],
        roles=[ACLTokenRoleLink(name=name) for name in selected_names(form, "roles")],
        service_identities=parse_service_identities(form.get("services")),
        node_identities=parse_node_identities(form.get("nodes"), visit.datacenter),
        templated_policies=parse_templated_policies(form.get("templated")),
    )
    if record_fingerprint(token) != form.get("began"):
        return await _form(visit, token, given, SAVE_CONFLICT)
    if unfit := _unfit(token):
        return await _form(visit, token, given, unfit)
    if ends := form.get("ends").strip():
        try:
            given = replace(given, expiration_ttl=parse_duration(ends))
        except DurationError:
            message = f'Invalid duration "{ends}": use a value such as 30m or 8h'
            return await _form(visit, token, given, message)
    if token is not None and token.secret_id.startswith("<"):
        given = replace(given, secret_id="")
    write = visit.write(
        "ACL.TokenSet",
        rule=WRITE,
        acl_token=replace(given, type="", rules=""),
        create=token is None,
    )
    done = await attempt(write)
    if done.error:
        return await _form(visit, token, given, done.error)
    made: ACLToken = done.value
    shown = "" if token else "1"  # reveal the secret of a new token
    return Redirect(visit.link("acls", "tokens", made.accessor_id, secret=shown))


async def _confirm_delete(visit: PageRequest) -> Outcome:
    """Show the confirmation page for deleting a token."""
    try:
        return (await _confirmation(visit)).render()
    except AclNotFoundError:
        return Redirect(visit.link("acls", "tokens"))


async def _confirmation(visit: PageRequest) -> DeleteConfirmation:
    token = await read_token(visit, visit.names[0])
    warnings: list[tuple[str, str]] = []
    if token.secret_id == visit.token:
        warnings.append(_OWN_TOKEN_WARNING)
    if await _is_last_management_token(visit, token):
        warnings.append(_LAST_TOKEN_WARNING)
    return DeleteConfirmation(
        TOKEN,
        token.accessor_id,
        token_label(token),
        record_fingerprint(token),
        ["Requests that use this token will be denied."],
        warnings=warnings,
    )


async def _is_last_management_token(visit: PageRequest, token: ACLToken) -> bool:
    """Return whether no other token can replace this one as a management token.

    A local token or one that expires is not a replacement.
    """
    managers = [*await list_tokens(visit, policy=MANAGEMENT_ID)]
    for role in await list_records(visit, ROLE, policy=MANAGEMENT_ID):
        managers += await list_tokens(visit, role=role.id)
    others = [one for one in managers if one.accessor_id != token.accessor_id]
    return len(others) < len(managers) and all(
        one.local or one.expiration_time for one in others
    )


async def to_tokens(visit: PageRequest) -> Outcome:
    """Redirect the UI's ``acls`` URL to the page that lists the ACL tokens."""
    return Redirect(visit.link("acls", "tokens"))


PAGES = (
    Page("acls", to_tokens, acl=NO_DATA),
    Page("acls/tokens", token_list, menu="ACLs", place=60, acl=ACL_READ),
    form_page("acls/tokens/create", new, save),
    Page("acls/tokens/{}", show_token, act=clone, acl=ACL_READ, write_acl=ACL_WRITE),
    form_page("acls/tokens/{}/edit", edit, save),
    delete_page(TOKEN, _confirmation, _confirm_delete),
)
