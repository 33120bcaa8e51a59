"""Pages for ACL auth methods and their binding rules."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, cast

from msgspec.structs import replace

from pyconsul.acl.bindings import BIND_TYPES
from pyconsul.acl.kinds import AUTH_METHOD, BINDING_RULE
from pyconsul.acl.permissions import (
    ACL_READ,
)
from pyconsul.http.bodies.decoding import parse_json
from pyconsul.types.acl import (
    ACLAuthMethod,
    ACLAuthMethodListStub,
    ACLBindingRule,
    ACLTemplatedPolicyVariables,
)
from pyconsul.types.durations import DurationError, format_duration, parse_duration
from pyconsul.ui.editors.acl_links import needs_acls
from pyconsul.ui.editors.acl_records import (
    DeleteConfirmation,
    delete_page,
    delete_record,
    form_page,
    list_records,
    list_tokens,
    read_record,
    token_label,
    write_record,
)
from pyconsul.ui.editors.common import SAVE_CONFLICT, attempt, fingerprint_of
from pyconsul.ui.editors.fidelity import submitted_line
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.pages.config import format_json
from pyconsul.ui.tables import table

TYPES = ("jwt", "kubernetes", "oidc", "aws-iam")
_HIDDEN = "<hidden>"
_SECRETS = ("ServiceAccountJWT", "OIDCClientSecret")
"""Secret auth method settings, which the edit form shows as ``<hidden>``. Saving keeps
the stored value unless the user replaces that placeholder.
"""
_EXAMPLE_CONFIG = {
    "JWKSURL": "https://sso.example/keys",
    "BoundIssuer": "https://sso.example/",
    "BoundAudiences": ["consul"],
    "ClaimMappings": {"team": "team"},
}


@needs_acls
async def auth_methods(visit: PageRequest) -> Outcome:
    """List the auth methods."""
    stubs: Sequence[ACLAuthMethodListStub] = await list_records(visit, AUTH_METHOD)
    rules: Sequence[ACLBindingRule] = await list_records(visit, BINDING_RULE)

    def make() -> Mapping[str, Any]:
        shown = table(
            stubs,
            visit.query,
            names=lambda method: (method.name, method.display_name, method.description),
            sorts={
                "name": lambda method: method.name,
                "type": lambda method: method.type,
            },
        )
        counts = {method.name: 0 for method in stubs}
        for rule in rules:
            counts[rule.auth_method] = counts.get(rule.auth_method, 0) + 1
        return {"table": shown, "counts": counts}

    return TemplateResponse("auth_methods.html", make)


def _fingerprint(method: ACLAuthMethod | None) -> str:
    """Return a hash of an auth method's current version, to detect concurrent edits."""
    return fingerprint_of(method.modify_index) if method else ""


def _config_text(method: ACLAuthMethod) -> str:
    shown = {
        k: _HIDDEN if k in _SECRETS and v else v
        for k, v in (method.config or {}).items()
    }
    return format_json(shown)


def _short_duration(nanoseconds: int) -> str:
    """Format a duration without trailing zero units, so ``8h0m0s`` becomes ``8h``."""
    text = format_duration(nanoseconds) if nanoseconds else ""
    for end in ("m0s", "h0m"):
        text = text[:-2] if text.endswith(end) else text
    return text


async def _form(
    visit: PageRequest,
    method: ACLAuthMethod | None,
    given: ACLAuthMethod,
    text: str,
    message: str = "",
    ttl: str = "",
) -> Outcome:
    context = {
        "method": method,
        "given": given,
        "text": text,
        "ttl": ttl or _short_duration(given.max_token_ttl),
        "gone": visit.query.get("gone"),
        "began": _fingerprint(method),
        "rules": await list_records(visit, BINDING_RULE, auth_method=method.name)
        if method
        else (),
        "types": TYPES,
        "kinds": BIND_TYPES,
        "wrong": message,
    }
    return TemplateResponse(
        "auth_method.html", lambda: context, 409 if message else 200
    )


@needs_acls
async def edit_method(visit: PageRequest) -> Outcome:
    """Show an auth method's edit form and its binding rules."""
    method: ACLAuthMethod | None = await read_record(visit, AUTH_METHOD)
    if method is None:
        # Report a missing ACL permission before the user fills in the form.
        await list_records(visit, AUTH_METHOD)
        return await _form(
            visit, None, ACLAuthMethod(type="jwt"), format_json(_EXAMPLE_CONFIG)
        )
    return await _form(visit, method, method, _config_text(method))


async def save(visit: PageRequest, form: Form) -> Outcome:
    """Save an auth method, or add or delete one of its binding rules."""
    method: ACLAuthMethod | None = await read_record(visit, AUTH_METHOD)
    if method is not None and "bind-type" in form:
        return await _add_rule(visit, method, form)
    if method is not None and "rule" in form:
        write = delete_record(visit, BINDING_RULE, form.get("rule"))
        return await _done(visit, method, (await attempt(write)).error)
    text, ttl = form.get("config"), form.get("ttl").strip()
    given = replace(
        method or ACLAuthMethod(name=form.get("name").strip(), type=form.get("type")),
        display_name=submitted_line(
            form, "display", method.display_name if method else ""
        ),
        description=submitted_line(
            form, "description", method.description if method else ""
        ),
        token_locality="global" if "global" in form else "local",
    )
    if _fingerprint(method) != form.get("began"):
        return await _form(visit, method, given, text, SAVE_CONFLICT, ttl)
    try:
        config: object = parse_json(text.encode())
        if not isinstance(config, dict):
            raise ValueError("expected a JSON object")
        given = replace(
            given,
            config=_restore_secrets(cast("dict[str, Any]", config), method),
            max_token_ttl=parse_duration(ttl) if ttl else 0,
        )
    except DurationError:
        message = f'Invalid duration "{ttl}": use a value such as 30m or 8h'
        return await _form(visit, method, given, text, message, ttl)
    except (ValueError, RecursionError) as error:
        message = f"The configuration is not valid JSON: {error}"
        return await _form(visit, method, given, text, message, ttl)
    write = write_record(visit, AUTH_METHOD, given)
    done = await attempt(write)
    if done.error:
        return await _form(visit, method, given, text, done.error, ttl)
    return Redirect(visit.link("acls", "auth-methods", given.name))


def _restore_secrets(
    config: dict[str, Any], method: ACLAuthMethod | None
) -> dict[str, Any]:
    """Replace masked values in a submitted configuration with the stored secrets."""
    held = (method and method.config) or {}
    return {k: held.get(k, v) if v == _HIDDEN else v for k, v in config.items()}


async def _add_rule(visit: PageRequest, method: ACLAuthMethod, form: Form) -> Outcome:
    rule = ACLBindingRule(
        auth_method=method.name,
        selector=form.get("selector").strip(),
        bind_type=form.get("bind-type"),
        bind_name=form.get("bind-name").strip(),
        bind_vars=ACLTemplatedPolicyVariables(name=form.get("bind-variable").strip()),
        description=form.get("rule-description").strip(),
    )
    write = write_record(visit, BINDING_RULE, rule)
    return await _done(visit, method, (await attempt(write)).error)


async def _done(visit: PageRequest, method: ACLAuthMethod, refused: str) -> Outcome:
    if refused:
        return await _form(visit, method, method, _config_text(method), refused)
    return Redirect(visit.link("acls", "auth-methods", method.name) + "#gives")


async def _confirmation(visit: PageRequest) -> DeleteConfirmation:
    method: ACLAuthMethod = await read_record(visit, AUTH_METHOD)
    rules = await list_records(visit, BINDING_RULE, auth_method=method.name)
    affected = [f"binding rule: {rule.bind_type} {rule.bind_name}" for rule in rules]
    affected += [
        token_label(token)
        for token in await list_tokens(visit, auth_method=method.name)
    ]
    lines = ["Logins with this auth method will no longer work."]
    lines += (
        ["These binding rules and tokens will also be deleted:"] if affected else []
    )
    return DeleteConfirmation(
        AUTH_METHOD, method.name, method.name, _fingerprint(method), lines, affected
    )


PAGES = (
    Page("acls/auth-methods", auth_methods, acl=ACL_READ),
    # An auth method can be named "create", so the create form has a separate path.
    form_page("acls/new-auth-method", edit_method, save),
    form_page("acls/auth-methods/{}", edit_method, save),
    delete_page(AUTH_METHOD, _confirmation),
)
