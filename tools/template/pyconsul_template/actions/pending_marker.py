"""Remember across a restart that a destination's command has not succeeded yet.

After a restart, the file is up to date, so no render would run the command. The marker
is in the state directory, because a service might load every file next to the output.
"""

from __future__ import annotations

import hashlib
import logging
import os
from contextlib import suppress
from pathlib import Path

from pyconsul_template.settings.plans import TemplatePlan, fixed_directory
from pyconsul_toolkit.state_directory import state_path

log = logging.getLogger("pyconsul_template")


def _legacy_path(plan: TemplatePlan) -> Path | None:
    """Return where version 0.4 kept the marker."""
    if plan.command is None or plan.target is None:
        return None
    directory, name = plan.target.path.parent, plan.target.path.name
    if plan.source.pattern and not plan.atomic_dir:
        directory, name = fixed_directory(plan.source.pattern), plan.source.pattern
    digest = hashlib.sha256(os.fsencode(name)).hexdigest()
    return directory / f".pyconsul-pending-{digest[:12]}"


def _path(plan: TemplatePlan) -> Path | None:
    if (legacy := _legacy_path(plan)) is None:
        return None
    name = hashlib.sha256(os.fsencode(os.path.abspath(legacy))).hexdigest()[:32]
    return state_path(os.environ, "pending-commands", name)


def create(plan: TemplatePlan, level: int = logging.DEBUG) -> None:
    """Record that the command of ``plan`` must run; log a failure at ``level``."""
    if path := _path(plan):
        try:
            path.parent.mkdir(0o700, parents=True, exist_ok=True)
            with suppress(FileExistsError):
                path.touch(exist_ok=False)  # An exclusive create follows no link.
        except OSError as error:
            text = "a restart would forget the pending command: %s; set STATE_DIRECTORY"
            log.log(level, text, error)


def resume(plan: TemplatePlan) -> bool:
    """Return whether ``plan`` has a marker, and move one that version 0.4 left."""
    if (legacy := _legacy_path(plan)) and os.path.lexists(legacy):
        create(plan)
        with suppress(OSError):
            legacy.unlink()
        return True
    return os.path.lexists(_path(plan) or "")


def remove(plan: TemplatePlan) -> None:
    """Remove the marker of ``plan``, if it has one."""
    if path := _path(plan):
        with suppress(OSError):
            path.unlink()
