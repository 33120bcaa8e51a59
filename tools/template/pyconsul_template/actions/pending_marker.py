"""Remember across a restart that a destination's command has not succeeded yet.

After a restart, the file is up to date, so no render would run the command. The marker
must last as long as that file, but a service might load every file next to it. It is
therefore stored in two places, either of which can be missing or temporary:

- The state directory has an empty file.
- The output's directory has an extended attribute. If its file system rejects that, the
  output has a special access time. The last resort is a hidden, empty subdirectory.
  Some programs also try to load that, so it exists only between a failure and a retry.

A second marker in the same places records that the command was resumed, failed again
and ended the tool. In the next container, its failure is not fatal, so that a service
can start. A cron job or a retry loop must still see each failure.
"""

from __future__ import annotations

import hashlib
import logging
import os
from contextlib import suppress
from pathlib import Path

from pyconsul_support.platform import attributes
from pyconsul_template.settings.plans import TemplatePlan, fixed_directory
from pyconsul_toolkit.state_directory import (
    is_assigned,
    is_lasting,
    prepare_write,
    state_path,
)

log = logging.getLogger("pyconsul_template")


class _Marker:
    """The places in which one destination's marker can be."""

    def __init__(self, directory: Path, name: str, output: Path) -> None:
        self.directory, self.output = directory, output
        self.attribute = f"pyconsul-pending-{_digest(name)[:12]}"
        self.subdirectory = directory / f".{self.attribute}.d"
        self.legacy_file = directory / f".{self.attribute}"
        """Version 0.4 wrote this file."""
        key = _digest(os.path.abspath(self.legacy_file))[:32]
        self.state_file = state_path(os.environ, "pending-commands", key)

    def exists(self) -> bool:
        """Return whether any place has the marker."""
        return (
            os.path.lexists(self.state_file or "")
            or attributes.has(self.directory, self.attribute)
            or attributes.has_time_mark(self.output, self.attribute)
            or os.path.lexists(self.subdirectory)
        )

    def create_state_file(self) -> bool:
        """Return whether the state directory now has the marker."""
        if (path := self.state_file) is None or not prepare_write(os.environ, path):
            return False
        try:
            with suppress(FileExistsError):
                path.touch(exist_ok=False)  # An exclusive create follows no link.
        except OSError:
            return False
        return True

    def has_lasting_state_file(self) -> bool:
        """Return whether the state directory has the marker, and is likely to last."""
        if (path := self.state_file) is None or not os.path.lexists(path):
            return False
        return is_lasting(os.environ, path)


def _digest(name: str) -> str:
    return hashlib.sha256(os.fsencode(name)).hexdigest()


def _marker(plan: TemplatePlan, *, is_second: bool = False) -> _Marker | None:
    if plan.command is None or plan.target is None:
        return None
    suffix = "\0retried" if is_second else ""
    if plan.source.pattern and not plan.atomic_dir:
        directory = fixed_directory(plan.source.pattern)
        return _Marker(directory, plan.source.pattern + suffix, directory)
    path = plan.target.path
    return _Marker(path.parent, path.name + suffix, path)


def _markers(plan: TemplatePlan) -> list[_Marker]:
    return [*filter(None, (_marker(plan), _marker(plan, is_second=True)))]


def create(
    plan: TemplatePlan, level: int = logging.DEBUG, *, has_failed: bool = False
) -> None:
    """Record that the command of ``plan`` must run; log a failure at ``level``."""
    if marker := _marker(plan):
        _store(marker, level, has_failed=has_failed)


def mark_retried(plan: TemplatePlan) -> None:
    """Record that the failure of the resumed command has been fatal once."""
    if marker := _marker(plan, is_second=True):
        _store(marker, logging.DEBUG, has_failed=True)


def has_blocked_start(plan: TemplatePlan) -> bool:
    """Return whether ``mark_retried`` might have run in an earlier container."""
    if (marker := _marker(plan, is_second=True)) is None or not marker.exists():
        return False
    from pyconsul_support.platform.process_tree import find

    try:
        marked_at = os.lstat(marker.state_file or "").st_mtime
    except OSError:
        return True
    return (init := find(1)) is not None and marked_at < init.start_order[0]


def _store(marker: _Marker, level: int, *, has_failed: bool) -> None:
    is_stored = marker.create_state_file()
    if attributes.add(marker.directory, marker.attribute):
        return
    # On Linux, a home directory might be a container's, which does not last.
    if is_stored and (is_assigned(os.environ) or not attributes.ARE_SUPPORTED):
        return
    if not has_failed and marker.has_lasting_state_file():
        return
    if attributes.add_time_mark(marker.output, marker.attribute) or not has_failed:
        return
    try:
        marker.subdirectory.mkdir(exist_ok=True)
    except OSError as error:
        if not is_stored:
            text = "a restart would forget the pending command: %s; set STATE_DIRECTORY"
            log.log(level, text, error)


def hide(plan: TemplatePlan) -> None:
    """Remove the subdirectory before a retry."""
    for marker in _markers(plan):
        with suppress(OSError):
            marker.subdirectory.rmdir()


def resume(plan: TemplatePlan) -> bool:
    """Return whether ``plan`` has a marker, and move one that version 0.4 left."""
    if (marker := _marker(plan)) is None:
        return False
    if os.path.lexists(marker.legacy_file):
        create(plan)
        with suppress(OSError):
            marker.legacy_file.unlink()
        return True
    # An access time holds only one marker.
    return any(each.exists() for each in _markers(plan))


def remove(plan: TemplatePlan) -> None:
    """Remove the markers of ``plan``, if it has any."""
    for marker in _markers(plan):
        attributes.remove(marker.directory, marker.attribute)
        attributes.remove_time_mark(marker.output, marker.attribute)
        with suppress(OSError):
            marker.subdirectory.rmdir()
        if marker.state_file:
            with suppress(OSError):
                marker.state_file.unlink()
