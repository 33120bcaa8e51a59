"""The UI's cookies: the ACL token, the CSRF token and the colour theme.

The ACL token cookie has no ``Path``, so the browser scopes it to the directory of the
URL that set it, even behind a reverse proxy. Browsers ignore the port, so any program
that serves that directory under the same host name also receives the token. Only a
separate host name prevents that. An opaque cookie could be replayed just as well, and
would break logins behind a load balancer.

The CSRF cookie has ``Path=/`` because forms can post outside their directory. All
cookies are ``HttpOnly`` and ``SameSite=Strict``.
"""

from __future__ import annotations

from urllib.parse import quote, unquote

from pyconsul.http.routing import Request, header_line

TOKEN = "consul-ui-token"
FORM = "consul-ui-form"
THEME = "consul-ui-theme"
SSO_PENDING = "consul-ui-sso-pending"
"""The auth method, client nonce and next page of an unfinished single sign-on."""
SSO_SESSION = "consul-ui-sso"
"""The accessor ID of the token that single sign-on created, which logout deletes."""

_YEAR_S = 365 * 86400


def cookies(request: Request) -> dict[str, list[str]]:
    """Return a map from each cookie name in the request to its values.

    A name can have several values. Browsers send the cookie with the most specific path
    first.
    """
    values: dict[str, list[str]] = {}
    given = request.header(b"cookie")
    for part in given.split(";") if given else ():
        name, _, value = part.strip().partition("=")
        values.setdefault(name, []).append(unquote(value))
    return values


def cookie(request: Request, name: str) -> str:
    """Return the value of a cookie, or ``""`` if it is not set."""
    return next(iter(cookies(request).get(name, ())), "")


def set_cookie(request: Request, name: str, value: str) -> bytes:
    """Return a ``Set-Cookie`` header line. An empty value deletes the cookie."""
    line = f"{name}={quote(value)}; HttpOnly; SameSite=Strict"
    if name == FORM:
        line += "; Path=/"
    if not value:
        line += "; Max-Age=0"
    elif name == THEME:
        line += f"; Max-Age={_YEAR_S}"
    # Single sign-on uses links, which send no ``Origin``.
    is_sso = name != FORM and request.method != "POST"
    if request.header(b"referer" if is_sso else b"origin").startswith("https:"):
        line += "; Secure"
    return header_line("Set-Cookie", line)
