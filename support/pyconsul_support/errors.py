"""The base exceptions and error texts; ``pyconsul_client.errors`` exports them."""

import errno
import os


class ClientError(Exception):
    """The base class of all exceptions in the client library."""

    retryable: bool = False
    """Whether the same request might succeed if it is retried later."""


class SettingsError(ClientError):
    """A configuration file is invalid; the message gives the file and the field."""


_REMEDIES = {
    "certificate required": " (set CONSUL_CLIENT_CERT and CONSUL_CLIENT_KEY)",
}
# Windows numbers socket errors separately, and its C library has no text for them.
_SOCKET_REASONS = {
    errno.EADDRINUSE: "address already in use",
    errno.EADDRNOTAVAIL: "cannot assign requested address",
    errno.ECONNABORTED: "software caused connection abort",
    errno.ECONNREFUSED: "connection refused",
    errno.ECONNRESET: "connection reset by peer",
    errno.EHOSTUNREACH: "no route to host",
    errno.ENETUNREACH: "network is unreachable",
    errno.ETIMEDOUT: "connection timed out",
}


def system_reason(error: OSError) -> str:
    """Return the system's message for an error's number, in lower case.

    Some libraries put their own message in ``strerror``, so that is only the fallback.
    """
    number = error.errno or 0
    if number in _SOCKET_REASONS:
        return _SOCKET_REASONS[number]
    # A Windows error, such as a sharing violation, is more exact than its ``errno``.
    if number > 0 and not getattr(error, "winerror", None):
        reason = os.strerror(number)
        if not reason.startswith("Unknown error"):
            return reason.lower()
    return (error.strerror or str(error)).lower()


def reason_of(error: OSError) -> str:
    """Return the message that Go would give for an operating system or TLS error."""
    if isinstance(error, TimeoutError):
        return "i/o timeout"
    # asyncio replaces the system's message, so look it up by errno. TLS errors use
    # their own numbers; they are detected by attribute because importing ``ssl`` is
    # slow.
    if (error.errno or 0) > 0 and not hasattr(error, "library"):
        return system_reason(error)
    _, alert, description = str(getattr(error, "reason", "")).partition("_ALERT_")
    if alert:  # The peer sent a TLS alert.
        description = description.lower().replace("_", " ")
        return f"remote error: tls: {description}{_REMEDIES.get(description, '')}"
    return (error.strerror or "").lower() or str(error) or type(error).__name__
