"""Ansible's filters and tests for regular expressions."""

from __future__ import annotations

import re
from functools import partial
from typing import Any

from pyconsul_support.formats.pyregex import PythonRegex, compile_python
from pyconsul_template.data.records import Row


def _compiled(pattern: str, ignorecase: bool, multiline: bool) -> PythonRegex:
    flags = re.IGNORECASE if ignorecase else re.NOFLAG
    return compile_python(pattern, flags | re.MULTILINE if multiline else flags)


def regex_replace(
    value: Any,
    pattern: str = "",
    replacement: str = "",
    ignorecase: bool = False,
    multiline: bool = False,
    count: int = 0,
    mandatory_count: int = 0,
) -> str:
    r"""Replace matches; ``\1`` and ``\g<name>`` refer to capture groups."""
    compiled = _compiled(pattern, ignorecase, multiline)
    if mandatory_count:
        found = len([*compiled.matches(str(value))][: count or None])
        if found != mandatory_count:
            raise ValueError(f"expected {mandatory_count} matches, but found {found}")
    return compiled.replaced(str(value), replacement, count)


def regex_search(
    value: Any,
    pattern: str,
    *groups: str,
    ignorecase: bool = False,
    multiline: bool = False,
) -> str | list[str | None] | None:
    r"""Return the text of the first match, or ``None`` if there is no match.

    If ``groups`` such as ``'\1'`` are given, return a list of those groups instead.
    """
    compiled, text = _compiled(pattern, ignorecase, multiline), str(value)
    spans = next(compiled.matches(text), None)
    if spans is None:
        return None
    captures = [None if end < 0 else text[begin:end] for begin, end in spans]
    if not groups:
        return captures[0]
    names = (re.sub(r"^\\(?:g<(\w+)>|(\d+))$", r"\1\2", group) for group in groups)
    try:
        return [captures[int(n) if n.isdigit() else compiled.names[n]] for n in names]
    except LookupError:
        raise ValueError("no such group") from None


def regex_findall(
    value: Any, pattern: str, multiline: bool = False, ignorecase: bool = False
) -> list[Any]:
    """Return all matches or, if the pattern has groups, the groups of each match."""
    text = str(value)
    matches = _compiled(pattern, ignorecase, multiline).matches(text)
    found = ([text[begin:end] for begin, end in spans] for spans in matches)
    return [Row(texts[1:]) if len(texts) > 2 else texts[-1] for texts in found]


def regex_escape(value: Any, re_type: str = "python") -> str:
    """Escape the characters that are special in a regular expression."""
    if re_type == "python":
        return re.escape(str(value))
    if re_type != "posix_basic":
        raise ValueError("re_type must be python or posix_basic")
    return re.sub(r"[\[\].^$*\\]", r"\\\g<0>", str(value))


def regex(
    value: Any,
    pattern: str = "",
    ignorecase: bool = False,
    multiline: bool = False,
    match_type: str = "search",
) -> bool:
    """Return whether a pattern matches anywhere, at the start, or the whole text."""
    if match_type not in ("search", "match", "fullmatch"):
        raise ValueError("match_type must be search, match or fullmatch")
    if match_type == "fullmatch":
        pattern = rf"(?:{pattern})\Z"
    spans = next(_compiled(pattern, ignorecase, multiline).matches(str(value)), None)
    return spans is not None and (match_type == "search" or spans[0][0] == 0)


search = regex
match = partial(regex, match_type="match")
