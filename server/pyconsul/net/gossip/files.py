"""A gossip pool's files: its keyring and the Serf snapshot used for rejoining.

``serf/local.keyring`` is a JSON array of base64 keys with the primary key first
(two-space indent, mode 0600). ``serf/local.snapshot`` is text with one record per line.
Both are replaced by an atomic rename, so a power failure leaves either the old or the
new file. All functions block and should run in a thread.
"""

from __future__ import annotations

import base64
import contextlib
import json
import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from pyconsul.gossip.keyring import KEY_SIZES
from pyconsul.types.errors import StartError, format_os_error
from pyconsul_support.formats.gobase64 import decode
from pyconsul_support.platform.permissions import make_directories
from pyconsul_support.system.atomic_files import replace_file
from pyconsul_support.system.text_file import decoded

_log = logging.getLogger(__name__)
_MAX_KEYRING = 1 << 20
_MAX_SNAPSHOT = 64 << 20


def decode_key(text: str) -> bytes:
    """Decode a base64 gossip encryption key; raise ``StartError`` if it is invalid."""
    failing = "Failed to configure keyring: Invalid key"
    try:
        key = decode(text)
    except ValueError as error:
        raise StartError(f"{failing}: {error}") from None
    if len(key) not in KEY_SIZES:
        raise StartError(f"{failing}: key size must be 16, 24 or 32 bytes")
    return key


def load_keyring(path: Path) -> list[bytes] | None:
    """Return a keyring file's keys, primary first, or ``None`` if the file is missing.

    Raise ``StartError`` if the file is unreadable, invalid or has no keys.
    """
    try:
        with path.open("rb") as file:
            data = file.read(_MAX_KEYRING)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StartError(
            f"Failed to configure keyring: {format_os_error(error)}"
        ) from error
    try:
        texts = msgspec.json.decode(decoded(data), type=list[str])
    except ValueError as error:
        raise StartError(f"Failed to configure keyring: {path}: {error}") from None
    if not texts:
        raise StartError(
            f"Failed to configure keyring: no keys present in keyring: {path}"
        )
    try:
        return [decode_key(text) for text in texts]
    except StartError as error:
        raise StartError(f"{error} (in {path})") from None


def open_keyring(path: Path | None, encrypt: str) -> list[bytes]:
    """Return the initial gossip encryption keys; an empty list disables encryption.

    ``encrypt`` is a base64 key or empty. It seeds a missing keyring file, but an
    existing file takes precedence. Without ``path``, the keyring is kept only in
    memory. Raise ``StartError`` on failure.
    """
    wanted = [decode_key(encrypt)] if encrypt else []
    keys = load_keyring(path) if path is not None else None
    if keys is None:
        if wanted and path is not None:
            try:
                save_keyring(path, wanted)
            except OSError as error:
                text = f"Failed to configure keyring: {format_os_error(error)}"
                raise StartError(text) from error
        return wanted
    if wanted and wanted[0] not in keys:
        _log.warning(
            "keyring doesn't include key provided with -encrypt, using keyring"
        )
    return keys


def save_keyring(path: Path, keys: Sequence[bytes]) -> None:
    """Durably replace the keyring file; can raise ``OSError``."""
    texts = [base64.b64encode(key).decode() for key in keys]
    make_directories(path.parent, 0o700)
    replace_file(path, json.dumps(texts, indent=2).encode(), lasting=True)


def load_snapshot(path: Path) -> bytes:
    """Return a Serf snapshot file's content, or ``b""`` if the file is missing.

    Raise ``StartError`` if the file cannot be read.
    """
    try:
        with path.open("rb") as file:
            return file.read(_MAX_SNAPSHOT)
    except FileNotFoundError:
        return b""
    except OSError as error:
        raise StartError(
            f"Failed to open snapshot: {format_os_error(error)}"
        ) from error


class SnapshotFile:
    """An open Serf snapshot file that can be appended to or replaced."""

    def __init__(self, path: Path) -> None:
        """Open the file, creating it if it is missing; can raise ``OSError``."""
        self._path = path
        make_directories(path.parent, 0o700)
        _drop_torn_line(path)
        self._file: Any = path.open("ab")

    def append(self, data: bytes) -> None:
        """Append complete lines and flush, without syncing; raises ``OSError``."""
        if self._file is None:
            self._file = self._path.open("ab")
        self._file.write(data)
        self._file.flush()

    def replace(self, data: bytes) -> None:
        """Durably replace the file's content with ``data``; can raise ``OSError``."""
        # Windows cannot replace an open file.
        with contextlib.suppress(OSError):  # ``data`` supersedes unwritten lines.
            self.close()
        self._file = None
        replace_file(self._path, data, 0o644, lasting=True)

    def close(self) -> None:
        """Flush and close the file."""
        if self._file is not None:
            self._file.close()


def _drop_torn_line(path: Path) -> None:
    """Truncate a partial last line left by a power failure."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return
    whole = data.rfind(b"\n") + 1
    if whole < len(data):
        os.truncate(path, whole)
