"""Pages for single sign-on with an ``oidc`` auth method.

``sso.html`` sends the browser to the provider, which sends it to ``oidc/callback``.
That page only continues to ``sso.html``, because a request that comes from another site
has no ``SameSite=Strict`` cookies, and because the token's cookie must be set from the
UI's root directory.
"""

from __future__ import annotations

import re
from secrets import token_urlsafe
from urllib.parse import parse_qsl, urlencode, urljoin

from pyconsul.acl.permissions import NO_DATA, public
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.ui.cookies import SSO_PENDING, SSO_SESSION, TOKEN
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.pages.log_in import login_page, next_address
from pyconsul.ui.urls import SSO_CALLBACK, query

_ROOT = re.compile(r"\./|(\.\./)+")
_RESULT = ("code", "state", "iss", "error", "error_description")


async def sso(visit: PageRequest) -> Outcome:
    """Start a login, or finish it with the provider's response."""
    is_start = "method" in visit.query
    pending = dict(parse_qsl(visit.cookie(SSO_PENDING)))
    next_page = visit.query.get("next") if is_start else pending.get("next", "")
    try:
        return await (_start(visit) if is_start else _finish(visit, pending))
    except ConsulError as error:
        is_unbound = type(error) is PermissionDeniedError
        reason = "no binding rule matches your account" if is_unbound else error
        message = f"Single sign-on failed: {reason}."
        return await login_page(visit, next_page, message, 403 if is_unbound else 400)


async def _start(visit: PageRequest) -> Outcome:
    # Behind a reverse proxy, only the browser knows the UI's URL. The link gives the
    # way from the referring page to the UI's root.
    root = visit.query.get("root")
    if not (_ROOT.fullmatch(root) and re.match(r"https?://", visit.referrer)):
        raise ConsulError("the browser sent no Referer header; use a link on this page")
    try:
        redirect_uri = urljoin(visit.referrer, root + SSO_CALLBACK)
    except ValueError:
        raise ConsulError("the Referer header is not a URL") from None
    pending = {
        "method": visit.query.get("method"),
        "nonce": token_urlsafe(24),
        "next": visit.query.get("next"),
    }
    url = await visit.write(
        "ACL.OIDCAuthURL",
        auth_method=pending["method"],
        redirect_uri=redirect_uri,
        client_nonce=pending["nonce"],
    )
    return Redirect(url, {SSO_PENDING: urlencode(pending)})


async def _finish(visit: PageRequest, pending: dict[str, str]) -> Outcome:
    if not pending.get("nonce"):
        raise ConsulError("this browser has not started a login")
    if error := visit.query.get("error"):
        detail = visit.query.get("error_description") or error
        raise ConsulError(f"the provider reports: {detail[:500]}")
    token = await visit.write(
        "ACL.OIDCCallback",
        auth_method=pending.get("method", ""),
        state=visit.query.get("state"),
        code=visit.query.get("code"),
        iss=visit.query.get("iss"),
        client_nonce=pending["nonce"],
    )
    cookies = {TOKEN: token.secret_id, SSO_SESSION: token.accessor_id, SSO_PENDING: ""}
    return Redirect(next_address(pending.get("next", "")), cookies)


async def callback(visit: PageRequest) -> Outcome:
    """Show a page that passes the provider's response on to ``sso.html``."""
    result = query({name: visit.query.get(name) for name in _RESULT})
    return TemplateResponse("sso.html", lambda: {"target": f"../sso.html{result}"})


PAGES = (
    Page("sso.html", sso, live=False, acl=public("the provider checks the user")),
    Page(SSO_CALLBACK, callback, live=False, acl=NO_DATA),
)
