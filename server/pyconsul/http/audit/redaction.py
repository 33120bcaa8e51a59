"""Convert the parts of a request to text that contains no ACL secret.

A secret ID looks like any other UUID, and a client agent cannot tell them apart. Where
users confuse the two or paste free text, every UUID is therefore cut to its first eight
digits. That still identifies the object, and it leaves 90 random bits of a secret.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from urllib.parse import quote

from pyconsul.http.routing import Query, Request
from pyconsul_client.limits import Limit

HIDDEN = "<hidden>"
PATH_MAX = Limit(2048, "audit_path_chars")
"""Characters of a URL path in an audit event; a longer path ends in `...`."""
VALUE_MAX = Limit(256, "audit_value_chars")
"""Characters of a header or query parameter in an audit event; a longer value is cut
and ends in `...`.
"""
PARAMETERS_MAX = Limit(32, "audit_parameters")
"""Query parameters in an audit event; the others are replaced by `...`."""

_UUID = re.compile(r"([0-9a-fA-F]{8})-[0-9a-fA-F]{4}-[0-9a-fA-F-]{0,22}")
"""Also matches a UUID whose end was cut off."""
_SECRET_NAME = re.compile(r"token|secret|passw", re.IGNORECASE)
_INLINE_TOKEN = re.compile(r"(token=)[^&\s]+", re.IGNORECASE)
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
    """Return the request's path and query, percent-encoded and without secrets.

    ``secret`` is the request's own token. It must be empty unless the token is valid,
    because a client could otherwise hide any text. ``is_secret`` returns whether this
    agent knows a UUID as a secret ID.
    """
    path, route = request.path, request.route
    if PATH_MAX.is_below(len(path)):
        path = path[:PATH_MAX] + "..."
    if route is not None and route.v1 and not path.startswith("/v1/acl/"):
        # Here a UUID is the name of a key, session or service.
        path = _redact(path, secret, is_secret)
    else:
        path = _redact(_SECRET_ARGUMENT.sub(rf"\1{HIDDEN}", path), secret)
    query = _query(request.query, secret, is_secret) if request.query else ""
    return f"{_encode(path)}?{query}" if query else _encode(path)


@lru_cache(maxsize=1024)
def _header(value: bytes, secret: str) -> str:
    return _redact(_cut(value.decode("utf-8", "replace")), secret)


def header(request: Request, name: bytes, secret: str) -> str:
    """Return a request header's value without secrets."""
    return _header(request.headers.get(name, b"")[: VALUE_MAX + 1], secret)


def _query(query: Query, secret: str, is_secret: Callable[[str], bool]) -> str:
    parts: list[str] = []
    for name in query.names():
        if name == "token":
            continue
        shown, is_hidden = _parameter(name[: VALUE_MAX + 1], secret)
        for value in query.all(name):
            if PARAMETERS_MAX.is_full(len(parts)):
                return "&".join([*parts, "..."])
            if not value:
                parts.append(shown)
            elif is_hidden:
                parts.append(f"{shown}={HIDDEN}")
            else:
                test = is_secret if name in _SESSION_PARAMETERS else None
                text = _redact(_cut(value), secret, test)
                parts.append(f"{shown}={_encode(text)}")
    return "&".join(parts)


@lru_cache(maxsize=1024)
def _parameter(name: str, secret: str) -> tuple[str, bool]:
    """Return a parameter's name for the log, and whether to hide its value."""
    return _encode(_redact(_cut(name), secret)), bool(_SECRET_NAME.search(name))


def _redact(
    text: str, secret: str, is_secret: Callable[[str], bool] | None = None
) -> str:
    """Return ``text`` with ``secret`` hidden and with secret UUIDs shortened.

    ``is_secret`` decides which UUIDs are secret. If it is ``None``, all are shortened.
    """
    if len(secret) >= _MIN_SECRET_CHARS and secret != "anonymous":
        text = text.replace(secret, HIDDEN)
    if "=" in text:
        text = _INLINE_TOKEN.sub(rf"\1{HIDDEN}", text)
    if "-" not in text:
        return text

    def shown(found: re.Match[str]) -> str:
        is_safe = is_secret is not None and not is_secret(found[0])
        return found[0] if is_safe else f"{found[1]}-{HIDDEN}"

    return _UUID.sub(shown, text)


def _cut(text: str) -> str:
    return text[:VALUE_MAX] + "..." if VALUE_MAX.is_below(len(text)) else text


def _encode(text: str) -> str:
    if _PLAIN.fullmatch(text):
        return text
    return quote(text, safe="/:,@<>", errors="surrogateescape")
