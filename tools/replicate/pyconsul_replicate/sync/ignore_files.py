"""Apply ``.gitignore`` files where Git cannot, as in an archive or an image."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from functools import cache, partial

from .git import PROBE
from .snapshot import lineage


def would_ignore(paths: Collection[str], suffixes: Collection[str]) -> set[str]:
    """Return the absolute paths that a ``.gitignore`` in any of their parents matches.

    The result is that of ``Checkout.would_ignore``, except that an inner file cannot
    cancel an outer file's rule. That only keeps more keys. Raises OSError.
    """
    rules_of = cache(partial(_read_rules, suffixes=suffixes))
    return {
        path
        for path in paths
        for parent in lineage(os.path.dirname(path))
        if (matches := rules_of(parent)) and matches(path[len(parent) + 1 :])
    }


def _read_rules(
    directory: str, suffixes: Collection[str]
) -> Callable[[str], bool] | None:
    lines = _lines(f"{directory}/.gitignore")
    # `git archive` leaves these files out.
    attributes = map(str.split, _lines(f"{directory}/.gitattributes"))
    lines += [words[0] for words in attributes if "export-ignore" in words[1:]]
    if not lines:
        return None
    from pathspec import GitIgnoreSpec

    probes = [PROBE + suffix for suffix in ("", *suffixes)]
    specific: list[str] = []
    for line in lines:
        try:
            if not any(map(GitIgnoreSpec.from_lines([line]).match_file, probes)):
                specific.append(line)
        except ValueError:
            continue  # Git also skips an invalid pattern.
    return GitIgnoreSpec.from_lines(specific).match_file


def _lines(path: str) -> list[str]:
    if not os.path.isfile(path):
        return []
    with open(path, encoding="utf-8-sig", errors="surrogateescape") as file:
        return file.read().splitlines()
