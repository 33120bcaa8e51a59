"""Auth methods: who vouches for logins, and what a login gives."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Mapping, Sequence
from typing import Any, cast

from msgspec.structs import replace

from pyconsul.acl.bindings import KINDS
from pyconsul.types.acl import (
    ACLAuthMethod,
    ACLAuthMethodDeleteRequest,
    ACLAuthMethodGetRequest,
    ACLAuthMethodListStub,
    ACLAuthMethodSetRequest,
    ACLBindingRule,
    ACLBindingRuleDeleteRequest,
    ACLBindingRuleListRequest,
    ACLBindingRuleSetRequest,
)
from pyconsul.types.durations import DurationError, format_duration, parse_duration
from pyconsul.ui.editors.acl_links import READ, WRITE, needs_acls
from pyconsul.ui.editors.acl_records import (
    DeleteConfirmation,
    called,
    named,
    tokens_with,
)
from pyconsul.ui.editors.common import CHANGED, attempt, mark
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.pages.config import written
from pyconsul.ui.tables import table

TYPES = ("jwt", "kubernetes")
_HIDDEN = "<hidden>"
_SECRETS = ("ServiceAccountJWT", "OIDCClientSecret")
"""Settings that the form hides; left as they are, they stay."""
_BEGINNING = {
    "JWKSURL": "https://sso.example/keys",
    "BoundIssuer": "https://sso.example/",
    "BoundAudiences": ["consul"],
    "ClaimMappings": {"team": "team"},
}


@needs_acls
async def view(visit: PageRequest) -> Outcome:
    """List the auth methods."""
    stubs: Sequence[ACLAuthMethodListStub] = await visit.read(
        "ACL.AuthMethodList", rule=READ
    )
    rules: Sequence[ACLBindingRule] = await visit.read(
        "ACL.BindingRuleList", ACLBindingRuleListRequest, rule=READ
    )

    def make() -> Mapping[str, Any]:
        shown = table(
            stubs,
            visit.query,
            names=lambda one: (one.name, one.display_name, one.description),
            sorts={"name": lambda one: one.name, "type": lambda one: one.type},
        )
        counts = {one.name: 0 for one in stubs}
        for rule in rules:
            counts[rule.auth_method] = counts.get(rule.auth_method, 0) + 1
        return {"table": shown, "counts": counts}

    return TemplateResponse("auth_methods.html", make)


async def _read(visit: PageRequest) -> ACLAuthMethod | None:
    found: ACLAuthMethod | None = await named(
        visit,
        "auth method",
        "ACL.AuthMethodRead",
        ACLAuthMethodGetRequest,
        "auth_method_name",
    )
    return found


async def _rules(visit: PageRequest, name: str) -> Sequence[ACLBindingRule]:
    found: Sequence[ACLBindingRule] = await visit.read(
        "ACL.BindingRuleList", ACLBindingRuleListRequest, rule=READ, auth_method=name
    )
    return found


def _began(one: ACLAuthMethod | None) -> str:
    """Return what a form begins with; the API has no check-and-set here."""
    return mark(one.modify_index) if one else ""


def _config_text(one: ACLAuthMethod) -> str:
    shown = {
        k: _HIDDEN if k in _SECRETS and v else v for k, v in (one.config or {}).items()
    }
    return written(shown)


def _length(nanoseconds: int) -> str:
    """Return a length of time as people write it: ``8h``."""
    text = format_duration(nanoseconds) if nanoseconds else ""
    for end in ("m0s", "h0m"):
        text = text[:-2] if text.endswith(end) else text
    return text


async def _form(
    visit: PageRequest,
    method: ACLAuthMethod | None,
    given: ACLAuthMethod,
    text: str,
    wrong: str = "",
    ttl: str = "",
) -> Outcome:
    context = {
        "method": method,
        "given": given,
        "text": text,
        "ttl": ttl or _length(given.max_token_ttl),
        "gone": visit.query.get("gone"),
        "began": _began(method),
        "rules": await _rules(visit, method.name) if method else (),
        "types": TYPES,
        "kinds": KINDS,
        "wrong": wrong,
    }
    return TemplateResponse("auth_method.html", lambda: context, 409 if wrong else 200)


@needs_acls
async def one_method(visit: PageRequest) -> Outcome:
    """Show an auth method in its form, with its binding rules."""
    method = await _read(visit)
    if method is None:
        # Who may not even read them is told so before writing anything.
        await visit.read("ACL.AuthMethodList", rule=READ)
        return await _form(visit, None, ACLAuthMethod(type="jwt"), written(_BEGINNING))
    return await _form(visit, method, method, _config_text(method))


async def save(visit: PageRequest, form: Form) -> Outcome:
    """Write an auth method, add a binding rule or delete one."""
    method = await _read(visit)
    if method is not None and "bind-type" in form:
        return await _add_rule(visit, method, form)
    if method is not None and "rule" in form:
        write = visit.write(
            "ACL.BindingRuleDelete",
            ACLBindingRuleDeleteRequest,
            rule=WRITE,
            binding_rule_id=form.get("rule"),
        )
        return await _done(visit, method, (await attempt(write)).refused)
    text, ttl = form.get("config"), form.get("ttl").strip()
    given = replace(
        method or ACLAuthMethod(name=form.get("name").strip(), type=form.get("type")),
        display_name=form.get("display").strip(),
        description=form.get("description").strip(),
        token_locality="global" if "global" in form else "local",
    )
    if _began(method) != form.get("began"):
        return await _form(visit, method, given, text, CHANGED, ttl)
    try:
        config: object = json.loads(text)
        if not isinstance(config, dict):
            raise ValueError("the settings have to stand between { and }")
        given = replace(
            given,
            config=_unhidden(cast("dict[str, Any]", config), method),
            max_token_ttl=parse_duration(ttl) if ttl else 0,
        )
    except DurationError:
        wrong = f'"{ttl}" is no length of time: write 30m or 8h'
        return await _form(visit, method, given, text, wrong, ttl)
    except (ValueError, RecursionError) as error:
        wrong = f"The settings are no JSON: {error}"
        return await _form(visit, method, given, text, wrong, ttl)
    write = visit.write(
        "ACL.AuthMethodSet", ACLAuthMethodSetRequest, rule=WRITE, auth_method=given
    )
    done = await attempt(write)
    if done.refused:
        return await _form(visit, method, given, text, done.refused, ttl)
    return Redirect(visit.link("acls", "auth-methods", given.name))


def _unhidden(config: dict[str, Any], method: ACLAuthMethod | None) -> dict[str, Any]:
    """Put secrets back that the form did not show."""
    held = (method and method.config) or {}
    return {k: held.get(k, v) if v == _HIDDEN else v for k, v in config.items()}


async def _add_rule(visit: PageRequest, method: ACLAuthMethod, form: Form) -> Outcome:
    rule = ACLBindingRule(
        auth_method=method.name,
        selector=form.get("selector").strip(),
        bind_type=form.get("bind-type"),
        bind_name=form.get("bind-name").strip(),
        description=form.get("rule-description").strip(),
    )
    write = visit.write(
        "ACL.BindingRuleSet", ACLBindingRuleSetRequest, rule=WRITE, binding_rule=rule
    )
    return await _done(visit, method, (await attempt(write)).refused)


async def _done(visit: PageRequest, method: ACLAuthMethod, refused: str) -> Outcome:
    if refused:
        return await _form(visit, method, method, _config_text(method), refused)
    return Redirect(visit.link("acls", "auth-methods", method.name) + "#gives")


@needs_acls
async def ask(visit: PageRequest) -> Outcome:
    """Ask before an auth method goes, and name what goes with it."""
    return (await _farewell(visit)).ask()


async def _farewell(visit: PageRequest) -> DeleteConfirmation:
    method = await _read(visit)
    assert method is not None
    rules = await _rules(visit, method.name)
    going = [f"binding rule: {one.bind_type} {one.bind_name}" for one in rules]
    going += [called(one) for one in await tokens_with(visit, auth_method=method.name)]
    lines = ["Nobody can log in by it any more."]
    lines += ["These go with it:"] if going else []
    back = ("acls", "auth-methods", method.name)
    return DeleteConfirmation(
        f"auth method “{method.name}”", back, _began(method), lines, going
    )


async def delete(visit: PageRequest, form: Form) -> Outcome:
    """Delete an auth method, if it is still the one that was shown."""

    def write() -> Awaitable[Any]:
        return visit.write(
            "ACL.AuthMethodDelete",
            ACLAuthMethodDeleteRequest,
            rule=WRITE,
            auth_method_name=visit.names[0],
        )

    return await (await _farewell(visit)).delete(visit, form, write)


PAGES = (
    Page("acls/auth-methods", view),
    # A method may be called "create", so the form of a new one has another place.
    Page("acls/new-auth-method", one_method, act=save, live=False),
    Page("acls/auth-methods/{}", one_method, act=save, live=False),
    Page("acls/auth-methods/{}/delete", ask, act=delete, live=False),
)
