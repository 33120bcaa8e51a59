"""Priorities for the lines that a standard stream sends to systemd's journal.

The journal takes a line's priority from a prefix such as ``<3>``; see sd-daemon(3).
"""

from __future__ import annotations

import os
import sys

ERROR, WARNING, INFO = 3, 4, 6


def is_journal(descriptor: int) -> bool:
    """Return whether systemd has connected the descriptor to the journal."""
    # A process with redirected output still inherits the variable.
    if not (stream := os.environ.get("JOURNAL_STREAM")):
        return False
    try:
        status = os.fstat(descriptor)
    except OSError:
        return False
    return stream == f"{status.st_dev}:{status.st_ino}"


def with_priority(lines: bytes, priority: int) -> bytes:
    """Prefix each line, because each becomes a separate entry."""
    prefix = b"<%d>" % priority
    return prefix + lines[:-1].replace(b"\n", b"\n" + prefix) + lines[-1:]


def print_error(text: str) -> None:
    """Print an error that does not go through a log to stderr."""
    if is_journal(2):
        text = with_priority(text.encode(errors="backslashreplace"), ERROR).decode()
    print(text, file=sys.stderr, flush=True)
