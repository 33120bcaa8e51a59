"""Print a run's plan and warnings, and ask the user before a large deletion."""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import suppress

from pyconsul_support.system.terminal import printable

ANSWER_TIMEOUT_S = 60.0
"""A CI job can have a terminal without a user, so no answer counts as no."""


class Terminal:
    """The standard streams of the command."""

    def show(self, text: str) -> None:
        """Print a part of the result."""
        encoding = sys.stdout.encoding  # The locale can be ASCII.
        print(text.encode(encoding, "backslashreplace").decode(encoding), flush=True)

    def warn(self, text: str) -> None:
        """Print a warning."""
        print(printable(f"Warning: {text}"), file=sys.stderr, flush=True)

    async def confirm(self, question: str) -> bool:
        """Return the user's answer, or ``True`` if there is no user to ask."""
        if not _is_interactive():
            return True
        print(printable(f"{question} [y/N] "), end="", file=sys.stderr, flush=True)
        loop, typed = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(sys.stdin, typed.set)
        try:
            await asyncio.wait_for(typed.wait(), ANSWER_TIMEOUT_S)
        except TimeoutError:
            print(file=sys.stderr)
            return False
        finally:
            loop.remove_reader(sys.stdin)
        return os.read(sys.stdin.fileno(), 1024).strip().lower() in (b"y", b"yes")


def _is_interactive() -> bool:
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        return False
    with suppress(OSError):  # A background job would be stopped by the read.
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    return True
