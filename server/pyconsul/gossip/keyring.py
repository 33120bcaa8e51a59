"""The gossip encryption keyring, which uses AES-GCM.

A message is a version (1 byte), nonce (12), ciphertext and tag (16). pyconsul sends
version 1, which has no padding. Version 0 uses PKCS7 padding to 16 bytes.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from pyconsul.gossip.messages import DecodeError, GossipError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_SIZES = (16, 24, 32)
NONCE_BYTES = 12
TAG_BYTES = 16
OVERHEAD_BYTES = 1 + NONCE_BYTES + TAG_BYTES
"""The number of bytes that version 1 encryption adds to a message."""


class KeyringError(GossipError):
    """A key operation is not allowed or cannot be saved."""


class Keyring:
    """The gossip encryption keys of a pool, with the primary key first.

    The primary key encrypts messages, and any key can decrypt them. An empty keyring
    disables encryption. Nonces come from the operating system, not from a seeded
    generator, because reusing a nonce is unsafe. This also holds in simulations, whose
    results do not depend on nonces.

    The ``save`` callback receives the new keys before a change takes effect. It rejects
    the change by raising ``KeyringError``.
    """

    def __init__(
        self,
        keys: Iterable[bytes] = (),
        *,
        random_bytes: Callable[[int], bytes] = os.urandom,
        save: Callable[[list[bytes]], None] | None = None,
    ) -> None:
        self._ciphers: dict[bytes, AESGCM] = {}  # in order, primary first
        self._random_bytes = random_bytes
        self._save = save
        self.load(keys)

    def load(self, keys: Iterable[bytes]) -> None:
        """Install keys that are already saved."""
        save, self._save = self._save, None
        for key in keys:
            self.add(key)
        self._save = save

    def __bool__(self) -> bool:
        return bool(self._ciphers)

    @property
    def keys(self) -> list[bytes]:
        """All keys, primary first."""
        return list(self._ciphers)

    @property
    def primary(self) -> bytes | None:
        """The key that encrypts; ``None`` when encryption is off."""
        return next(iter(self._ciphers), None)

    def add(self, key: bytes) -> None:
        """Install a key unless it is already installed.

        In an empty keyring, it becomes the primary key. Raises ``KeyringError`` if the
        key has an invalid size.
        """
        if len(key) not in KEY_SIZES:
            raise KeyringError("key size must be 16, 24 or 32 bytes")
        # Imported here so that agents without encryption start faster.
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._replace(self._ciphers | {key: AESGCM(key)})

    def use(self, key: bytes) -> None:
        """Make a key the primary key; raise ``KeyringError`` if it is not installed."""
        cipher = self._ciphers.get(key)
        if cipher is None:
            raise KeyringError("Requested key is not in the keyring")
        self._replace({key: cipher} | self._ciphers)

    def remove(self, key: bytes) -> None:
        """Remove a key, if installed; raise ``KeyringError`` for the primary key."""
        if key == self.primary:
            raise KeyringError("Removing the primary key is not allowed")
        self._replace({k: cipher for k, cipher in self._ciphers.items() if k != key})

    def _replace(self, ciphers: dict[bytes, AESGCM]) -> None:
        if self._save is not None:
            self._save(list(ciphers))
        self._ciphers = ciphers

    def encrypt(self, plain: bytes, associated: bytes = b"") -> bytes:
        """Encrypt the message ``plain`` with the primary key.

        The result is in memberlist's encryption format version 1, which has no padding.
        ``associated`` is AES-GCM's additional data, which is authenticated but not
        encrypted.
        """
        nonce = self._random_bytes(NONCE_BYTES)
        cipher = next(iter(self._ciphers.values()))
        return b"\x01" + nonce + cipher.encrypt(nonce, plain, associated)

    def decrypt(self, data: bytes | memoryview, associated: bytes = b"") -> bytes:
        """Decrypt a message by trying each key; raise ``DecodeError`` if none works.

        ``associated`` is the additional authenticated data with which the message was
        encrypted.
        """
        from cryptography.exceptions import InvalidTag

        if not data:
            raise DecodeError("Cannot decrypt empty payload")
        version = data[0]
        if version > 1:
            raise DecodeError(f"unsupported encryption version {version}")
        if len(data) < OVERHEAD_BYTES:
            raise DecodeError(f"payload is too small to decrypt: {len(data)}")
        nonce = bytes(data[1 : 1 + NONCE_BYTES])
        sealed = data[1 + NONCE_BYTES :]
        for cipher in self._ciphers.values():
            try:
                plain = cipher.decrypt(nonce, sealed, associated)
            except InvalidTag:
                continue
            return plain if version else _unpad(plain)
        raise DecodeError("No installed keys could decrypt the message")


def _unpad(plain: bytes) -> bytes:
    padding = plain[-1] if plain else 0
    if not 1 <= padding <= 16 or padding > len(plain):
        raise DecodeError("bad padding in an encrypted message")
    return plain[:-padding]
