"""Exceptions that carry a CLI command's error message and exit status.

The exit statuses match the Consul 1.10.11 CLI.
"""

from __future__ import annotations

from typing import IO, Any

import click

from pyconsul.types.errors import mentions_acl_denial
from pyconsul_client.commandline import BadFlagError as BadFlagError
from pyconsul_client.commandline import WrongUsageError as WrongUsageError
from pyconsul_support.system.journal import print_error
from pyconsul_support.system.terminal import hint


class CommandError(click.ClickException):
    """A command failed. ``advice`` is an optional hint, shown only on a terminal.

    ``status`` is the HTTP status of the agent's error response, or ``None`` without
    one. ``is_connection_refused`` means that the request never reached the agent.
    """

    exit_code = 1

    def __init__(
        self,
        message: str,
        advice: str = "",
        *,
        status: int | None = None,
        is_connection_refused: bool = False,
    ) -> None:
        super().__init__(message)
        self.advice = advice
        self.status = status
        self.is_connection_refused = is_connection_refused

    @property
    def lacks_permission(self) -> bool:
        """Whether the token lacks a permission. An unknown token also gets a 403."""
        return self.status == 403 and mentions_acl_denial(self.message)

    def show(self, file: IO[Any] | None = None) -> None:
        """Print the error message, if any, followed by the advice."""
        if self.message and file:
            print(self.message, file=file)
        elif self.message:
            print_error(self.message)
        if self.advice:
            hint(self.advice)


class NothingFoundError(CommandError):
    """A command found nothing, and exits with status 2.

    No error message is printed. ``advice`` is a hint that is shown only on a terminal.
    """

    exit_code = 2

    def __init__(self, advice: str) -> None:
        super().__init__("", advice)
