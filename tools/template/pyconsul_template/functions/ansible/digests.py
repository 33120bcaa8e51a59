"""Ansible's filters for base64, hashes and passwords."""

from __future__ import annotations

import base64
import hashlib
import secrets
import string
import uuid
from collections.abc import Callable
from functools import partial
from typing import Any

_NAMESPACE = "361E6D51-FAEC-444A-9079-341386DA8E2E"
_CRYPT_DIGITS = "./" + string.digits + string.ascii_uppercase + string.ascii_lowercase
_SCHEMES = {"sha256": ("5", 535_000), "sha512": ("6", 656_000)}
"""The identifier of each scheme, and Ansible's default number of rounds."""
ROUNDS_MAX = 1_000_000
PASSWORD_BYTES_MAX = 512


def _bytes(value: Any, encoding: str = "utf-8") -> bytes:
    return (
        value
        if isinstance(value, bytes)
        else str(value).encode(encoding, "surrogateescape")
    )


def b64encode(value: Any, encoding: str = "utf-8", urlsafe: bool = False) -> str:
    """Encode a value as base64."""
    return base64.b64encode(
        _bytes(value, encoding), b"-_" if urlsafe else None
    ).decode()


def b64decode(value: Any, encoding: str = "utf-8", urlsafe: bool = False) -> str:
    """Decode base64, ignoring white space."""
    text = b"".join(_bytes(value).split())
    raw = base64.b64decode(text, b"-_" if urlsafe else None, validate=True)
    return raw.decode(encoding, "surrogateescape")


def hash_(value: Any, hashtype: str = "sha1") -> str:
    """Return a digest in hexadecimal."""
    return hashlib.new(hashtype, _bytes(value), usedforsecurity=False).hexdigest()


sha1 = checksum = partial(hash_, hashtype="sha1")
md5 = partial(hash_, hashtype="md5")


def to_uuid(value: Any, namespace: str = _NAMESPACE) -> str:
    """Return the version 5 UUID of a value."""
    return str(uuid.uuid5(uuid.UUID(namespace), str(value)))


def password_hash(
    value: Any, hashtype: str = "sha512", salt: Any = None, *, rounds: int = 0
) -> str:
    """Hash a password for ``crypt(3)``."""
    name, password = hashtype.removesuffix("_crypt"), _bytes(value)
    if name not in _SCHEMES:
        raise ValueError(
            "hashtype must be sha512 or sha256; for bcrypt, use sprig_bcrypt"
        )
    scheme, default = _SCHEMES[name]
    rounds = rounds or default
    salt = str(salt or "".join(secrets.choice(_CRYPT_DIGITS) for _ in range(16)))
    if len(salt) > 16 or not set(salt) <= set(_CRYPT_DIGITS):
        raise ValueError("salt must have at most 16 letters, digits, dots or slashes")
    if not 1000 <= rounds <= ROUNDS_MAX:
        raise ValueError(f"rounds must be from 1000 to {ROUNDS_MAX}")
    if len(password) > PASSWORD_BYTES_MAX:
        raise ValueError(f"the password has over {PASSWORD_BYTES_MAX} bytes")
    digest = _sha_crypt(getattr(hashlib, name), password, salt.encode(), rounds)
    setting = "" if rounds == 5000 else f"rounds={rounds}$"
    return f"${scheme}${setting}{salt}${_crypt_text(digest)}"


def _sha_crypt(
    sha: Callable[[bytes], Any], password: bytes, salt: bytes, rounds: int
) -> bytes:
    """Follow Drepper's "Unix crypt using SHA-256 and SHA-512".

    Python has no ``crypt`` module, and passlib is not maintained.
    """

    def stretched(data: bytes, like: bytes) -> bytes:
        return (sha(data).digest() * len(like))[: len(like)]

    both = password + salt + password
    start = password + salt + stretched(both, password)
    for bit in range(len(password).bit_length()):
        start += sha(both).digest() if len(password) >> bit & 1 else password
    digest: bytes = sha(start).digest()
    key = stretched(password * len(password), password)
    spice = stretched(salt * (16 + digest[0]), salt)
    middles = [spice * bool(n % 3) + key * bool(n % 7) for n in range(21)]
    for n in range(rounds):
        first, last = (key, digest) if n % 2 else (digest, key)
        digest = sha(first + middles[n % 21] + last).digest()
    return digest


def _crypt_text(digest: bytes) -> str:
    """Encode a digest in the byte order and alphabet of that specification."""
    third, turn = len(digest) // 3, 1 if len(digest) == 64 else -1
    order = [
        n + (place + turn * n) % 3 * third for n in range(third) for place in (2, 1, 0)
    ]
    number = int.from_bytes(
        bytes(digest[n] for n in order) + digest[3 * third :], "little"
    )
    return "".join(
        _CRYPT_DIGITS[number >> at & 63] for at in range(0, 8 * len(digest), 6)
    )
