"""What the commands raise: text for stderr and exit status.

Observed: Consul 1.10.11 command line.
"""

from __future__ import annotations

import sys

import click

from pyconsul_client.commandline import BadFlagError as BadFlagError
from pyconsul_client.commandline import WrongUsageError as WrongUsageError
from pyconsul_client.system.terminal import hint

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import IO, Any


class CommandError(click.ClickException):
    """A command did not do what was asked; ``advice`` is for people at a terminal."""

    exit_code = 1

    def __init__(self, message: str, advice: str = "") -> None:
        super().__init__(message)
        self.advice = advice

    def show(self, file: IO[Any] | None = None) -> None:
        """Print the text, if there is one, and the advice."""
        if self.message:
            print(self.message, file=file or sys.stderr)
        if self.advice:
            hint(self.advice)


class NothingFoundError(CommandError):
    """There is nothing to show, which scripts want to notice; prints nothing."""

    exit_code = 2

    def __init__(self, advice: str) -> None:
        super().__init__("", advice)
