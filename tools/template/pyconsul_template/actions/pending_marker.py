"""Remember across a restart that a destination's command has not succeeded yet.

After a restart, the file is up to date, so no render would run the command. The marker
must last as long as that file, but a service might load every file next to it. It is
therefore stored in two places, either of which can be missing or temporary:

- The state directory has an empty file.
- The output's directory has an extended attribute. If its file system rejects that, the
  output has a special access time. The last resort is a hidden, empty subdirectory.
  Some programs also try to load that, so it exists only between a failure and a retry.

A second marker in the same places records that the command has failed in a new
container, as in the one before it. In the next container, its failure is not fatal, so
that a service can start. A cron job or a retry loop must still see each failure.
"""

from __future__ import annotations

import hashlib
import logging
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from pyconsul_support.platform import attributes
from pyconsul_support.platform.links.trusted import Location, pinned
from pyconsul_template.settings.plans import TemplatePlan, fixed_directory
from pyconsul_toolkit.state_directory import (
    is_assigned,
    is_lasting,
    prepare_write,
    state_path,
)

log = logging.getLogger("pyconsul_template")

_HOST_PID_NAMESPACE = 0xEFFFFFFC
"""Linux's ``PROC_PID_INIT_INO``."""
_os: Any = os  # Its stubs have the functions for attributes only for Linux.
_time: Any = time  # The same applies to the boot clock.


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

    def stored_at(self) -> float | None:
        """Return when the marker was last stored, if a place on Linux shows that."""
        times: list[float] = []
        with suppress(OSError, ValueError):
            times.append(float(_os.getxattr(self.directory, f"user.{self.attribute}")))
        for path in filter(None, (self.state_file, self.subdirectory)):
            with suppress(OSError):
                times.append(os.lstat(path).st_mtime)
        # Other programs can change the output's ctime, so it is the last choice.
        if not times and attributes.has_time_mark(self.output, self.attribute):
            with suppress(OSError):
                times.append(os.stat(self.output).st_ctime_ns / 1e9)
        return max(times, default=None)

    def create_state_file(self) -> bool:
        """Return whether the state directory now has the marker."""
        if (path := self.state_file) is None or not prepare_write(os.environ, path):
            return False
        try:
            path.touch(exist_ok=False)  # An exclusive create follows no link.
        except OSError as error:
            return isinstance(error, FileExistsError)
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
    """Record that the resumed command has also failed in a new container."""
    if marker := _marker(plan, is_second=True):
        _store(marker, logging.DEBUG, has_failed=True)


def was_retried(plan: TemplatePlan) -> bool:
    """Return whether ``mark_retried`` was called after the command's last run."""
    return (marker := _marker(plan, is_second=True)) is not None and marker.exists()


def is_new_container(plan: TemplatePlan) -> bool:
    """Return whether the command's last run was in a container that has ended."""
    if not attributes.ARE_SUPPORTED:
        return False
    from pyconsul_support.platform.process_tree import find

    markers = _markers(plan)
    if not (times := [at for each in markers if (at := each.stored_at())]):
        return False
    boot_clock = _time.clock_gettime(_time.CLOCK_BOOTTIME) - (time.time() - max(times))
    if (init := find(1)) is not None and init.is_newer(boot_clock):
        # A host or a container with systemd does not end with a failed command.
        with suppress(OSError):
            is_host = os.stat("/proc/self/ns/pid").st_ino == _HOST_PID_NAMESPACE
            return not is_host and Path("/proc/1/comm").read_bytes() != b"systemd\n"
        return False
    # A container that shares its PID namespace still has a new state directory.
    is_missing = not os.path.lexists(markers[0].state_file or "")
    return is_missing and markers[0].create_state_file()


def _store(marker: _Marker, level: int, *, has_failed: bool) -> None:
    is_stored = marker.create_state_file()
    with suppress(OSError), pinned(marker.directory) as directory:
        if attributes.add(directory, marker.attribute):
            with suppress(OSError):  # An attribute has no time of its own.
                now = b"%.3f" % time.time()
                _os.setxattr(directory, f"user.{marker.attribute}", now)
            return
    # On Linux, a home directory might be a container's, which does not last.
    if is_stored and (is_assigned(os.environ) or not attributes.ARE_SUPPORTED):
        return
    if not has_failed and marker.has_lasting_state_file():
        return
    with suppress(OSError), pinned(marker.output) as output:
        if attributes.add_time_mark(output, marker.attribute):
            return
    if not has_failed:
        return
    try:
        with Location(marker.subdirectory) as found, suppress(FileExistsError):
            os.mkdir(found.name, dir_fd=found.directory)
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
    hide(plan)
    for marker in _markers(plan):
        attributes.remove(marker.directory, marker.attribute)
        attributes.remove_time_mark(marker.output, marker.attribute)
        if marker.state_file:
            with suppress(OSError):
                marker.state_file.unlink()
