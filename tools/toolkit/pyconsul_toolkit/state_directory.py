"""The directory for the files that a tool needs again after a restart."""

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from pyconsul_support.platform.permissions import effective_user_id


def state_path(environ: Mapping[str, str], *names: str) -> Path | None:
    """Return a path in the state directory, or ``None`` if the user has none."""
    directory = environ.get("STATE_DIRECTORY", "").partition(os.pathsep)[0]
    if not directory:
        home = environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
        directory = os.path.join(home, "pyconsul")
    return Path(directory, *names) if os.path.isabs(directory) else None


def is_assigned(environ: Mapping[str, str]) -> bool:
    """Return whether the service manager or the operator has chosen the directory."""
    return bool(environ.get("STATE_DIRECTORY"))


def is_foreign(environ: Mapping[str, str], path: Path) -> bool:
    """Return whether a result of ``state_path`` is in another user's home directory.

    An entry point that runs as root often has its application's ``HOME``. The
    application could not write to a ``~/.local`` that root has created.
    """
    if not is_assigned(environ):
        for directory in path.parents:
            with suppress(OSError):
                if directory.stat().st_uid not in (0, effective_user_id()):
                    return True
    return False
