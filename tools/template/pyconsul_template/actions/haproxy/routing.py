"""Find the backends that a changed map names, but that HAProxy lacks."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Sequence, Set
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pyconsul_template.actions.haproxy.connection import Worker
from pyconsul_template.actions.haproxy.diff import backend_texts, has_sections
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.included import all_files, all_paths
from pyconsul_template.actions.haproxy.verification import read_files

_NAME_VALUE = re.compile(rb"^[ \t]*+([^#\s]\S*+)[ \t]++([\w.:-]++)[ \t\r]*+$", re.M)
_DIRECT_RULE = re.compile(
    rb"\s*+use_backend\s++([\w.:-]*+)%\[(?:(?!%\[)\S)*"
    rb",map(?:_[a-z]++)?\(([^\s,()]++)[^\s()]*+\)\]([\w.:-]*+)(?!\S)"
)
"""A rule whose backend is a map's value, between a literal prefix and suffix."""
_KEY_ACL = re.compile(rb"\s*+acl\s++(\S++)\s++\S++\s++-m\s++found\s*+$")
_ASSIGNMENT = re.compile(rb"^[ \t]*+http-request set-var\(([\w.]++)\) ++(\S++)", re.M)


class Values(NamedTuple):
    """The values of a changed map that have the syntax of a backend's name."""

    old: Set[bytes] = frozenset()
    added: Set[bytes] = frozenset()


class Missing(NamedTuple):
    """The added values of a map that name no backend."""

    now: Set[bytes] = frozenset()
    after_reload: Set[bytes] = frozenset()
    removed: Set[bytes] = frozenset()
    """The previous values that name no backend either."""
    configurations: Set[Path] = frozenset()
    """The related files that are known to be configurations."""


def map_values(old: bytes, new: bytes) -> Values:
    """Compare two versions of a map."""
    before, after = ({m[2] for m in _NAME_VALUE.finditer(each)} for each in (old, new))
    return Values(before, after - before)


def without_missing(old: bytes, new: bytes, missing: Missing) -> bytes:
    """Return ``new`` with the previous entry, or none, for each missing backend."""
    previous: dict[bytes, bytes] = {}
    for entry in _NAME_VALUE.finditer(old):
        if entry[2] not in missing.removed and entry[2] not in missing.after_reload:
            previous.setdefault(entry[1], entry[0] + b"\n")
    lines: list[bytes] = []
    restored: set[bytes] = set()
    for line in new.splitlines(keepends=True):
        entry = _NAME_VALUE.match(line)
        if entry and entry[2] in missing.after_reload:
            lines.append(previous.pop(entry[1], b""))
            restored.add(lines[-1])
        elif line not in restored:
            lines.append(line)
    return b"".join(lines)


async def find_missing(
    worker: Worker, path: Path, values: Values, related: Sequence[Path]
) -> Missing:
    """Look for the added values of the map ``path`` in HAProxy and its files."""
    running, loaded, paths = set[bytes](), b"", list[Path]()
    with suppress(ReloadRequiredError):  # A stopped HAProxy will start on the files.
        running = {*(await worker.send(["show backend"])).encode().split(b"\n")}
        loaded, paths = await all_files(worker) or b"", await all_paths(worker)
    files = {each: file.content for each, file in (await read_files(related)).items()}
    missing = await asyncio.to_thread(compare, path, values, running, files, loaded)
    included = await asyncio.to_thread(included_files, related, paths)
    return missing._replace(configurations={*missing.configurations, *included})


def included_files(related: Sequence[Path], loaded: Sequence[Path]) -> set[Path]:
    """Return the files that are among the ``loaded`` ones, or could join them."""
    files = {os.path.realpath(each) for each in loaded}
    directories = {os.path.realpath(each.parent) for each in loaded}
    return {
        each
        for each in related
        if os.path.realpath(each) in files
        # HAProxy loads only the .cfg files of a directory.
        or (each.suffix == ".cfg" and os.path.realpath(each.parent) in directories)
    }


def compare(
    path: Path,
    values: Values,
    running: set[bytes],
    files: dict[Path, bytes],
    loaded: bytes = b"",
) -> Missing:
    """Compare a map's values with the ``running`` backends and the written ones.

    ``files`` are those of related templates, and ``loaded`` is the text of HAProxy's.
    """
    configurations = {each: text for each, text in files.items() if has_sections(text)}
    text = b"\n".join((*configurations.values(), loaded))
    if not (affixes := _affixes(os.fsencode(path.name), text)):
        return Missing()
    written = running | {name.encode("latin-1") for name in backend_texts(text)}

    def is_in(backends: set[bytes], value: bytes) -> bool:
        return any(prefix + value + suffix in backends for prefix, suffix in affixes)

    return Missing(
        {value for value in values.added if not is_in(running, value)},
        {value for value in values.added if not is_in(written, value)},
        {value for value in values.old if running and not is_in(written, value)},
        {*configurations},
    )


def _affixes(name: bytes, configuration: bytes) -> set[tuple[bytes, bytes]]:
    """Return the text around the values of a map that only selects backends.

    Any other use needs every entry, whether or not its value is a backend.
    """
    names_map = re.compile(rb"(?<![^\s/@(])%b(?![^\s,)])" % re.escape(name)).search
    affixes: set[tuple[bytes, bytes]] = set()
    text = configuration.translate(None, b"\"'")
    for found in _ASSIGNMENT.finditer(text):
        if names_map(found[2]):
            variable = rb"(?<!-)var\(%b(?:,[^\s)]*+)?\)" % re.escape(found[1])
            parts = re.split(variable, text.replace(found[0], b""))
            if parts[1:] and not any(found[1] in part for part in parts):
                text = found[2].join(parts)
    others, acls = list[bytes](), set[bytes]()
    for whole in text.split(b"\n"):
        line = re.split(rb"(?:^|\s)#", whole)[0] if b"#" in whole else whole
        if not (name in line and names_map(line)):
            others.append(line)
        elif (rule := _DIRECT_RULE.match(line)) and names_map(rule[2]):
            affixes.add((rule[1], rule[3]))
        elif acl := _KEY_ACL.match(line):
            acls.add(acl[1])
        else:
            return set()
    # A test for the key can guard the map's own rules, but nothing else.
    words = b" ".join(others).replace(b"!", b" ").replace(b"|", b" ").split()
    return affixes if acls.isdisjoint(words) else set()
