"""Expand a directory of templates into one template block per file."""

from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Sequence
from pathlib import Path, PurePosixPath

from pyconsul_support.limits import Limit
from pyconsul_support.platform.paths import with_slashes
from pyconsul_template.errors import ConfigError
from pyconsul_template.settings.plans import DirectoryPlan
from pyconsul_template.settings.schema import TemplateBlock

FILES_MAX = Limit(10_000, "template_folder_files")
"""Files in a directory of templates; more make the configuration invalid."""
SUFFIXES = frozenset((".j2", ".jinja", ".jinja2", ".ctmpl", ".tmpl", ".tpl"))
"""Template suffixes, which are removed from the destination file names."""
_MARK = re.compile(r"\{\{\s*(\w+)\s*\}\}")


def is_directory(block: TemplateBlock) -> bool:
    """Return whether the block's source is a directory."""
    return bool(block.source) and os.path.isdir(block.source)


def list_templates(path: Path, exclude: Sequence[str]) -> frozenset[str]:
    """Return the relative paths under a directory, except hidden and excluded files."""
    paths: set[str] = set()
    for directory, subdirectories, names in os.walk(path):
        subdirectories[:] = [
            name for name in subdirectories if not name.startswith(".")
        ]
        for name in names:
            relative = with_slashes(
                os.path.relpath(os.path.join(directory, name), path)
            )
            if name.startswith(".") or any(
                fnmatch.fnmatchcase(tried, with_slashes(pattern))
                for pattern in exclude
                for tried in (relative, name)
            ):
                continue
            paths.add(relative)
            if len(paths) > FILES_MAX:
                raise ConfigError(f"{path}: over {FILES_MAX} files")
    return frozenset(paths)


def expand(
    where: str, block: TemplateBlock
) -> tuple[DirectoryPlan, list[TemplateBlock]]:
    """Expand a block whose source is a directory into one template block per file.

    Returns the directory's settings and the new blocks, in lexical order.
    ``destination`` is a directory or a pattern. A pattern can use the placeholders
    ``path``, ``folder``, ``name``, ``stem`` and ``suffix`` in double braces. They refer
    to the file's name after a template suffix such as ``.ctmpl`` is removed. Raises
    ``ConfigError`` if the block is invalid.
    """
    if block.for_each:
        raise ConfigError(f"{where}: for_each needs a file, but source is a directory")
    if not block.destination:
        raise ConfigError(f"{where}: destination is missing")
    path = Path(block.source)
    names = list_templates(path, block.exclude)
    plan = DirectoryPlan(path=path, exclude=tuple(block.exclude), found=names)
    blocks: list[TemplateBlock] = []
    made: dict[str, str] = {}
    for relative in sorted(names):
        destination = _destination(where, block.destination, relative)
        other = made.setdefault(os.path.normpath(destination), relative)
        if other != relative:
            raise ConfigError(f"{where}: {other} and {relative} are both {destination}")
        source = str(path / relative)
        blocks.append(block.with_changes(source=source, destination=destination))
    return plan, blocks


def _destination(where: str, pattern: str, relative: str) -> str:
    path = PurePosixPath(relative)
    if path.suffix.lower() in SUFFIXES and path.stem:
        path = path.with_suffix("")
    values = {
        "path": str(path),
        "folder": str(path.parent),
        "name": path.name,
        "stem": path.stem,
        "suffix": path.suffix,
    }
    if "{{" not in pattern:
        return os.path.join(pattern, values["path"])

    def value(match: re.Match[str]) -> str:
        if match[1] not in values:
            raise ConfigError(
                f"{where}: destination: {match[0]} is not one of {[*values]}"
            )
        return values[match[1]]

    return _MARK.sub(value, pattern)
