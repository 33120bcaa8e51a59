"""Pages for logging in with a token, logging out and choosing a colour theme."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from pyconsul.acl.permissions import NO_DATA, authenticated
from pyconsul.types.acl import ACLAuthMethodListStub
from pyconsul.types.errors import ConsulError, PermissionDeniedError, is_acl_not_found
from pyconsul.ui.cookies import SSO_SESSION, THEME, TOKEN
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.urls import escape_path

_METHODS_TIMEOUT_S = 5


async def sso_methods(visit: PageRequest) -> list[ACLAuthMethodListStub]:
    """Return the auth methods that the login form offers for single sign-on."""
    # Without this list, the form still accepts tokens.
    try:
        async with asyncio.timeout(_METHODS_TIMEOUT_S):
            return await visit.read(
                "ACL.OIDCMethodList",
                datacenter=visit.options.datacenter,
                allow_stale=True,
                follow=False,
            )
    except (ConsulError, TimeoutError) as error:
        visit.missing.add("ACL.OIDCMethodList", error)
    return []


def next_address(page: str) -> str:
    """Return the URL of the page to show after a login; it cannot leave the UI."""
    return "./" + escape_path(page.lstrip("/"))


async def login_page(
    visit: PageRequest, next_page: str, message: str = "", status: int = 403
) -> TemplateResponse:
    """Return the login form, with ``message`` as the reason of a failed login."""
    methods = await sso_methods(visit)
    context = {"next": next_page, "wrong": message, "sso_methods": methods}
    return TemplateResponse("log_in.html", lambda: context, status if message else 200)


async def show(visit: PageRequest) -> Outcome:
    """Show the login form."""
    return await login_page(visit, visit.query.get("next"))


async def act(visit: PageRequest, form: Form) -> Outcome:
    """Handle the form that logs in, logs out or selects a colour theme.

    This sets or clears the token or theme cookie, and then redirects to the page that
    the user came from.
    """
    next_page = Redirect(next_address(form.get("next")))
    if "theme" in form:
        return Redirect(next_page.address, {THEME: form.get("theme")})
    token = form.get("token").strip()
    if not token:
        return await _log_out(visit, form.get("next"))
    visit.token = token
    try:
        await visit.read("ACL.TokenRead", token_id=token, token_id_type="secret")
    except PermissionDeniedError:
        return await login_page(visit, form.get("next"), "This token does not exist.")
    except ConsulError as error:
        return await login_page(
            visit, form.get("next"), f"The token could not be checked: {error}."
        )
    return Redirect(next_page.address, {TOKEN: token})


async def _log_out(visit: PageRequest, next_page: str) -> Outcome:
    """Clear the cookies, and delete the token if single sign-on created it."""
    if not (accessor_id := visit.cookie(SSO_SESSION)):
        return Redirect(next_address(next_page), {TOKEN: ""})
    cleared = {TOKEN: "", SSO_SESSION: ""}
    try:
        await _delete_token(visit, accessor_id)
    except ConsulError as error:
        visit.token, visit.logged_in = "", False
        message = (
            f"This browser is logged out, but the token {accessor_id} could not be "
            f"deleted: {error}. It stays valid until it expires or is deleted."
        )
        shown = await login_page(visit, next_page, message, 500)
        return replace(shown, cookies=cleared)
    return Redirect(next_address(next_page), cleared)


async def _delete_token(visit: PageRequest, accessor_id: str) -> None:
    try:
        response = await visit.read(
            "ACL.TokenRead", token_id=visit.token, token_id_type="secret"
        )
        # The user might have entered another token since then.
        if response.token is not None and response.token.accessor_id == accessor_id:
            await visit.write("ACL.Logout")
    except PermissionDeniedError as error:
        if not is_acl_not_found(error):  # The token might have expired.
            raise


async def colours(visit: PageRequest) -> Outcome:
    """Show the form for choosing a colour theme."""
    context = {"next": visit.query.get("next")}
    return TemplateResponse("colours.html", lambda: context)


PAGES = (
    Page(
        "log-in.html",
        show,
        act=act,
        live=False,
        acl=NO_DATA,
        write_acl=authenticated("the token to log in with"),
    ),
    Page(
        "colours.html",
        colours,
        act=act,
        live=False,
        acl=NO_DATA,
        write_acl=authenticated("the token to log in with"),
    ),
)
