"""The directory for the files that a tool needs again after a restart."""

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from pyconsul_support.platform import mounts
from pyconsul_support.platform.permissions import effective_user_id


def user_state_path(environ: Mapping[str, str], *names: str) -> Path:
    """Return a path in the user's state directory, which ignores ``STATE_DIRECTORY``.

    The files of ``kv sync`` and ``watch alerts`` are here even under systemd.
    """
    home = environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return Path(home, "pyconsul", *names)


def state_path(environ: Mapping[str, str], *names: str) -> Path | None:
    """Return a path in the state directory, or ``None`` if the user has none."""
    directory = environ.get("STATE_DIRECTORY", "").partition(os.pathsep)[0]
    directory = directory or user_state_path(environ)
    return Path(directory, *names) if os.path.isabs(directory) else None


def is_assigned(environ: Mapping[str, str]) -> bool:
    """Return whether the service manager or the operator has chosen the directory."""
    return bool(environ.get("STATE_DIRECTORY"))


def is_lasting(environ: Mapping[str, str], path: Path) -> bool:
    """Return whether the next process on this host is likely to find a written file."""
    return is_assigned(environ) or not mounts.is_temporary(path.parent)


def prepare_write(environ: Mapping[str, str], path: Path) -> bool:
    """Create the directory for a result of ``state_path``, unless it is unusable."""
    if not _is_foreign(environ, path):
        with suppress(OSError):
            path.parent.mkdir(0o700, parents=True, exist_ok=True)
            return True
    return False


def _is_foreign(environ: Mapping[str, str], path: Path) -> bool:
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
