"""Redaction of secrets in settings, URLs and command lines.

Users choose the names of HTTP headers and query parameters, so all of their values are
hidden. Only settings, whose names are ours, are recognized by name.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, cast

HIDDEN = "hidden"
_SETTING = re.compile(r'([^\s=]+)\s*=\s*("(?:\\.|[^"\\])*"?|(?:\\.|[^\s\\])*)|\S+')
_SECRET_WORDS = ("token", "secret", "password", "passwd", "key_file", "encrypt", "auth")
_PASSWORD = re.compile(r"(://[^\s/?#:@]*:)[^\s/?#]*@")
_USER = re.compile(r"://[^\s/?#:@]+@")
_URL_QUERY = re.compile(r"""(://[^\s?]*)(\?(?:[^\s"\\]|\\(?!"))*)?""")
_HIDDEN_BLOCKS = ("header", "headers", "body")
_URL_SETTINGS = ("http", "path", "url")


def redact_settings(value: Any, name: str = "") -> Any:
    """Return a copy of the configuration data ``value`` with its secrets redacted.

    Nested maps and lists are processed recursively. ``name`` is the key under which
    ``value`` is stored.
    """
    if isinstance(value, Mapping):
        given = cast("Mapping[str, Any]", value)
        return {
            key: redact_settings(inner, name if name in _HIDDEN_BLOCKS else key.lower())
            for key, inner in given.items()
        }
    if isinstance(value, list | tuple):
        return [redact_settings(item, name) for item in cast("Sequence[Any]", value)]
    if value and (
        name in _HIDDEN_BLOCKS or any(word in name for word in _SECRET_WORDS)
    ):
        return HIDDEN
    if not isinstance(value, str):
        return value
    if name in _URL_SETTINGS:  # The query extends to the end, even if it has spaces.
        base, mark, query = value.partition("?")
        return hide_in_urls(base) + _hide_values(mark + query)
    return hide_in_urls(value)


def hide_password(text: str) -> str:
    """Mask the passwords in any URLs as Go does: ``http://user:***@host``."""
    return _PASSWORD.sub(r"\1***@", text) if "@" in text else text


def hide_in_urls(text: str) -> str:
    """Hide the credentials and all query values of the URLs in ``text``."""
    if "://" not in text:
        return text
    # A user name without a password is usually an API key.
    text = _USER.sub("://***@", hide_password(text))
    return _URL_QUERY.sub(lambda url: url[1] + _hide_values(url[2] or ""), text)


def _hide_values(query: str) -> str:
    """Hide the values in ``?a=1&b``. A parameter without ``=`` counts as a value."""
    if len(query) <= 1:
        return query
    parameters = (parameter.partition("=") for parameter in query[1:].split("&"))
    return "?" + "&".join(
        f"{name}={HIDDEN}" if value.strip("=") else HIDDEN
        for name, _, value in parameters
    )


def redact_arguments(arguments: Sequence[str]) -> list[str]:
    """Return command-line arguments with the values of secret flags redacted.

    The ``-hcl`` flag can set any configuration key, so its whole value is redacted.
    """
    redacted: list[str] = []
    hide_next = False
    for argument in arguments:
        flag, equals, value = argument.partition("=")
        is_secret = flag.startswith("-") and any(
            word in flag for word in (*_SECRET_WORDS, "hcl")
        )
        if hide_next:
            redacted.append(HIDDEN)
        elif flag.startswith("-") and equals:
            shown = HIDDEN if is_secret else redact_join_entry(hide_in_urls(value))
            redacted.append(f"{flag}={shown}")
        else:
            redacted.append(redact_join_entry(hide_in_urls(argument)))
        hide_next = is_secret and not equals and not hide_next
    return redacted


def redact_join_entry(text: str) -> str:
    """Return a ``retry_join`` entry with its cloud auto-join credentials redacted."""
    if "provider=" not in text:
        return text

    def shown(setting: re.Match[str]) -> str:
        if setting[1] is None:  # A stray word can be a part of a secret.
            return HIDDEN
        name = setting[1].lower()
        secret = any(word in name for word in (*_SECRET_WORDS, "key"))
        hide = secret and name not in ("tag_key", "label_key")
        return f"{setting[1]}=hidden" if hide else setting[0]

    return _SETTING.sub(shown, text)
