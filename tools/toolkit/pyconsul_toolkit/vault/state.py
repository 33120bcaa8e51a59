"""The encrypted file that keeps leases and the login token across restarts.

The file is JSON, ``{"version": 1, "sealed": BASE64}``, with mode 0600. The encrypted
part is ``State`` as JSON.
"""

from __future__ import annotations

import os

import msgspec
from msgspec import Struct

from pyconsul_support.limits import Limit
from pyconsul_support.redaction import SecretStr, hide_secrets
from pyconsul_support.system.atomic_files import replace_file
from pyconsul_support.system.encrypted_files import (
    decrypt,
    encrypt,
    read_key,
    read_trusted,
)

from ..vault_settings import VaultSettings
from .errors import RejectedError
from .records import Request, Secret

STATE_BYTES_MAX = Limit(128 * 1024 * 1024, "vault_state_bytes")
"""Size of `vault.state_file`; a larger file is ignored."""
_PURPOSE = b"pyconsul vault state 1"


@hide_secrets
class SavedToken(Struct, frozen=True):
    """A stored Vault token that was obtained by logging in or by unwrapping."""

    identity: str
    """The digest of the credential with which the token was obtained."""
    token: SecretStr


class SavedSecret(Struct, frozen=True, kw_only=True):
    """A Vault secret that is saved so that it can be reused after a restart or reload.

    Repeating its request would make Vault issue a new credential. ``received_at`` and
    ``expires_at`` are Unix times.
    """

    request: Request
    secret: Secret
    received_at: float
    expires_at: float | None
    owner: str = ""
    """The fingerprint of the Vault token that fetched the secret."""


class State(Struct, frozen=True, kw_only=True):
    """The decrypted contents of the state file."""

    address: str
    namespace: str
    token: SavedToken | None = None
    secrets: list[SavedSecret] = []


class _Envelope(Struct):
    version: int
    sealed: str


class StateFile:
    """Reads and writes ``vault.state_file``. Every method does blocking file I/O."""

    def __init__(self, settings: VaultSettings) -> None:
        """Read the encryption key; raise ``RejectedError`` if missing or invalid."""
        self.path = settings.state_file
        if not settings.state_key_file:
            raise RejectedError(
                "vault.state_file needs vault.state_key_file; "
                "create the key with: (umask 077; openssl rand -base64 32 > FILE)"
            )
        try:
            self._key = read_key(settings.state_key_file)
        except ValueError as error:
            raise RejectedError(f"vault.state_key_file: {error}") from None

    def read(self) -> State | None:
        """Return the decrypted state, or ``None`` if the file does not exist.

        Raises ``ValueError`` if the file cannot be used.
        """
        data = read_trusted(self.path, STATE_BYTES_MAX)
        if data is None:
            return None
        if STATE_BYTES_MAX.is_below(len(data)):
            raise ValueError(f"over {STATE_BYTES_MAX} bytes")
        try:
            envelope = msgspec.json.decode(data, type=_Envelope)
            if envelope.version != 1:
                raise ValueError("written by a later version")
            plain = decrypt(self._key, envelope.sealed, _PURPOSE)
            return msgspec.json.decode(plain, type=State)
        except msgspec.MsgspecError:
            raise ValueError("not a Vault state file") from None

    def write(self, state: State) -> None:
        """Encrypt the state and replace the file atomically; raises ``OSError``."""
        sealed = encrypt(self._key, msgspec.json.encode(state), _PURPOSE)
        os.makedirs(os.path.dirname(self.path) or ".", 0o700, exist_ok=True)
        replace_file(self.path, msgspec.json.encode(_Envelope(1, sealed)))
