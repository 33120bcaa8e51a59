"""Change the files of one render together, or not at all.

Every new file is written and synced under a temporary name before the first one is
renamed, so a full disk changes nothing. If a step of the commit fails, the earlier
steps are undone. The renames are consecutive; only an ``atomic_dir`` also hides the
moment between them from readers.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from pyconsul_support.platform.links.trusted import open_trusted
from pyconsul_support.system import file_types
from pyconsul_template.actions.commands import Change
from pyconsul_template.data.result import Write
from pyconsul_template.errors import OutputError
from pyconsul_template.output import files
from pyconsul_template.settings.plans import Target, TemplatePlan

log = logging.getLogger("pyconsul_template")


class _Step(Struct):
    path: Path
    apply: Callable[[], None]
    undo: Callable[[], None]
    is_applied: bool = False


class FileTransaction:
    """File changes that are undone if the ``with`` block ends without a commit."""

    def __init__(self) -> None:
        self._steps: list[_Step] = []
        self._temporaries: list[files.TemporaryOutput] = []
        self._new_extra_files: list[_Step] = []
        self._unchanged: list[Target] = []
        self.extra_files: dict[Path, Path] = {}
        """The temporary file for each path that ``writeToFile`` replaces."""

    def __enter__(self) -> FileTransaction:
        return self

    def __exit__(self, *_: object) -> None:
        # Discard first, because undoing a step needs disk space.
        for temporary in self._temporaries:
            files.discard(temporary)
        for step in reversed(self._steps):
            if step.is_applied:
                try:
                    step.undo()
                except OutputError as error:
                    log.error("cannot restore the previous file: %s", error)

    def stage(self, target: Target, content: bytes, old: bytes | None) -> Path:
        """Write the replacement for ``target``, and return its temporary path.

        If ``content`` equals ``old``, the copy serves only for a check.
        """
        temporary = files.stage(target, content)
        self._temporaries.append(temporary)
        if content != old:
            apply = partial(files.commit, temporary)
            self._steps.append(_Step(target.path, apply, partial(_undo, target, old)))
        return temporary.temporary

    def keep(self, target: Target) -> None:
        """Make the commit correct the mode and owner of an unchanged file."""
        self._unchanged.append(target)

    def remove(self, target: Target, old: bytes) -> None:
        """Make the commit remove a file whose content is ``old``."""
        apply, undo = partial(files.remove, target), partial(_undo, target, old)
        self._steps.append(_Step(target.path, apply, undo))

    def stage_writes(self, plan: TemplatePlan, writes: Iterable[Write]) -> list[Change]:
        """Stage ``writeToFile`` calls, and return the changes that they will make."""
        in_place = plan.target is not None and plan.target.atomic == "never"
        changes: list[Change] = []
        for write in _merge(writes):
            target = Target(
                path=write.path,
                mode=write.mode,
                user_id=write.user,
                group_id=write.group,
                replaces_links=True,
                atomic="never" if in_place else "prefer",
            )
            if write.is_appended:
                if write.content or not file_types.exists(write.path):
                    self._append(target, write.content)
                    # No later rollback: other writers might have appended by then.
                    irreversible = replace(plan, rolls_back=False)
                    changes.append(Change(irreversible, target, lambda: None))
                else:
                    self.keep(target)
                continue
            old = files.read_current(target)
            if old == write.content:
                self.keep(target)
                continue
            self.extra_files[write.path] = self.stage(target, write.content, old)
            if old is None:
                self._new_extra_files.append(self._steps[-1])
            undo = partial(files.restore, target, old)
            changes.append(Change(plan, target, undo, old is None))
        return changes

    def _append(self, target: Target, content: bytes) -> None:
        """Append in place, because the file can be a log that has other writers."""
        size: int | None = None

        def apply() -> None:
            nonlocal size
            size = files.append(target, content)

        def undo() -> None:
            if size is not None:
                with (
                    files.file_errors(target.path),
                    open(target.path, "r+b", opener=open_trusted) as file,
                ):
                    file.truncate(size)

        self._steps.append(_Step(target.path, apply, undo))

    def expose_new_files(self) -> None:
        """Create the extra files that do not exist yet, for a ``check`` command.

        Otherwise, a configuration that refers to such a file could never pass.
        """
        self._apply(self._new_extra_files)
        self.extra_files |= {step.path: step.path for step in self._new_extra_files}

    def commit(self, last: Callable[[], object] = lambda: None) -> None:
        """Apply all changes and then call ``last``; raises ``OutputError``."""
        for target in self._unchanged:
            files.fix_attributes(target)
        self._apply(self._steps)
        last()
        self._steps.clear()

    @staticmethod
    def _apply(steps: Iterable[_Step]) -> None:
        for step in steps:
            if not step.is_applied:
                step.is_applied = True  # A step that fails can be half applied.
                step.apply()


def _undo(target: Target, old: bytes | None) -> None:
    if files.read_current(target) != old:
        files.restore(target, old)


def _size(path: Path) -> int:
    with files.file_errors(path):
        status = files.status_of(path)
    return status.st_size if status else 0


def _merge(writes: Iterable[Write]) -> list[Write]:
    """Combine the calls for each path into one write with the same result."""
    by_path: dict[Path, list[Write]] = {}
    for write in writes:
        by_path.setdefault(write.path, []).append(write)
    merged: list[Write] = []
    for path, calls in by_path.items():
        user = group = mode = None
        parts: list[bytes] = []
        is_appended = True
        for call in calls:
            user = user if call.user is None else call.user
            group = group if call.group is None else call.group
            mode = mode if call.mode is None else call.mode
            if call.only_if_empty and (any(parts) or (is_appended and _size(path))):
                continue
            if not call.is_appended:
                parts.clear()
                is_appended = False
            parts.append(call.content)
        merged.append(Write(path, user, group, mode, is_appended, b"".join(parts)))
    return merged
