"""Cautious guesses about secrets, for text that no schema describes.

A parser has no schema, a key can be misspelled, and a map can be free-form, so both the
name of a setting and the form of its value count. ``secrecy.py`` handles known keys.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from .redaction import HIDDEN

_KEYWORDS = ("true", "false", "yes", "no", "on", "off", "null", "none")
_LONGEST = 512
"""A longer text is hidden without a search, which would delay the event loop."""
_SECRET_BLOCK = r"(tokens?|headers?|password|^encrypt)$"
_SECRET_NAME = (
    rf"{_SECRET_BLOCK}|(secret|secretid|passwd|passphrase|credentials?|.key|jwt|auth"
    r"|authorization|url|body|args|command|handler|custom|env|headervalue)$"
)
_SECRET_WORD = r"token|secret|passw(or)?d|key_file|encrypt|auth"
_GENERATED = (
    r"[0-9a-fA-F]{4}-[0-9a-fA-F]{4}-[0-9a-fA-F]{4}"  # part of a UUID
    r"|(?=[A-Za-z]{0,64}[0-9])(?=[0-9]{0,64}[A-Za-z])[A-Za-z0-9]{16}"
)
_EMBEDDED = r"://[^/]*(@|/.|\?)|(?i:key|token|secret|password)\w{0,16} ?="
"""A URL with more than a host, as of a webhook, or a cloud auto-join credential."""


def is_secret_setting(path: Sequence[str]) -> bool:
    """Return whether the setting with these keys, outermost first, can be secret."""
    names = [re.sub(r"[-_]", "", key[-64:].lower()) for key in path]
    return any(re.search(_SECRET_NAME, name) for name in names[-1:]) or any(
        re.search(_SECRET_BLOCK, name) for name in names[:-1]
    )


def is_secret_entry(key: str) -> bool:
    """Return whether a response hides the value of this key of a free-form map."""
    name = key.lower()
    # A response shows a URL without its secrets, and "env" is a common label.
    is_named = is_secret_setting([name]) and not name.endswith(("url", "env"))
    return is_named or bool(re.search(_SECRET_WORD, name))


def quotable(text: str, path: Sequence[str] = ()) -> str:
    """Return a key, or a value of the setting ``path``, unless it can be secret."""
    if text.lower() in _KEYWORDS:
        return text
    if len(text) > _LONGEST:
        return HIDDEN
    is_secret = is_secret_setting(path) or re.search(f"{_GENERATED}|{_EMBEDDED}", text)
    return HIDDEN if is_secret else text


def quotable_public(text: str) -> str:
    """Return a value of a key that is not secret, unless a secret was put there."""
    is_path = len(text) <= _LONGEST and re.search(r"^[/.~]|\\|\.[a-z]{2,5}$", text)
    if is_path and not re.search(_EMBEDDED, text):
        return quotable_path(text)
    return quotable(text)


def quotable_path(path: str) -> str:
    """Return the path of an unreadable file, unless it can be the secret itself."""
    # Directories often have generated names. Base64 has slashes too, but no dot.
    is_text = "\n" in path or "-----BEGIN " in path
    is_base64 = re.fullmatch(r"[A-Za-z0-9+/]{22,}={1,2}", path)
    if is_text or is_base64:
        return HIDDEN
    return path if re.search(r"[/\\]|\.[a-z]{2,5}$", path) else quotable(path)
