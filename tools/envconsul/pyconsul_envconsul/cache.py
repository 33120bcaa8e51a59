"""An on-disk cache of the last variables, for starting while Consul is unreachable.

The file is JSON with mode 0600. With a key, its content is encrypted (AES-256-GCM), so
that a copied disk or backup reveals nothing. This module is imported only if a cache is
configured.
"""

from __future__ import annotations

import json
import os
import stat
from binascii import Error as CodingError
from binascii import a2b_base64, b2a_base64

from pyconsul_client.limits import Limit

from .output import write_private

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from .sources import Source

    Variables = dict[bytes, bytes]

MAX_CACHE = Limit(64 * 1024 * 1024, "envconsul_cache_bytes")
"""Bytes in the cache file of `-start-without-consul`; a larger file is ignored."""
MAX_KEY_FILE = 4096
KEY_SIZE = 32
NONCE_SIZE = 12
_PURPOSE = b"pyconsul envconsul cache 1"


class Cache:
    """The variable cache file; ``key_file`` holds a base64 32-byte key, or is ``""``.

    Raises ValueError if the key file cannot be used.
    """

    def __init__(self, path: str, key_file: str = "") -> None:
        self.path = path
        self._key = _read_key(key_file) if key_file else b""

    def write(self, variables: Mapping[bytes, bytes]) -> None:
        """Replace the cache with ``variables``; raises OSError."""
        pairs = {
            os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()
        }
        content: dict[str, object] = {"version": 1, "variables": pairs}
        if self._key:
            sealed = _encrypt(self._key, json.dumps(pairs).encode())
            content = {"version": 1, "sealed": sealed}
        directory = os.path.dirname(self.path)
        if directory and not os.path.isdir(directory):
            os.makedirs(directory, 0o700, exist_ok=True)
        write_private(self.path, json.dumps(content).encode())

    def read(self) -> Variables | None:
        """Return the cached variables, or ``None`` if the file does not exist.

        Raises ValueError if the file cannot be used. That includes a file that other
        users can write, because they could control the child's environment.
        """
        try:
            with open(self.path, "rb") as file:
                _check_owner(os.fstat(file.fileno()))
                data = file.read(MAX_CACHE + 1)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise ValueError((error.strerror or str(error)).lower()) from error
        try:
            found = json.loads(data)
            if found["version"] != 1:
                raise ValueError("unsupported cache version")
            if bool(self._key) != ("sealed" in found):
                raise ValueError("sealed" if "sealed" in found else "not sealed")
            pairs: dict[str, str] = found.get("variables", {})
            if self._key:
                pairs = json.loads(_decrypt(self._key, found["sealed"]))
            return {
                os.fsencode(name): os.fsencode(value) for name, value in pairs.items()
            }
        except (KeyError, TypeError, AttributeError, RecursionError) as error:
            raise ValueError("not a cache of variables") from error


def default_path(
    environ: Mapping[str, str], url: str, sources: Sequence[Source]
) -> str:
    """Return a cache path in the user's state directory, unique to agent and sources.

    Source: systemd.exec (``STATE_DIRECTORY``), XDG base directories. Raises ValueError
    if the environment defines no such directory.
    """
    from hashlib import sha256

    directory = environ.get("STATE_DIRECTORY", "").partition(":")[0]
    if not directory:
        directory = environ.get("XDG_STATE_HOME", "")
        if not directory and environ.get("HOME"):
            directory = os.path.join(environ["HOME"], ".local", "state")
        if not directory:
            raise ValueError("no directory for the cache: set -cache FILE")
        directory = os.path.join(directory, "envconsul")
    what = json.dumps([url, [source.query for source in sources]])
    return os.path.join(directory, sha256(what.encode()).hexdigest()[:32] + ".json")


def _check_owner(found: os.stat_result) -> None:
    if not stat.S_ISREG(found.st_mode):
        raise ValueError("not a regular file")
    if found.st_uid not in (0, os.geteuid()) or found.st_mode & 0o022:
        raise ValueError("writable by other users")


def _read_key(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            text = file.read(MAX_KEY_FILE)
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise ValueError(f"{path}: {reason}") from error
    try:
        key = a2b_base64(text.strip(), strict_mode=True)
    except CodingError:
        key = b""
    if len(key) != KEY_SIZE:
        raise ValueError(f"{path}: expected {KEY_SIZE} bytes in base64")
    return key


def _encrypt(key: bytes, data: bytes) -> str:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    nonce = os.urandom(NONCE_SIZE)
    sealed = nonce + AESGCM(key).encrypt(nonce, data, _PURPOSE)
    return b2a_base64(sealed, newline=False).decode()


def _decrypt(key: bytes, sealed: str) -> bytes:
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    data = a2b_base64(sealed, strict_mode=True)
    try:
        return AESGCM(key).decrypt(data[:NONCE_SIZE], data[NONCE_SIZE:], _PURPOSE)
    except (InvalidTag, ValueError) as error:
        raise ValueError("encrypted with another key, or modified") from error
