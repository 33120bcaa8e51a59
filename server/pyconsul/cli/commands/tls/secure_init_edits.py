"""Change single settings in generated files, and keep the operator's other edits."""

from __future__ import annotations

import json
import os
import re
import shlex
from collections.abc import Callable, Iterable

_STRING = rb'"(?:[^"\\\n]|\\.)*"'
_STRING_OR_PROSE = re.compile(
    _STRING + rb"|#.*|//.*|/\*(?s:.*?)\*/|<<-?(\w+)\s(?s:.*?)^[ \t]*\1\r?$", re.M
)
_BOOTSTRAPS_ALONE = re.compile(rb'\bbootstrap_expect"?\s*=\s*(?:1\b|"1")')
_FEDERATES = re.compile(
    rb'\bretry_join_wan"?\s*=|\benable_mesh_gateway_wan_federation"?\s*=\s*"?true'
)
_EXPORT = re.compile(
    r"""^[ \t]*export[ \t]+(\w+)=((?:'[^']*'|"[^"\\]*"|[^\s'";\\])+)""", re.M
)


def _code(config: bytes) -> bytes:
    """Return the HCL text with spaces in place of comments and heredocs."""
    return _STRING_OR_PROSE.sub(
        lambda found: found[0] if found[0][:1] == b'"' else b" " * len(found[0]), config
    )


def _find_list(config: bytes, key: str) -> re.Match[bytes] | None:
    pattern = rb'\b%s"?\s*=\s*\[((?:\s*%s(?:\s*,)?)*)\s*\]' % (key.encode(), _STRING)
    return re.search(pattern, _code(config))


def listed(config: bytes, key: str) -> list[bytes] | None:
    """Return the quoted entries of the list ``key``, or ``None`` if it is absent."""
    found = _find_list(config, key)
    return re.findall(_STRING, found[1]) if found else None


def with_wan_joins(config: bytes) -> bytes:
    """Add an empty ``retry_join_wan``, unless the file already sets up federation."""
    if _FEDERATES.search(_code(config)):
        return config
    return config.removesuffix(b"\n") + b"\nretry_join_wan = []\n"


def with_entries(config: bytes, key: str, entries: Iterable[str]) -> bytes:
    """Append the missing entries to the list ``key``, if the file has that list."""
    for entry in entries:
        quoted, found = json.dumps(entry).encode(), _find_list(config, key)
        if found and quoted not in found[1]:
            form = {b'"': b", %s", b",": b" %s,", b"": b"%s"}[found[1][-1:]]
            config = config[: found.end(1)] + form % quoted + config[found.end(1) :]
    return config


def without_entries(config: bytes, key: str, entries: Iterable[str]) -> bytes:
    """Remove entries from the list ``key``, and keep the comments around them."""
    for entry in entries:
        quoted = json.dumps(entry).encode()
        item = re.compile(rb"%s(\s*),?" % re.escape(quoted))
        while (whole := _find_list(config, key)) and (
            found := item.search(whole.string, *whole.span(1))
        ):
            before, after = config[: found.start()], config[found.end() :]
            between = config[found.start(1) : found.end(1)]
            if not found[0].endswith(b","):
                before = before.removesuffix(b", ")
            config = before + between + after.removeprefix(b" ")
    return config


def without_bootstrap(config: bytes) -> bytes:
    """Remove ``bootstrap_expect = 1``, with which an empty server elects itself."""
    while found := _BOOTSTRAPS_ALONE.search(_code(config)):
        is_quoted = found[0].startswith(b'bootstrap_expect"')
        config = config[: found.start() - is_quoted] + config[found.end() :]
    return config


def with_exports(script: bytes, change: Callable[[str, str], str]) -> bytes:
    """Replace the value of each exported variable with ``change(name, value)``."""

    def replace(found: re.Match[str]) -> str:
        old = "".join(shlex.split(found[2]))
        new = change(found[1], old)
        if new == old:
            return found[0]
        return found[0].removesuffix(found[2]) + shlex.quote(new)

    return os.fsencode(_EXPORT.sub(replace, os.fsdecode(script)))
