"""The exceptions that the client library raises.

``str(error)`` is the message that the commands print. It never contains a token.
"""

from __future__ import annotations

from pyconsul_support.errors import ClientError as ClientError
from pyconsul_support.errors import SettingsError as SettingsError
from pyconsul_support.errors import reason_of as reason_of


class TransportError(ClientError):
    """The agent could not be reached, or the connection broke or timed out."""

    retryable = True


class ConnectionRefusedByLimitError(TransportError):
    """The agent rejected a connection because of its connection limit per client."""


class UnansweredError(TransportError):
    """A new connection was closed before the first byte of a response arrived."""


class ProtocolError(TransportError):
    """The response is not the expected HTTP or JSON, or it exceeds a size limit."""


class ApiError(ClientError):
    """The agent responded with an error status.

    ``status`` is the HTTP status and ``text`` is the response body. ``retry_after`` is
    the ``Retry-After`` header in seconds, or ``None`` if the header is absent.
    """

    def __init__(
        self, status: int, text: str, retry_after: float | None = None
    ) -> None:
        self.status = status
        self.text = text
        self.retry_after = retry_after
        # Consul returns 500 while it has no leader, so 5xx errors are worth retrying.
        self.retryable = status == 429 or status >= 500
        super().__init__(status, text)

    def __str__(self) -> str:
        return f"Unexpected response code: {self.status} ({self.text})"


class HiddenError(ApiError):
    """ACLs hid every item of a list, which counts as status 403."""

    def __init__(self, status: int = 403, text: str = "ACLs hide all results") -> None:
        super().__init__(status, text)

    def __str__(self) -> str:
        return self.text


def mentions_unknown_datacenter(text: str) -> bool:
    """Return whether an error message says that the servers know no such datacenter."""
    return "No path to datacenter" in text


def ends_single_read(error: ClientError) -> bool:
    """Return whether a one-time read should give up on ``error`` instead of retrying.

    The result is true if the error is not retryable, or if the datacenter is unknown. A
    daemon can wait for an unknown datacenter to join, but a script would hang forever
    on a mistyped datacenter name.
    """
    if isinstance(error, ApiError) and mentions_unknown_datacenter(error.text):
        return True
    return not error.retryable


class OptionsError(ClientError):
    """An option, flag or environment variable has an invalid value."""


class ArgumentError(ClientError, ValueError):
    """An argument is invalid or would be misread, so no request was sent."""


class FlagError(ClientError):
    """The command line is invalid; the message matches Go's ``flag`` package."""


class HelpRequested(ClientError):
    """The command line asks for help with ``-h``, ``-help`` or ``--help``."""


class LockConflictError(ClientError):
    """The KV keys of a lock or semaphore are already in use in an incompatible way.

    They are used for another purpose, or by a semaphore with a different limit.
    """


class LockTimeoutError(ClientError):
    """A lock was not acquired before the timeout.

    ``cause`` is ``None`` if another session held the lock. Otherwise, it is the error
    that prevented the last attempt, and the lock might have no holder.
    """

    cause: ClientError | None = None


class LockLostError(ClientError):
    """A lock that was held has been lost; the message gives the reason."""


def system_error(error: BaseException | None) -> int | None:
    """Return the errno of the OS error that caused an exception, or ``None``."""
    while error is not None:
        # An exception group has one failure per address tried; the first suffices.
        failures: tuple[BaseException, ...] = getattr(error, "exceptions", ())
        if failures:
            error = failures[0]
        # A TLS error's errno is OpenSSL's, not the system's.
        is_tls = hasattr(error, "library")
        if isinstance(error, OSError) and not is_tls and (error.errno or 0) > 0:
            return error.errno
        error = error.__cause__ or error.__context__
    return None
