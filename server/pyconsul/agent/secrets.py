"""Redaction of secrets in settings and URLs, based on their key names."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, cast

HIDDEN = "hidden"
_SETTING = re.compile(r'([^\s=]+)\s*=\s*("(?:\\.|[^"\\])*"?|(?:\\.|[^\s\\])*)')
_SECRET_WORDS = ("token", "secret", "password", "passwd", "key_file", "encrypt", "auth")
_PASSWORD = re.compile(r"(://[^\s/?#:@]*:)[^\s/?#]*@")
_PARAMETER = re.compile(r"([?&]([^\s=&]+)=)[^\s&#]+")


def hidden(value: Any, name: str = "") -> Any:
    """Return a copy of the configuration data ``value`` with its secrets redacted.

    Nested maps and lists are processed recursively. A value counts as a secret if the
    name of its key suggests one. ``name`` is the key under which ``value`` is stored.
    """
    if isinstance(value, Mapping):
        given = cast("Mapping[str, Any]", value)
        return {key: hidden(inner, key.lower()) for key, inner in given.items()}
    if isinstance(value, list | tuple):
        return [hidden(one, name) for one in cast("Sequence[Any]", value)]
    if value and (name == "body" or any(word in name for word in _SECRET_WORDS)):
        return HIDDEN
    return _hide_in_url(value) if isinstance(value, str) else value


def hide_password(text: str) -> str:
    """Mask the passwords in any URLs as Go does: ``http://user:***@host``."""
    return _PASSWORD.sub(r"\1***@", text) if "@" in text else text


def _hide_in_url(text: str) -> str:
    if "://" not in text:
        return text

    def shown(parameter: re.Match[str]) -> str:
        name = parameter[2].lower()
        hide = any(one in name for one in (*_SECRET_WORDS, "key"))
        return parameter[1] + HIDDEN if hide else parameter[0]

    return _PARAMETER.sub(shown, hide_password(text))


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
            shown = HIDDEN if is_secret else redact_join_entry(_hide_in_url(value))
            redacted.append(f"{flag}={shown}")
        else:
            redacted.append(redact_join_entry(_hide_in_url(argument)))
        hide_next = is_secret and not equals and not hide_next
    return redacted


def redact_join_entry(text: str) -> str:
    """Return a ``retry_join`` entry with its cloud auto-join credentials redacted."""
    if "provider=" not in text:
        return text

    def shown(setting: re.Match[str]) -> str:
        name = setting[1].lower()
        secret = any(one in name for one in (*_SECRET_WORDS, "key"))
        hide = secret and name not in ("tag_key", "label_key")
        return f"{setting[1]}=hidden" if hide else setting[0]

    return _SETTING.sub(shown, text)
