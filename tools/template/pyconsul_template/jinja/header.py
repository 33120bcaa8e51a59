"""Ansible's ``#jinja2:`` header, which sets a template's syntax in its first line."""

from __future__ import annotations

import ast
import re
from typing import Any

PREFIX = "#jinja2:"
_OPTIONS: dict[str, type] = {
    **dict.fromkeys(("trim_blocks", "lstrip_blocks", "keep_trailing_newline"), bool),
    **{
        f"{tag}_{side}_string": str
        for tag in ("block", "variable", "comment")
        for side in ("start", "end")
    },
    **dict.fromkeys(
        ("line_statement_prefix", "line_comment_prefix", "newline_sequence"), str
    ),
}
_SETTING = re.compile(r"""\s*(\w+)\s*:\s*('[^']*'|"[^"]*"|\w+)\s*(?:,|$)""")


def _hide_none(value: Any) -> Any:
    return "" if value is None else value


def header_options(text: str) -> dict[str, Any]:
    """Return the Jinja2 options of a template's header; raises ``ValueError``.

    A template with a header was written for Ansible, so it gets Ansible's defaults.
    """
    if not text.startswith(PREFIX):
        return {}
    options: dict[str, Any] = {"lstrip_blocks": False, "finalize": _hide_none}
    rest = text.partition("\n")[0].removeprefix(PREFIX).strip()
    while rest:
        if not (match := _SETTING.match(rest)):
            raise ValueError(f"{PREFIX} expected NAME: VALUE, but found {rest!r}")
        options[match[1]] = _value(*match.groups())
        rest = rest[match.end() :]
    return options


def _value(name: str, word: str) -> object:
    if name not in _OPTIONS:
        raise ValueError(f"{PREFIX} {name} is not one of {', '.join(_OPTIONS)}")
    if _OPTIONS[name] is bool:
        # Many public roles quote the value.
        if (word := word.strip("'\"").lower()) not in ("true", "false"):
            raise ValueError(f"{PREFIX} {name} must be True or False")
        return word == "true"
    try:
        value = ast.literal_eval(word)
    except ValueError, SyntaxError:
        value = None
    if not (value and isinstance(value, str)):
        raise ValueError(f"{PREFIX} {name} must be a quoted string that is not empty")
    return value
