"""What the commands of this tool say beside their results."""

from __future__ import annotations

import sys


def say(text: str) -> None:
    """Print what a user should know."""
    sys.stdout.flush()
    print(text, file=sys.stderr, flush=True)


def fail(text: str) -> int:
    """Print an error; return the exit status that goes with it."""
    say(text)
    return 1
