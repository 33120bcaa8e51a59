"""Encryption (AES-256-GCM) and ownership checks for the tools' state files.

Failures raise ``ValueError`` with a message that contains no secret.
"""

from __future__ import annotations

import os
import stat
from binascii import a2b_base64, b2a_base64

from ..errors import reason_of
from ..platform.permissions import (
    is_world_readable,
    is_writable_by_others,
    restrict_command,
)

KEY_FILE_BYTES = 4096
KEY_BYTES = 32
NONCE_BYTES = 12


def read_key(path: str) -> bytes:
    """Read an encryption key from a file that holds 32 base64-encoded bytes."""
    try:
        with open(path, "rb") as file:
            text = file.read(KEY_FILE_BYTES)
    except OSError as error:
        raise ValueError(f"{path}: {reason_of(error)}") from error
    try:
        key = a2b_base64(text.strip(), strict_mode=True)
    except ValueError:
        key = b""
    if len(key) != KEY_BYTES:
        raise ValueError(f"{path}: expected {KEY_BYTES} bytes in base64")
    return key


def exposure_warning(path: str) -> str:
    """Return a warning if every user can read the secret file ``path``, else ``""``."""
    if not is_world_readable(path):
        return ""
    fix = restrict_command(path)
    return f"{path} contains secrets and is world-readable; run: {fix}"


def read_trusted(path: str, bytes_max: int) -> bytes | None:
    """Return a file's contents, or ``None`` if it does not exist.

    Raises ``ValueError`` if another user can write the file. At most ``bytes_max + 1``
    bytes are read, so that the caller can detect an oversized file.
    """
    try:
        with open(path, "rb") as file:
            status = os.fstat(file.fileno())
            if not stat.S_ISREG(status.st_mode):
                raise ValueError("not a regular file")
            if is_writable_by_others(file.fileno()):
                raise ValueError("writable by other users")
            return file.read(bytes_max + 1)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ValueError(reason_of(error)) from error


def encrypt(key: bytes, data: bytes, purpose: bytes) -> str:
    """Encrypt ``data``; return the nonce followed by the ciphertext, in base64.

    ``purpose`` is the associated data, which ``decrypt`` must also be given.
    """
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    nonce = os.urandom(NONCE_BYTES)
    encrypted = nonce + AESGCM(key).encrypt(nonce, data, purpose)
    return b2a_base64(encrypted, newline=False).decode()


def decrypt(key: bytes, encrypted: str, purpose: bytes) -> bytes:
    """Decrypt a result of ``encrypt``; raise ``ValueError`` if authentication fails."""
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    data = a2b_base64(encrypted, strict_mode=True)
    try:
        return AESGCM(key).decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], purpose)
    except (InvalidTag, ValueError) as error:
        raise ValueError("encrypted with another key, or modified") from error
