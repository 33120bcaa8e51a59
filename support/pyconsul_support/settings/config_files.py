"""Select the files to read in a configuration directory; warn about skipped files."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator

SUFFIXES = (".hcl", ".json", ".toml", ".yaml", ".yml")
"""Extensions of the files that are always read from a configuration directory.

Such a file must be valid. A file that is named explicitly can have any extension.
"""
LIKELY_SUFFIXES = ("", ".conf", ".cfg", ".config")
"""Extensions of the files that are read from a directory only if they are valid.

An invalid file with such an extension, for example a ``README``, is skipped.
"""
_BACKUPS = ("~", "#", ".bak", ".swp", ".tmp")


def walk(directory: str) -> Iterator[str]:
    """Yield the files below a directory in lexical order, except for backups."""
    for parent, below, names in os.walk(directory):
        below.sort()
        for name in sorted(names):
            if not name.endswith(_BACKUPS):
                yield os.path.join(parent, name)


def is_regular(path: str) -> bool:
    """Return whether a path has a configuration extension and is not a symlink."""
    return path.lower().endswith(SUFFIXES) and not os.path.islink(path)


def is_likely(path: str) -> bool:
    """Return whether a file's name suggests that it holds configuration."""
    suffix = os.path.splitext(path)[1].lower()
    return suffix in (*SUFFIXES, *LIKELY_SUFFIXES) and not _is_hidden(path)


def _is_hidden(path: str) -> bool:
    return os.path.basename(path).startswith(".")


def select(
    found: Iterable[str],
    is_required: Callable[[str], bool],
    is_valid: Callable[[str], bool],
    warn: Callable[[str], object],
) -> list[str]:
    """Choose which of the files ``found`` in a configuration directory to read.

    A file is always chosen if ``is_required(path)`` is true. Any other file must have a
    likely name, such as ``app.conf``, and ``is_valid(path)`` must be true. ``warn`` is
    called with a message for each skipped file, except for hidden files and duplicates.
    """
    paths = list(found)
    # A Kubernetes volume has each file twice: in a hidden directory, and as a link.
    seen = {os.path.realpath(path) for path in paths if is_required(path)}
    chosen: list[str] = []
    for path in paths:
        target = os.path.realpath(path)
        if is_required(path):
            chosen.append(path)
        elif target in seen or _is_hidden(path):
            continue
        elif os.path.islink(path):
            warn(f"{path}: skipped, because it is a link; pass it with -config")
        elif not is_likely(path):
            warn(f"{path}: skipped, because of its extension; pass it with -config")
        elif os.path.isfile(path) and is_valid(path):
            chosen.append(path)
        else:
            warn(
                f"{path}: skipped, because it is not valid configuration; "
                "pass it with -config to see the error"
            )
    return chosen
