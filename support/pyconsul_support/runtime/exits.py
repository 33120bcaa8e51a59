"""The tools' exit statuses, which match those of consul-template and envconsul."""

from __future__ import annotations

from pyconsul_support.errors import ClientError

OK = 0
ERROR = 11
"""An error that has no more specific exit status."""
STOPPED = 12
"""The exit status when the tool was stopped by its configured kill signal."""
BAD_FLAGS = 13
FAILED = 14
"""The exit status for a runtime failure.

Examples are a command that cannot start, and a request whose retries are exhausted.
"""
BAD_CONFIG = 15
KILLED = 255
"""The exit status when the child process was terminated by a signal."""


class ToolError(ClientError):
    """A fatal error, which carries the message to log and the tool's exit status."""

    def __init__(self, status: int, text: str) -> None:
        self.status = status
        super().__init__(text)
