"""The exception for a failed backup, and the formatting of error messages."""

from __future__ import annotations

from pyconsul_client.errors import ClientError, reason_of


class BackupError(ClientError):
    """An archive cannot be saved or read. The message contains no secret."""


def describe(error: Exception) -> str:
    """Return the text that the log and the health checks show for ``error``."""
    if isinstance(error, ClientError):
        return str(error)
    if isinstance(error, OSError):
        return reason_of(error)
    return f"{type(error).__name__}: {error}"
