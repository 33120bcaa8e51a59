"""Unwrap a response-wrapped AppRole secret ID."""

from __future__ import annotations

from .connection import Connection
from .credentials import digest
from .errors import DeniedError, VaultError

_SETTING = "vault.approle.secret_id_response_wrapping_path"

_unwrapped: dict[str, tuple[str, str]] = {}
"""The hash of the latest wrapping token of each path, and the secret ID in it.

A wrapping token works only once, but later logins need the secret ID again.
"""


async def unwrap_secret_id(connection: Connection, token: str, path: str) -> str:
    """Return the secret ID in a wrapping token that must have been created at ``path``.

    Any other path shows that the token was replaced on its way to this host.
    """
    path = path.strip("/")
    known, secret_id = _unwrapped.get(path, ("", ""))
    if known == digest(token):
        return secret_id
    body = {"token": token}
    try:
        found = await connection.request(
            "PUT",
            "sys/wrapping/lookup",
            token="",
            body=body,
            private=body,
            is_urgent=True,
        )
        if (origin := found.fields().get("creation_path")) != path:
            raise DeniedError(f"{_SETTING}: the token was created at {origin}")
        secret = await connection.request(
            "PUT", "sys/wrapping/unwrap", token=token, body={}, is_urgent=True
        )
    except VaultError as error:
        if error.status not in (400, 403):
            raise
        raise DeniedError(
            f"{_SETTING}: the wrapping token is invalid, expired or already used; "
            "write a new one to the secret ID file"
        ) from None
    if not isinstance(secret_id := secret.fields().get("secret_id"), str):
        raise DeniedError(f"{_SETTING}: the wrapped response has no secret_id")
    _unwrapped[path] = digest(token), secret_id
    return secret_id
