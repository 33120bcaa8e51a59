"""Decide from its name whether a file is synced, and which keys it can set."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Sequence

from pyconsul_support.platform.paths import with_slashes

from ..model import compile_patterns
from .documents import PROPERTIES, SUFFIXES
from .snapshot import lineage

_HIDDEN = re.compile(
    r"(?:^|/)(?:\.[^/]*|[^/]*~|#[^/]*#|~\$[^/]*|Thumbs\.db|desktop\.ini|__MACOSX)(?:/|$)"
)
"""Hidden files, and the names that only editors and file managers use."""
_BACKUP = re.compile(
    r"(?:\.(?:bak|orig|rej|sw[op]|save|rpm(?:new|save)|dpkg-(?:old|new|dist))"
    r"|___jb_(?:tmp|old)___|_(?:BACKUP|BASE|LOCAL|REMOTE)_\d+\.\w+)\Z",
    re.IGNORECASE,
)
"""The copies that editors, patch, package managers and merge tools leave behind."""
_VIM_PROBES = frozenset(str(4913 + 123 * attempt) for attempt in range(4))
"""The empty files with which Vim tests whether it can write to a directory."""
_ANCHOR = re.compile(r"\A(?:\.?/)+")
_INVALID_PART = re.compile(r"(?:^|/)\.{0,2}(?:/|\Z)|[\ud800-\udfff]")
_CHOICE = re.compile(r"\{([^{}]*,[^{}]*)\}|(?:\A|(?<=/))\*\*/")
_VARIANTS_MAX = 256


def _variants(pattern: str) -> list[str]:
    """Return a glob and its forms for each ``{a,b}`` and each empty ``**/``."""
    found = [pattern]
    for text in [] if pattern.startswith("re:") else found:
        for match in _CHOICE.finditer(text):
            for part in (match[1] or "").split(","):
                variant = text[: match.start()] + part + text[match.end() :]
                if variant and variant not in found:
                    found.append(variant)
        if len(found) > _VARIANTS_MAX:
            raise ValueError(f'"{pattern}" has too many alternatives; split it')
    return found


def is_valid_key(key: str) -> bool:
    """Return whether a key is UTF-8, and has no empty, ``.`` or ``..`` part."""
    return _INVALID_PART.search(key) is None


class Selection:
    """The options that map files to keys. All paths and keys are relative."""

    def __init__(
        self,
        *,
        expand: bool = False,
        expand_properties: bool = False,
        keep_suffix: bool = False,
        trim: bool = False,
        excludes: Sequence[str] = (),
        backups: bool = False,
        roots: Collection[str] = (),
    ) -> None:
        """Raise ValueError if one of the ``excludes`` patterns is invalid.

        ``roots`` are the names of the directory and the prefix, for ``check_excludes``.
        """
        self.trim = trim
        self.suffixes: tuple[str, ...] = SUFFIXES if expand else ()
        self.suffixes += (PROPERTIES,) if expand_properties else ()
        self._keep_suffix = keep_suffix
        self._backups = backups
        patterns = [
            _ANCHOR.sub("", variant)
            for pattern in excludes
            for variant in _variants(
                pattern if pattern.startswith("re:") else with_slashes(pattern)
            )
        ]
        roots = [with_slashes(root) for root in roots]
        starts = {_ANCHOR.sub("", f"{root.rstrip('/')}/") for root in roots} - {""}
        self._suspects = [
            (pattern, pattern.removeprefix(start), "are relative to DIR and PREFIX")
            for pattern in patterns
            for start in sorted(starts)
            if pattern.startswith(start)
        ] + [
            (pattern, f"re:.*(?:{pattern[3:]})", "match from the start of a path")
            for pattern in patterns
            if pattern.startswith("re:")
        ]
        """Patterns that might be mistakes, with their likely meaning and the rule."""
        self._matches = compile_patterns(patterns)
        # A pattern such as secrets.yaml protects that file's keys even if the file is
        # missing. A pattern such as *.yaml would protect every key, so it is left out.
        self._documents: list[tuple[Callable[[str], bool], str]] = [
            (matches, suffix)
            for pattern in patterns
            if (matches := compile_patterns([pattern])) and not keep_suffix
            for suffix in self.suffixes
            if not matches(f"\0{suffix}")
        ]

    def excludes(self, name: str) -> bool:
        """Return whether a pattern matches a path or key, or one of its parents."""
        matches = self._matches
        return matches is not None and any(
            matches(part) or matches(f"{part}/") for part in lineage(name)
        )

    def skips(self, name: str) -> bool:
        """Return whether a path is hidden or excluded."""
        return _HIDDEN.search(name) is not None or self.excludes(name)

    def leaves_alone(self, key: str) -> bool:
        """Return whether a hidden or excluded file could set a key."""
        return self.skips(key) or any(
            matches(stem + suffix)
            for matches, suffix in self._documents
            for stem in lineage(key)
        )

    def check_excludes(self, known: Collection[str], changed: Collection[str]) -> None:
        """Raise ValueError if a pattern misses a ``changed`` key by a likely mistake.

        A pattern that matches one of the ``known`` paths or keys is meant as written.
        """
        for pattern, likely, rule in self._suspects:
            written = Selection(excludes=[pattern])
            meant = Selection(expand=True, expand_properties=True, excludes=[likely])
            if any(map(meant.leaves_alone, changed)) and not any(
                map(written.excludes, known)
            ):
                raise ValueError(
                    f'"{pattern}" matches nothing; patterns {rule}; write "{likely}"'
                )

    def files_of(self, key: str) -> Iterator[str]:
        """Yield the names of the files that could set a key."""
        yield key
        for stem in lineage(key):
            if not self._keep_suffix:
                yield from (stem + suffix for suffix in self.suffixes)
            elif self.expands(stem):
                yield stem

    def is_backup(self, name: str, data: bytes | None = None) -> bool:
        """Return whether a file is a leftover, by its name or else by its ``data``."""
        if self._backups:
            return False
        if data is None:
            return _BACKUP.search(name) is not None
        return not data and name.rpartition("/")[2] in _VIM_PROBES

    def expands(self, name: str) -> bool:
        """Return whether each field of a file is a key."""
        return name.lower().endswith(self.suffixes)

    def key_of(self, name: str) -> str:
        """Return a file's key, or the key below which its fields are stored."""
        has_fields = self.expands(name) and not self._keep_suffix
        return name.rpartition(".")[0] if has_fields else name
