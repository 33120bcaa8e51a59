"""Addresses of pages: relative to each other, so that they hold behind any proxy.

A path reaches the pages decoded, ``%2F`` and ``/`` alike. So a name is escaped twice
where that matters: slashes, percent signs and what a server would take out of a path.
Plain names, as Consul's own UI and people write them, stay as they are.
"""

from __future__ import annotations

from collections.abc import Mapping
from urllib.parse import quote, unquote, urlencode

_SAFE = "!$&'()*,;=:@-._~"


def segment(name: str) -> str:
    """Return a name as one part of a path; ``named`` is the way back."""
    inner = "".join(
        char
        if char.isprintable() and char not in "%/"
        else quote(char, safe="", errors="surrogateescape")
        for char in name
    )
    if inner.strip(".") == "":
        inner = inner.replace(".", "%2E") or "%"
    return quote(inner, safe=_SAFE, errors="surrogateescape")


def named(part: str) -> str:
    """Return the name that ``segment`` made a part of a path."""
    return "" if part == "%" else unquote(part, errors="surrogateescape")


def tail(name: str) -> str:
    """Return a name such as a key, whose slashes stay parts of the path."""
    first, *rest = name.split("/")
    parts = [segment(first) if first or rest else ""]
    for place, part in enumerate(rest, 1):
        is_last = place == len(rest)
        parts.append("" if is_last and not part else segment(part))
    return "/".join(parts)


def up(path: str) -> str:
    """Return the way from a page, given below the UI's path, to that path."""
    return "../" * path.count("/") or "./"


def query(values: Mapping[str, object]) -> str:
    """Return ``?a=b`` of all values that are not empty, ``?`` for none."""
    return "?" + urlencode({k: v for k, v in values.items() if v not in (None, "")})
