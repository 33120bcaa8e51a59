"""The result of one migration check."""

from __future__ import annotations

import enum
import re
from dataclasses import dataclass

from pyconsul_support.system.terminal import printable


class Severity(enum.Enum):
    """How a finding affects the migration. The value is the command's exit status."""

    NOTE = 0
    """Nothing is lost, but the finding affects the procedure."""
    WARNING = 2
    """The migration works, but something stops working or behaves differently."""
    BLOCKER = 3
    """The migration fails until the problem is fixed."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One message in the report of ``pyconsul migrate check``, with its severity."""

    severity: Severity
    message: str
    is_unchecked: bool = False

    @classmethod
    def unchecked(cls, message: str) -> Finding:
        """Return a finding about something that the check could not try."""
        return cls(Severity.NOTE, message, is_unchecked=True)


def listed(names: list[str], shown: int = 5) -> str:
    """List the first ``shown`` names alphabetically, as in ``a, b and 3 more``."""
    more = len(names) - shown
    return ", ".join(sorted(names)[:shown]) + (f" and {more} more" if more > 0 else "")


def one_line(message: str) -> str:
    """Join the lines of a message, and escape its control characters."""
    return printable(re.sub(r"(?:\n[ \t]*)+", " ", message))
