"""Find names that a file system without case might have merged. No I/O.

If a repository has ``App`` and ``app``, Windows stores one of them, perhaps with the
other's content. A sync would then overwrite one key and prune the other.
"""

from __future__ import annotations

from collections.abc import Iterable

from .snapshot import lineage


def spellings(names: Iterable[str]) -> dict[str, set[str]]:
    """Group paths and their parents by their form without case."""
    groups: dict[str, set[str]] = {}
    for name in names:
        for part in lineage(name):
            groups.setdefault(part.lower(), set()).add(part)
    return groups


def first_conflict(found: Iterable[str], expected: Iterable[str]) -> tuple[str, str]:
    """Return a found name and its other spelling in ``expected``, or two ``""``."""
    others = spellings(expected)
    for folded, names in sorted(spellings(found).items()):
        # A directory can be configured to keep both spellings.
        if missing := others.get(folded, set()) - names:
            return min(names), min(missing)
    return "", ""
