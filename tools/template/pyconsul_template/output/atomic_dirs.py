"""The ``atomic_dir`` block, which replaces the files of several templates atomically.

The templates' latest output is collected in memory. Once it has stopped changing, all
files are written to a new directory. That directory is validated with the ``check``
command, and a symbolic link is switched to it. The block's command is then scheduled.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from pyconsul_support.platform.links.trusted import read_bytes
from pyconsul_template.actions.commands import Change, Commands
from pyconsul_template.actions.quiescence import Quiescence, Timers
from pyconsul_template.data.result import Output, RenderedFiles, Write
from pyconsul_template.errors import (
    CommandError,
    OutputError,
    RejectedOutputError,
    RunError,
)
from pyconsul_template.output import directory_swap as swapping
from pyconsul_template.output.directory_swap import FileContent, Swap
from pyconsul_template.output.files import real_path
from pyconsul_template.output.state import TemplateState
from pyconsul_template.output.transaction import FileTransaction
from pyconsul_template.settings.addresses import NO
from pyconsul_template.settings.plans import (
    AtomicDirPlan,
    Settings,
    TemplatePlan,
)

log = logging.getLogger("pyconsul_template")


class _FileSet(Struct):
    """The templates of one ``atomic_dir`` block, and their latest rendered files."""

    plan: AtomicDirPlan
    members: dict[int, TemplatePlan]
    quiet: Quiescence
    texts: dict[int, dict[str, FileContent]]
    """Each template's latest files, by path relative to the directory."""
    writes: dict[int, tuple[Write, ...]] = {}
    """Each template's ``writeToFile`` calls that wait for the next switch."""
    was_due: bool = False
    error: str = ""
    """Why the last switch failed."""


class AtomicDirs:
    """Collects the rendered files of each ``atomic_dir`` and installs them together.

    The files are written to a new directory, and a symbolic link is then pointed to it.
    Times are monotonic seconds.
    """

    def __init__(
        self, settings: Settings, states: Sequence[TemplateState], commands: Commands
    ) -> None:
        """Prepare to collect the rendered files of each ``atomic_dir`` block.

        ``states`` holds each template's status. ``commands`` supplies the environment
        variables for the commands that validate the files.
        """
        self._states = states
        self._commands = commands
        self._once = settings.once
        self._records_output = settings.render_visibility != NO
        self._sets: dict[str, _FileSet] = {}
        for swap in settings.atomic_dirs:
            plans = enumerate(settings.templates)
            members = {index: p for index, p in plans if p.atomic_dir == swap.name}
            quiet = Quiescence(members, swap.window_s)
            self._sets[swap.name] = _FileSet(swap, members, quiet, {})

    def plans(self) -> dict[str, TemplatePlan]:
        """Return the plan with the command of each ``atomic_dir``, by name."""
        return {name: _as_plan(own) for name, own in self._sets.items() if own.members}

    @property
    def lacks_directory(self) -> bool:
        """Whether a directory has not been installed yet."""
        return any(
            own.members and not (own.was_due or os.path.exists(own.plan.path))
            for own in self._sets.values()
        )

    def accept(self, output: Output, now: float) -> bool:
        """Buffer a template's rendered files until its ``atomic_dir`` is next updated.

        Returns ``False`` if the template does not belong to an ``atomic_dir``. If the
        output fails the ``on_empty`` or ``min_ratio`` check, the previous files are
        kept and ``RejectedOutputError`` is raised.
        """
        index, plan, made = output.index, output.plan, output.result
        target = plan.target
        if not plan.atomic_dir or target is None:
            return False
        if not made.outcome.complete:
            return True
        file_set = self._sets[plan.atomic_dir]
        files = (
            made.files
            if isinstance(made, RenderedFiles)
            else {target.path: made.content}
        )
        before = file_set.texts.get(index)
        live = None if before is not None else swapping.live_files(file_set.plan.path)
        contents: dict[str, FileContent] = {}
        for path, content in files.items():
            content = plan.output_rules.encoded(content)
            name = str(path.relative_to(file_set.plan.path))
            old = _old_bytes(name, before, live)
            if reason := plan.output_rules.rejection_reason(old, content):
                text = f"{path} was not updated: {reason}"
                raise RejectedOutputError(text, is_blank=not content.strip())
            contents[name] = FileContent(content, replace(target, path=path))
        count = len(before or ())
        if count and len(files) < count * plan.output_rules.min_ratio:
            text = f"{len(files)} files instead of {count} are less than min_ratio"
            text = f"{file_set.plan.path} was not updated: {text}"
            raise RejectedOutputError(text, is_blank=not files)
        if count and not files and plan.output_rules.on_empty != "render":
            text = f"{file_set.plan.path} was not updated: there are no items"
            raise RejectedOutputError(text, is_blank=True)
        file_set.writes[index] = output.writes
        if file_set.error:
            self._states[index].fail(file_set.error)
        if contents != before or output.writes or file_set.error:
            file_set.texts[index] = contents
            file_set.quiet.changed(now)
        if self._records_output:
            self._states[index].texts = {
                file.target.path: file.content for file in contents.values()
            }
        return True

    def retry(self, name: str, now: float) -> None:
        """Install the latest files of a directory again, after their rollback."""
        self._sets[name].quiet.changed(now)

    def next_timer(self, timers: Timers) -> float | None:
        """Return the earliest time at which an ``atomic_dir`` can be switched to new
        files.

        Returns ``None`` if no switch is scheduled.

        ``timers`` reports when each template's next render is due.
        """
        times = [
            at
            for file_set in self._sets.values()
            if file_set.was_due and (at := file_set.quiet.due_at(timers)) is not None
        ]
        return min(times, default=None)

    async def release(self, timers: Timers, now: float) -> list[Change]:
        """Install the new files of each ``atomic_dir`` whose output has stopped
        changing.

        Returns the changed files, so that the caller can schedule their commands.
        Raises ``RunError`` on a fatal failure.
        """
        changes: list[Change] = []
        for file_set in self._sets.values():
            at = file_set.quiet.due_at(timers)
            is_due = (
                self._once or not file_set.was_due or (at is not None and at <= now)
            )
            is_complete = len(file_set.texts) == len(file_set.members)
            if at is None or not (is_due and is_complete):
                continue
            file_set.quiet.done()
            try:
                with FileTransaction() as transaction:
                    changes += await self._switch(file_set, transaction)
            except (CommandError, OutputError) as error:
                self._failed(file_set, error)
            else:
                self._set_error(file_set, "")
                self._commands.rollbacks.rewritten(_as_plan(file_set))
            file_set.was_due = os.path.exists(file_set.plan.path)  # noqa: ASYNC240
        return changes

    def _failed(self, file_set: _FileSet, error: CommandError | OutputError) -> None:
        is_check = isinstance(error, CommandError)
        prefix = f"{file_set.plan.path} was not updated: check " if is_check else ""
        reason, states = f"{prefix}{error}", (self._states[i] for i in file_set.members)
        is_fatal = not is_check and any(state.is_fatal(error) for state in states)
        self._set_error(file_set, reason)
        if is_fatal or self._once:
            raise RunError(reason) from error
        log.error("%s", reason)

    def _set_error(self, file_set: _FileSet, reason: str) -> None:
        for index in file_set.members:
            state = self._states[index]
            state.has_output = True
            if state.error not in ("", file_set.error):
                continue  # The template has an error of its own.
            if reason:
                state.fail(reason)
            else:
                state.recover()
        file_set.error = reason

    async def _switch(
        self, file_set: _FileSet, transaction: FileTransaction
    ) -> list[Change]:
        plan = file_set.plan
        texts: dict[str, FileContent] = {}
        for index, files in file_set.texts.items():
            for name in files.keys() & texts.keys():
                where = file_set.members[index].name
                raise OutputError(
                    f"{plan.path}: {name} is generated twice, also by {where}"
                )
            texts |= files
        live = swapping.live_files(plan.path)
        changed = swapping.changed_names(live, texts)
        extra_changes: list[Change] = []
        for index, writes in sorted(file_set.writes.items()):
            action = file_set.members[index].child_action
            member = replace(_as_plan(file_set), child_action=action)
            extra_changes += transaction.stage_writes(member, writes)
        if not changed and live is not None and not (extra_changes and plan.check):
            for text in texts.values():
                transaction.keep(text.target)
            transaction.commit()
            file_set.writes.clear()
            log.debug("%s is up to date", plan.path)
            return extra_changes
        swap = swapping.prepare(plan.path, texts, live, mode=plan.mode, root=plan.root)
        try:
            if plan.check is not None:
                transaction.expose_new_files()
                await self._commands.check(
                    _as_plan(file_set),
                    plan.check,
                    swap.directory,
                    plan.path,
                    transaction.extra_files,
                )
            transaction.commit(partial(swapping.switch, swap))
        except BaseException:
            if real_path(plan.path) != real_path(swap.directory):
                swapping.discard(swap)
            raise
        file_set.writes.clear()
        swapping.remove_old_versions(plan.path, plan.keep)
        log.info("switched %s to %s", plan.path, swap.directory.name)
        for index, files in file_set.texts.items():
            if not files.keys().isdisjoint(changed):
                self._states[index].wrote()
        return extra_changes + self._changes(file_set, swap, changed)

    def _changes(
        self, file_set: _FileSet, swap: Swap, names: list[str]
    ) -> list[Change]:
        plan = _as_plan(file_set)
        target = plan.target
        assert target is not None

        undo = partial(swapping.undo, swap)

        # Each template determines the child action for its own files.
        actions = {
            file_set.plan.path / name: file_set.members[index].child_action
            for index, files in file_set.texts.items()
            for name in files
        }
        # A set that starts without files reports the directory itself as changed.
        paths = [file_set.plan.path / name for name in names] or [file_set.plan.path]
        return [
            Change(
                replace(plan, child_action=actions.get(path, plan.child_action)),
                replace(target, path=path),
                undo,
            )
            for path in paths
        ]


def _old_bytes(
    name: str, before: Mapping[str, FileContent] | None, live: Mapping[str, Path] | None
) -> bytes | None:
    if before is not None:
        return before[name].content if name in before else None
    try:
        return read_bytes(live[name]) if live and name in live else None
    except OSError:
        return None


def _as_plan(file_set: _FileSet) -> TemplatePlan:
    """Describe an ``atomic_dir`` as if it were a single template with a command.

    This lets ``Commands`` run the block's command like any template's command.
    """
    first, plan = next(iter(file_set.members.values())), file_set.plan
    assert first.target is not None
    return replace(
        first,
        target=replace(first.target, path=plan.path),
        command=plan.command,
        command_error_fatal=plan.command_error_fatal,
        rolls_back=plan.rolls_back,
        health=plan.health,
    )
