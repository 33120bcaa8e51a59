"""The directory for the files that a tool needs again after a restart."""

import os
from collections.abc import Mapping
from pathlib import Path


def state_path(environ: Mapping[str, str], *names: str) -> Path | None:
    """Return a path in the state directory, or ``None`` if the user has none."""
    directory = environ.get("STATE_DIRECTORY", "").partition(os.pathsep)[0]
    if not directory:
        home = environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
        directory = os.path.join(home, "pyconsul")
    return Path(directory, *names) if os.path.isabs(directory) else None
