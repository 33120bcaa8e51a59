"""Print a run's plan and warnings, and ask the user before a large deletion."""

from __future__ import annotations

import asyncio
import sys

from pyconsul_support.platform import console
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

    @property
    def has_user(self) -> bool:
        """Whether ``confirm`` can ask a user."""
        return console.is_interactive()

    async def confirm(self, question: str) -> bool:
        """Return the user's answer, or ``False`` if there is no user to ask."""
        if not self.has_user:
            return False
        print(printable(f"{question} [y/N] "), end="", file=sys.stderr, flush=True)
        try:
            answer = await asyncio.wait_for(console.read_line(), ANSWER_TIMEOUT_S)
        except TimeoutError:
            print(file=sys.stderr)
            return False
        return answer.strip().lower() in (b"y", b"yes")
