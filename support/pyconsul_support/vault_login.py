"""The parts of a login to Vault that the tools and the mesh CA share."""

from __future__ import annotations

from .errors import ClientError, reason_of
from .secret_values import quotable_path

FILE_BYTES_MAX = 64 * 1024
LOGIN_FIELDS = {
    "approle": {"role_id": "role_id_file_path", "secret_id": "secret_id_file_path"},
    "jwt": {"role": "", "jwt": "path"},
    "kubernetes": {"role": "", "jwt": "token_path"},
}
"""The fields of each type's login, and the parameter that names a field's file."""


class VaultError(ClientError):
    """A request to Vault failed; ``status`` is 0 if there was no response."""

    def __init__(self, text: str, status: int = 0) -> None:
        super().__init__(text)
        self.status = status
        self.retry_after_s = 0.0
        """The delay that the response's ``Retry-After`` header asks for."""


class UnavailableError(VaultError):
    """Vault is unreachable, sealed or overloaded, or a credential file is not ready."""

    retryable = True


def login_path(mount: str) -> str:
    """Return the API path for a login with the auth method at ``mount``."""
    return f"auth/{mount.strip('/').removeprefix('auth/')}/login"


def read_file(setting: str, path: str) -> str:
    """Return the text of a credential file.

    A missing or empty file raises the retryable ``UnavailableError``, because another
    program might not have written it yet.
    """
    try:
        with open(path, "rb") as file:
            text = file.read(FILE_BYTES_MAX).decode("utf-8", "replace").strip()
    except OSError as error:
        shown = quotable_path(path)
        raise UnavailableError(f"{setting}: {shown}: {reason_of(error)}") from None
    if not text:
        raise UnavailableError(f"{setting}: {path} is empty")
    return text
