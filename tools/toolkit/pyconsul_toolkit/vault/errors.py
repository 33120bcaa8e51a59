"""Errors of the Vault client. No message contains a token, lease ID or secret."""

from __future__ import annotations

from pyconsul_support.vault_login import UnavailableError as UnavailableError
from pyconsul_support.vault_login import VaultError as VaultError


class MissingSecretError(VaultError):
    """The secret or its mount does not exist, or its version is deleted."""

    retryable = True


class MissingMountError(MissingSecretError):
    """No secrets engine is mounted at the path, which says nothing about the secret."""


class NotReadyError(VaultError):
    """Status 400 that can pass, such as for a role that has not been created yet."""

    retryable = True


class GaveUpError(VaultError):
    """The token is dead, nothing can replace it, and the attempts are used up."""

    is_fatal = True


class DeniedError(VaultError):
    """Vault denied a request or a login, or a TLS certificate was not accepted.

    A request is denied if the token is not accepted or its policy lacks the permission.
    """


class InvalidTokenError(DeniedError):
    """The token is unknown, revoked or expired."""


class RejectedError(VaultError):
    """The request or a setting is invalid, so repeating it will not help."""


def is_outage(error: VaultError | None) -> bool:
    """Return whether Vault is unreachable, sealed, failing or limiting the rate."""
    return isinstance(error, UnavailableError)
