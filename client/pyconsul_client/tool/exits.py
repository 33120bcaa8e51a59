"""The tools' exit statuses, which match those of consul-template and envconsul."""

from __future__ import annotations

from ..errors import ClientError

OK = 0
ERROR = 11
"""An error that has no more specific exit status."""
STOPPED = 12
"""The tool was stopped by its kill signal."""
BAD_FLAGS = 13
FAILED = 14
"""A runtime failure, such as a command that cannot start or exhausted retries."""
BAD_CONFIG = 15
KILLED = 255
"""The child was terminated by a signal."""


class ToolError(ClientError):
    """A fatal error that gives the tool's message and exit status."""

    def __init__(self, status: int, text: str) -> None:
        self.status = status
        super().__init__(text)
