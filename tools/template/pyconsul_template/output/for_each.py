"""Track the files of a ``for_each`` template, to remove those of deleted items."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path, PurePosixPath

from msgspec.structs import replace

from pyconsul_support.platform.links.trusted import read_bytes
from pyconsul_support.platform.paths import can_store
from pyconsul_template.errors import RejectedOutputError
from pyconsul_template.output.files import (
    check_inside,
    commit,
    final_path,
    real_path,
    stage,
)
from pyconsul_template.settings.plans import (
    Target,
    TemplatePlan,
    TemplateSource,
    fixed_directory,
)

RECORD_BYTES_MAX = 16 * 1024 * 1024


def obsolete_files(
    plan: TemplatePlan, target: Target, names: frozenset[Path], ledger: Ledger
) -> list[Target]:
    """Return the files of deleted items; raises ``OutputError`` if too many are."""
    check_inside(target.path, real_path(ledger.directory), target.root)
    known = ledger.known()
    if reason := _rejection_reason(plan, len(known), len(names)):
        text = f"{target.path}: {reason}; the files were not updated"
        is_blank = not names and plan.output_rules.on_empty == "fail"
        raise RejectedOutputError(text, is_blank=is_blank)
    obsolete = sorted(known - names)
    for path in obsolete:
        check_inside(path, real_path(path.parent), ledger.directory)
    return [ledger.target_of(target, path) for path in obsolete]


def _rejection_reason(plan: TemplatePlan, before: int, after: int) -> str:
    """Return an error message if a ``for_each`` template has lost too many items.

    ``before`` and ``after`` are the previous and the new number of items. The
    ``on_empty`` and ``min_ratio`` settings in ``plan`` determine how far the number can
    drop. Returns ``""`` if the new number is acceptable.
    """
    shape = plan.output_rules
    if before and not after and shape.on_empty != "render":
        return "for_each: there are no items left"
    if after < before * shape.min_ratio:
        return f"for_each: {after} items instead of {before} are less than min_ratio"
    return ""


class Ledger:
    """A hidden file that lists the files that a ``for_each`` template has generated.

    It is stored in their directory, and lets the tool remove obsolete files after a
    restart.
    """

    def __init__(self, source: TemplateSource) -> None:
        """Compute the ledger's path; the file is read on first use."""
        self.directory = fixed_directory(source.pattern)
        named = f"{source.path or source.contents}\0{source.pattern}"
        digest = hashlib.sha256(named.encode("utf-8", "surrogateescape")).hexdigest()
        self.path = self.directory / f".pyconsul-template-{digest[:12]}"
        self._known: frozenset[Path] | None = None

    def target_of(self, pattern: Target, path: Path) -> Target:
        """Return the destination of one item."""
        return replace(pattern, path=path, root=self.directory)

    def known(self) -> frozenset[Path]:
        """Return the files that the ``for_each`` template generated earlier.

        Their names are read from a hidden file in the output directory. The result is
        empty if that file cannot be read.
        """
        if self._known is None:
            try:
                text = os.fsdecode(read_bytes(self.path, RECORD_BYTES_MAX))
            except OSError:
                text = ""
            # Ignore paths outside the directory, so that a modified ledger cannot
            # delete other files.
            names = (PurePosixPath(line) for line in text.splitlines())
            self._known = frozenset(
                self.directory / name
                for name in names
                if name.parts and ".." not in name.parts and not name.is_absolute()
                if can_store(str(name))
            )
        return self._known

    def writable(self, pattern: Target, names: frozenset[Path]) -> frozenset[Path]:
        """Return ``names`` without the new ones that a link leads outside."""
        root = real_path(self.directory)
        return names.difference(
            path
            for path in names - self.known()
            if not final_path(self.target_of(pattern, path)).is_relative_to(root)
        )

    def save(self, files: frozenset[Path]) -> None:
        """Replace the list with ``files``; raises ``OutputError``."""
        if files == self.known():
            return
        names = sorted(path.relative_to(self.directory).as_posix() for path in files)
        text = "".join(f"{name}\n" for name in names)
        commit(stage(Target(path=self.path, mode=0o600), os.fsencode(text)))
        self._known = files
