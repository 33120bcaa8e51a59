"""Log in with a token, log out, choose a colour scheme."""

from __future__ import annotations

from pyconsul.types.acl import ACLTokenGetRequest
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.ui.cookies import THEME, TOKEN
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.urls import tail


def _shown(following: str, wrong: str = "") -> TemplateResponse:
    context = {"next": following, "wrong": wrong}
    return TemplateResponse("log_in.html", lambda: context, 403 if wrong else 200)


async def view(visit: PageRequest) -> Outcome:
    """Show the form."""
    return _shown(visit.query.get("next"))


async def act(visit: PageRequest, form: Form) -> Outcome:
    """Keep a token or forget it, then go on to where the visitor came from."""
    following = Redirect("./" + tail(form.get("next").lstrip("/")))
    if "theme" in form:
        return Redirect(following.address, {THEME: form.get("theme")})
    token = form.get("token").strip()
    if not token:
        return Redirect(following.address, {TOKEN: ""})
    visit.token = token
    try:
        await visit.read(
            "ACL.TokenRead",
            ACLTokenGetRequest,
            token_id=token,
            token_id_type="secret",
        )
    except PermissionDeniedError:
        return _shown(form.get("next"), "The servers do not know this token.")
    except ConsulError as error:
        return _shown(form.get("next"), f"The token could not be checked: {error}.")
    return Redirect(following.address, {TOKEN: token})


async def colours(visit: PageRequest) -> Outcome:
    """Let one choose a colour scheme."""
    context = {"next": visit.query.get("next")}
    return TemplateResponse("colours.html", lambda: context)


PAGES = (
    Page("log-in.html", view, act=act, live=False),
    Page("colours.html", colours, act=act, live=False),
)
