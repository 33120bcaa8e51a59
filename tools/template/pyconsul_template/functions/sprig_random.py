"""Sprig's functions for random values, password hashes and AES."""

from __future__ import annotations

import base64
import hashlib
import hmac
import importlib
import secrets
import string
import uuid

from cryptography.hazmat.primitives import padding
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

LENGTH_MAX = 65_536
_AES_BLOCK = 16
_BCRYPT_COST = 10


def _length(count: int) -> int:
    if count > LENGTH_MAX:
        raise ValueError(f"the length {count} is over {LENGTH_MAX}")
    return max(count, 0)


def _random_text(alphabet: str, count: int) -> str:
    return "".join(secrets.choice(alphabet) for _ in range(_length(count)))


def _encoded(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def random_alphanumeric(count: int) -> str:
    """Return a string of ``count`` random letters and digits."""
    return _random_text(string.ascii_letters + string.digits, count)


def random_letters(count: int) -> str:
    """Return a string of ``count`` random letters."""
    return _random_text(string.ascii_letters, count)


def random_ascii(count: int) -> str:
    """Return a string of ``count`` random printable ASCII characters."""
    return _random_text("".join(map(chr, range(32, 127))), count)


def random_digits(count: int) -> str:
    """Return a string of ``count`` random digits."""
    return _random_text(string.digits, count)


def random_bytes(count: int) -> str:
    """Return ``count`` random bytes, encoded in base64."""
    return base64.b64encode(secrets.token_bytes(_length(count))).decode()


def random_integer(low: int, high: int) -> int:
    """Return a random integer from ``low`` up to, but not including, ``high``."""
    if high <= low:
        raise ValueError("the maximum must be greater than the minimum")
    return low + secrets.randbelow(high - low)


def shuffled(text: str) -> str:
    """Return a string's characters in random order."""
    return "".join(secrets.SystemRandom().sample(text, len(text)))


def random_uuid() -> str:
    """Return a version 4 UUID."""
    return str(uuid.uuid4())


def bcrypt_hash(password: str) -> str:
    """Return a password's bcrypt hash, in the ``$2a$`` format that Go writes."""
    try:
        bcrypt = importlib.import_module("bcrypt")
    except ImportError:
        raise ValueError("install the bcrypt package: pip install bcrypt") from None
    salt = bcrypt.gensalt(_BCRYPT_COST, b"2a")
    return bcrypt.hashpw(_encoded(password), salt).decode()


def htpasswd(user: str, password: str) -> str:
    """Return an Apache htpasswd line with the user name and bcrypt password hash."""
    if ":" in user:
        raise ValueError("the user name contains a colon")
    return f"{user}:{bcrypt_hash(password)}"


def _aes(password: str, vector: bytes) -> Cipher[modes.CBC]:
    # Sprig uses the password itself as the key, without key derivation.
    key = _encoded(password)[:32].ljust(32, b"\0")
    return Cipher(algorithms.AES(key), modes.CBC(vector))


def encrypt_aes(password: str, text: str) -> str:
    """Encrypt with AES-256-CBC; return the IV and the ciphertext in base64."""
    if not text:
        return ""
    vector = secrets.token_bytes(_AES_BLOCK)
    padder, cipher = padding.PKCS7(128).padder(), _aes(password, vector).encryptor()
    padded = padder.update(_encoded(text)) + padder.finalize()
    return base64.b64encode(vector + cipher.update(padded) + cipher.finalize()).decode()


def decrypt_aes(password: str, text: str) -> str:
    """Decrypt the result of ``encrypt_aes``."""
    if not text:
        return ""
    data = base64.b64decode(text, validate=True)
    cipher = _aes(password, data[:_AES_BLOCK]).decryptor()
    padded = cipher.update(data[_AES_BLOCK:]) + cipher.finalize()
    unpadder = padding.PKCS7(128).unpadder()
    plain = unpadder.update(padded) + unpadder.finalize()
    return plain.decode("utf-8", "surrogateescape")


# The constants of the Master Password algorithm.
_SCOPE = b"com.lyndir.masterpassword"
_CONSONANTS = "BCDFGHJKLMNPQRSTVWXYZ"
_LETTERS = f"AEIOUaeiou{_CONSONANTS}{_CONSONANTS.lower()}"
_CHARACTERS = {
    "C": _CONSONANTS,
    "c": _CONSONANTS.lower(),
    "v": "aeiou",
    "a": _LETTERS,
    "n": string.digits,
    "o": "@&%?,=[]_:-+*$#!'^~;()/.",
    "x": f"{_LETTERS}{string.digits}!@#$%^&*()",
}
_LONG_SYLLABLES = (
    ("Cvcv", "Cvcv", "Cvcv"),
    ("Cvcc", "Cvcv", "Cvcv"),
    ("Cvcv", "Cvcc", "Cvcv"),
    ("Cvcv", "Cvcv", "Cvcc"),
    ("Cvcc", "Cvcc", "Cvcv"),
    ("Cvcv", "Cvcc", "Cvcc"),
    ("Cvcc", "Cvcv", "Cvcc"),
)
_PATTERNS = {
    "maximum": ["ano" + "x" * 17, "a" + "x" * 17 + "no"],
    "long": [
        "".join((*parts[:at], "no", *parts[at:]))
        for parts in _LONG_SYLLABLES
        for at in (1, 2, 3)
    ],
    "medium": ["CvcnoCvc", "CvcCvcno"],
    "short": ["Cvcn"],
    "basic": ["aaanaaan", "aannaaan", "aaannaaa"],
    "pin": ["nnnn"],
}


def derive_password(counter: int, kind: str, master: str, user: str, site: str) -> str:
    """Derive a site's password from a master password (Master Password algorithm)."""
    if kind not in _PATTERNS:
        raise ValueError(f"the password type is not one of {', '.join(_PATTERNS)}")
    key = hashlib.scrypt(
        _encoded(master), salt=_scoped(user), n=32768, r=8, p=2, maxmem=1 << 26
    )
    first, *seed = hmac.digest(key, _scoped(site) + counter.to_bytes(4), "sha256")
    pattern = _PATTERNS[kind][first % len(_PATTERNS[kind])]
    alphabets = (_CHARACTERS[letter] for letter in pattern)
    pairs = zip(alphabets, seed, strict=False)
    return "".join(alphabet[byte % len(alphabet)] for alphabet, byte in pairs)


def _scoped(name: str) -> bytes:
    return _SCOPE + len(_encoded(name)).to_bytes(4) + _encoded(name)
