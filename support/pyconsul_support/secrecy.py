"""Which part of a setting is secret, and how its value is shown without that part.

The schemas of the agent and the tools declare a ``Secrecy`` for their keys. Only a key
that no schema knows is left to the guesses in ``secret_values.py``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Any, cast

from .redaction import HIDDEN
from .secret_values import is_secret_entry, quotable, quotable_public

MASK = "hidden"
"""Replaces a secret in a response, as in Consul. An error has ``<hidden>`` instead."""


class Secrecy(Enum):
    """The secret part of a setting's value."""

    PUBLIC = "nothing"
    SECRET = "the whole value"
    URL = "the credentials and the values in the query"
    WEBHOOK = "everything but the scheme and the host"
    COMMAND = "everything but the program's name"
    JOIN = "the credentials and the command of a cloud auto-join entry"


Declared = Secrecy | Mapping[str, "Declared"] | None
"""The secrecy of a value and all its parts, or of each known key of a block.

``None`` stands for a free-form value. A key such as ``serviceid`` also matches
``service_id`` and ``ServiceID``.
"""

_URL = r"(?s)([A-Za-z][\w+.-]*://)?([^/?#]*)(.*)"
_URL_IN_TEXT = r"""://(?:[^\s"\\]|\\(?!")|"(?=[^\s"/]*@))*"""
"""A quote ends a URL, as in JSON, unless it is part of a password."""
_NESTED_CREDENTIALS = r"//[^/]*@"
_BARE_HOST = r"(\w+://)?[\w.-]*(:\d*)?/?"
_JOIN_SETTING = r'([^\s=]+)\s*=\s*("(?:\\.|[^"\\])*"?|(?:\\.|[^\s\\])*)|\S+'
_PROGRAM = r"""\s*(?:"([^"]*)"|'([^']*)'|([^\s;&|<>]*))"""
_ASSIGNMENTS = r"""(?:\s*\w+=(?:"[^"]*"|'[^']*'|\\.|[^\s"'\\`({])*(?=\s))*"""


def declared_for(block: Declared, key: str) -> Declared:
    """Return the secrecy of a block's ``key``, or ``None`` if it is not declared."""
    if not isinstance(block, Mapping):
        return block
    return block.get(key) or block.get(key.lower().replace("_", ""))


def redact(value: Any, declared: Declared) -> Any:
    """Return a copy of configuration data with its shape, but without its secrets."""
    if isinstance(value, Mapping):
        return {
            key: redact(inner, _secrecy_of(key, declared))
            for key, inner in cast("Mapping[str, Any]", value).items()
        }
    if isinstance(value, list | tuple):
        items = cast("Sequence[Any]", value)
        if declared is Secrecy.COMMAND and items and isinstance(items[0], str):
            return [redact(items[0], declared), *[MASK] * (len(items) - 1)]
        return [redact(item, declared) for item in items]
    if not value or (declared is not Secrecy.SECRET and not isinstance(value, str)):
        return value
    match declared:
        case Secrecy.SECRET:
            return MASK
        case Secrecy.URL | Secrecy.WEBHOOK:
            return redact_url(value, keeps_path=declared is Secrecy.URL)
        case Secrecy.COMMAND:
            program = program_name(value)
            return value if program == value else f"{program} {MASK}".lstrip()
        case Secrecy.JOIN:
            return redact_join_entry(value)
        case _:
            return redact_urls_in(value)


def _secrecy_of(key: str, block: Declared) -> Declared:
    if block is Secrecy.URL:  # A free-form block named "http" can have a password.
        return _guess(key) or block
    return declared_for(block, key) or _guess(key)


def _guess(key: str) -> Secrecy | None:
    if is_secret_entry(key):
        return Secrecy.SECRET
    return Secrecy.URL if key.lower() in ("http", "path", "url") else None


def quote_in_error(text: str, secrecy: Secrecy) -> str:
    """Return an invalid value of a known key, unless it can be secret.

    A value that was rejected can have its secret anywhere, so no part of it is shown.
    """
    if secrecy is Secrecy.PUBLIC:
        return quotable_public(text)
    is_address = secrecy not in (Secrecy.SECRET, Secrecy.COMMAND)
    return quotable(text) if is_address and re.fullmatch(_BARE_HOST, text) else HIDDEN


# -- commands


def program_name(command: str) -> str:
    """Return the first word of a command line after any variables, or ``""``."""
    variables = re.match(_ASSIGNMENTS, command)
    assert variables is not None
    word = re.match(_PROGRAM, command[variables.end() :])
    assert word is not None
    name = word[1] or word[2] or word[3] or ""
    return "" if "=" in name else name


# -- addresses


def redact_url(url: str, *, keeps_path: bool = True, keeps_query: bool = False) -> str:
    """Return a URL, which can be invalid, without its credentials and query values.

    As in Go, a password becomes ``***``. So does a user name without a password, which
    is usually an API key.
    """
    parts = re.fullmatch(_URL, url)
    assert parts is not None
    scheme, authority, rest = parts[1] or "", parts[2], parts[3]
    credentials, _, host = authority.rpartition("@")
    port = host.rpartition("]")[2].partition(":")[2]
    is_port_valid = not port or port.isdecimal()
    if "@" in rest and not (host and (is_port_valid if keeps_path else not port)):
        # An unescaped character in the password has ended the authority early.
        return scheme + MASK
    if credentials:
        user, _, password = credentials.partition(":")
        host = f"{user}:***@{host}" if password else f"***@{host}"
    if not keeps_path:
        return scheme + host + (f"/{MASK}" if rest.strip("/") else rest)
    path, mark, query = rest.partition("?")
    path = re.sub(_NESTED_CREDENTIALS, "//***@", path)  # It can be a list of URLs.
    if keeps_query:
        query = re.sub(_NESTED_CREDENTIALS, "//***@", query)
        return scheme + host + path + mark + query
    parameters = (one.partition("=") for one in query.split("&") if query)
    # A parameter without "=" counts as a value.
    shown = (f"{key}={MASK}" if one.strip("=") else MASK for key, _, one in parameters)
    return scheme + host + path + mark + "&".join(shown)


def redact_urls_in(text: str) -> str:
    """Hide the credentials and query values of all URLs in ``text``."""
    if "://" not in text:
        return text
    return re.sub(_URL_IN_TEXT, lambda url: redact_url(f"x{url[0]}")[1:], text)


def redact_join_entry(text: str) -> str:
    """Return a join address without the secrets of a cloud auto-join entry."""
    if "provider=" not in text:
        return text

    def shown(setting: re.Match[str]) -> str:
        if setting[1] is None:  # A stray word can be a part of a secret.
            return MASK
        name = setting[1].lower()
        if name == "command":
            program = program_name(setting[2].removeprefix('"').removesuffix('"'))
            return setting[0] if program == setting[2] else f'{name}="{program} ..."'
        is_secret = is_secret_entry(name) or "key" in name
        if is_secret and name not in ("tag_key", "label_key"):
            return f"{setting[1]}={MASK}"
        return redact_urls_in(setting[0])

    return re.sub(_JOIN_SETTING, shown, text)
