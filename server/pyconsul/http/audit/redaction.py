"""Remove ACL secrets from a request's URL and headers for the audit log.

A secret ID looks like any other UUID, so a client agent cannot recognize it. Users
might send one by mistake, for example in place of an accessor ID or in free text. In
those parts of a request, every UUID is cut to its first eight digits. Eight digits
still identify an object, and 90 random bits of a secret stay hidden.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from urllib.parse import quote

from pyconsul.http.app import QUERY_NAMES_MAX
from pyconsul.http.routing import Query, Request
from pyconsul_support.bounded import memoize
from pyconsul_support.limits import Limit

HIDDEN = "<hidden>"
PATH_MAX = Limit(2048, "audit_path_chars")
"""Characters of a URL path in an audit event; a longer path ends in `...`."""
VALUE_MAX = Limit(256, "audit_value_chars")
"""Characters of a header or query parameter in an audit event; a longer value is cut
and ends in `...`.
"""
PARAMETERS_MAX = Limit(32, "audit_parameters")
"""Query parameters in an audit event; further values of a repeated parameter are
replaced by `...`.

The first value of each parameter is always shown, because it decides what a write does.
"""

_UUID = re.compile(r"([0-9a-fA-F]{8})-[0-9a-fA-F]{4}-[0-9a-fA-F-]{0,22}")
"""Also matches a UUID whose end was cut off."""
_SECRET_NAME = re.compile(r"token|secret|passw|^q$", re.IGNORECASE)
"""``q`` is the web UI's search term, which can be part of a secret KV value."""
_INLINE_TOKEN = re.compile(r"(token=)[^&\s]+", re.IGNORECASE)
_TOKEN_IN_PATH = re.compile(r"((?:[?&;]|%3F)token=)[^&\s/]+", re.IGNORECASE)
"""Matches a query string that was encoded into the path by mistake.

Elsewhere, ``token=`` is part of a name, which the event must show.
"""
_SECRET_ARGUMENT = re.compile(
    r"(/acl/+(?:info|clone|destroy|token(?!/+(?:self$|[0-9a-f]{8}-)))/+)[^/].*",
    re.IGNORECASE | re.DOTALL,
)
"""Matches the secret ID that a legacy ACL route takes, and anything but an accessor ID
in a token route.
"""
_PLAIN = re.compile(r"[\w/.~-]*", re.ASCII)
_SESSION_PARAMETERS = ("acquire", "release")
_MIN_SECRET_CHARS = 8
"""A shorter secret, such as ``root``, would match ordinary words in paths."""


def endpoint(request: Request, secret: str, is_secret: Callable[[str], bool]) -> str:
    """Return the request's path and query for the audit log, with secrets removed.

    The result is percent-encoded. Every occurrence of ``secret``, the request's ACL
    token, is hidden. Pass ``""`` if the token is invalid, because a client could
    otherwise hide any text by sending it as its token. ``is_secret`` is a function that
    returns whether a UUID is a known secret ID.
    """
    path, route = request.path, request.route
    if PATH_MAX.is_below(len(path)):
        path = path[:PATH_MAX] + "..."
    if route is not None and route.v1 and not path.startswith("/v1/acl/"):
        # Here a UUID is the name of a key, session or service.
        path = _redact(path, secret, is_secret, _TOKEN_IN_PATH)
    else:
        path = _redact(_SECRET_ARGUMENT.sub(rf"\1{HIDDEN}", path), secret)
    query = _query(request.query, secret, is_secret) if request.query else ""
    return f"{_encode(path)}?{query}" if query else _encode(path)


@memoize()
def _header(value: bytes, secret: str) -> str:
    return _redact(_cut(value.decode("utf-8", "replace")), secret)


def header(request: Request, name: bytes, secret: str) -> str:
    """Return the value of the request header ``name`` for the audit log.

    ``secret``, the request's ACL token, is hidden in the value, and UUIDs are
    shortened.
    """
    return _header(request.headers.get(name, b"")[: VALUE_MAX + 1], secret)


def _query(query: Query, secret: str, is_secret: Callable[[str], bool]) -> str:
    parts: list[str] = []
    is_complete = len(query) <= QUERY_NAMES_MAX  # Otherwise the request is rejected.
    for name in query.names()[:QUERY_NAMES_MAX]:
        if name == "token":
            continue
        shown, is_hidden = _parameter(name[: VALUE_MAX + 1], secret)
        for position, value in enumerate(query.all(name)):
            if position and PARAMETERS_MAX.is_full(len(parts)):
                is_complete = False
                break
            if not value:
                parts.append(shown)
            elif is_hidden:
                parts.append(f"{shown}={HIDDEN}")
            else:
                test = is_secret if name in _SESSION_PARAMETERS else None
                text = _redact(_cut(value), secret, test)
                parts.append(f"{shown}={_encode(text)}")
    return "&".join(parts if is_complete else [*parts, "..."])


@memoize()
def _parameter(name: str, secret: str) -> tuple[str, bool]:
    """Return a query parameter's name for the audit log, and whether to hide its value.

    ``secret`` is the request's ACL token, which is hidden if it occurs in the name.
    """
    return _encode(_redact(_cut(name), secret)), bool(_SECRET_NAME.search(name))


def _redact(
    text: str,
    secret: str,
    is_secret: Callable[[str], bool] | None = None,
    inline_token: re.Pattern[str] = _INLINE_TOKEN,
) -> str:
    """Return ``text`` with ``secret`` hidden and with secret UUIDs shortened.

    ``is_secret`` decides which UUIDs are secret. If it is ``None``, all are shortened.
    """
    if len(secret) >= _MIN_SECRET_CHARS and secret != "anonymous":
        text = text.replace(secret, HIDDEN)
    if "=" in text:
        text = inline_token.sub(rf"\1{HIDDEN}", text)
    if "-" not in text:
        return text

    def shown(match: re.Match[str]) -> str:
        is_safe = is_secret is not None and not is_secret(match[0])
        return match[0] if is_safe else f"{match[1]}-{HIDDEN}"

    return _UUID.sub(shown, text)


def _cut(text: str) -> str:
    return text[:VALUE_MAX] + "..." if VALUE_MAX.is_below(len(text)) else text


def _encode(text: str) -> str:
    if _PLAIN.fullmatch(text):
        return text
    return quote(text, safe="/:,@<>", errors="surrogateescape")
