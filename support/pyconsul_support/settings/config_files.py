"""Select the files to read in a configuration directory; warn about skipped files."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator

SUFFIXES = (".hcl", ".json", ".toml", ".yaml", ".yml")
"""Extensions of the files that must be valid if they are in a directory.

A file with any other extension is read only if it is valid, unlike a ``README``.
"""
_BACKUP = (
    r"(?i)([~#]|\.(hcl|json|toml|ya?ml|conf|cfg)\.\d[\d._:T-]*"
    r"|\.(bak|backup|old|orig|save|sw[op]|tmp|rpm(new|orig|save)|(dpkg|ucf)-\w+)"
    r"[\d._:-]*)$"
)
"""Matches the copies that editors, package managers and operators leave behind."""


def walk(directory: str) -> Iterator[str]:
    """Yield the files below a directory in lexical order, except for backups."""
    visited = {os.path.realpath(directory)}
    for parent, below, names in os.walk(directory, followlinks=True):
        for name in sorted(below):
            below.remove(name)
            target = os.path.realpath(os.path.join(parent, name))
            # A Kubernetes volume links to its files in "..data", beside old versions.
            if not (name.startswith("..") or target in visited):
                visited.add(target)
                below.append(name)
        for name in sorted(names):
            if not re.search(_BACKUP, name):
                yield os.path.join(parent, name)


def must_be_valid(path: str) -> bool:
    """Return whether a path has a configuration extension and is no editor's lock."""
    is_lock = is_hidden(path) and os.path.islink(path)
    return path.lower().endswith(SUFFIXES) and not is_lock


def is_hidden(path: str) -> bool:
    """Return whether a file's name begins with a dot."""
    return os.path.basename(path).startswith(".")


def select(
    found: Iterable[str],
    is_required: Callable[[str], bool],
    is_valid: Callable[[str], bool],
    warn: Callable[[str], object],
) -> list[str]:
    """Choose which of the files ``found`` in a configuration directory to read.

    A file is chosen if ``is_required(path)`` is true, or if it is not hidden and
    ``is_valid(path)`` is true. A file with several names is chosen once. ``warn`` is
    called with a message for each invalid file.
    """
    chosen: dict[str, str] = {}
    for path in found:
        if (target := os.path.realpath(path)) in chosen:
            continue
        if is_required(path):
            chosen[target] = path
        elif is_hidden(path):
            continue
        elif os.path.isfile(path) and is_valid(path):
            chosen[target] = path
        else:
            warn(
                f"{path}: skipped, because it is not valid configuration; "
                "pass it with -config to see the error"
            )
    return list(chosen.values())
