"""Remember across a restart that a destination's command has not succeeded yet.

After a restart, the file is up to date, so no render would run the command. The marker
is hidden and empty, so that it does not affect a program that reads the directory.
"""

from __future__ import annotations

import hashlib
import logging
import os
from contextlib import suppress
from pathlib import Path

from pyconsul_template.settings.plans import TemplatePlan, fixed_directory

log = logging.getLogger("pyconsul_template")


def _path(plan: TemplatePlan) -> Path | None:
    if plan.command is None or plan.target is None:
        return None
    directory, name = plan.target.path.parent, plan.target.path.name
    if plan.source.pattern and not plan.atomic_dir:
        directory, name = fixed_directory(plan.source.pattern), plan.source.pattern
    digest = hashlib.sha256(os.fsencode(name)).hexdigest()
    return directory / f".pyconsul-pending-{digest[:12]}"


def create(plan: TemplatePlan) -> None:
    """Record that the command of ``plan`` must run."""
    if path := _path(plan):
        try:
            with suppress(FileExistsError):
                path.touch(exist_ok=False)  # An exclusive create follows no link.
        except OSError as error:  # A bind-mounted file can be in a read-only directory.
            log.info("a restart would forget the pending command: %s", error)


def exists(plan: TemplatePlan) -> bool:
    """Return whether ``plan`` has a marker."""
    path = _path(plan)
    return path is not None and os.path.lexists(path)


def remove(plan: TemplatePlan) -> None:
    """Remove the marker of ``plan``, if it has one."""
    if path := _path(plan):
        with suppress(OSError):
            path.unlink()
