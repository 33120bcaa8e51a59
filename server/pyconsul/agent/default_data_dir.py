"""The choice between ``-default-data-dir`` and a configured ``data_dir``.

The systemd unit of earlier releases ignored ``data_dir``, so the configured directory
can be empty or outdated while the default one has the agent's state. The agent stays
with its state. ``MARKER`` names the directory that it last chose, and shows that the
operator has copied or moved that directory.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from pyconsul_support.system.atomic_files import replace_file

MARKER = "selected-data-dir"
_STATE = ("node-id", "raft", "serf", "services")


def must_stay(default: str, configured: str) -> bool:
    """Return whether a start in ``configured`` would leave the agent's state behind."""
    here = os.path.realpath(default)
    return (
        os.path.realpath(configured) != here
        and _has_state(default)
        and not _selected(configured)
        # After a copy, an unmounted disk must not revive the outdated original.
        and os.path.realpath(_selected(default) or default) == here
    )


def record_choice(default: str, chosen: str) -> None:
    """Write the marker. A full disk does not prevent the start."""
    chosen = os.path.abspath(chosen)
    for directory in (chosen, default):
        if _has_state(directory) and _selected(directory) != chosen:
            with contextlib.suppress(OSError):
                replace_file(Path(directory, MARKER), os.fsencode(chosen), lasting=True)


def _has_state(directory: str) -> bool:
    return any(os.path.exists(os.path.join(directory, name)) for name in _STATE)


def _selected(directory: str) -> str:
    try:
        return os.fsdecode(Path(directory, MARKER).read_bytes().replace(b"\0", b""))
    except OSError:
        return ""
