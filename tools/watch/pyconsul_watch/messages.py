"""Messages that the commands print to standard error."""

from __future__ import annotations

import sys


def print_stderr(text: str) -> None:
    """Print a message to standard error, after flushing standard output."""
    sys.stdout.flush()
    print(text, file=sys.stderr, flush=True)


def fail(text: str) -> int:
    """Print an error to standard error and return exit status 1."""
    print_stderr(text)
    return 1
