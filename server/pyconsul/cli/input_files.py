"""Files that commands are given, or standard input in their place."""

from __future__ import annotations

import sys

from pyconsul_client.system.text_file import decoded

from .errors import CommandError

_MAX_FILE = 16 << 20


def read_file(path: str, failing: str, most: int = -1) -> bytes:
    """Return what is in a file, up to ``most`` bytes.

    ``failing`` begins the error that says why it cannot be read.
    """
    try:
        with open(path, "rb") as file:
            return file.read(most)
    except OSError as error:
        # A folder can be opened, for Go.
        verb = "read" if isinstance(error, IsADirectoryError) else "open"
        reason = (error.strerror or str(error)).lower()
        raise CommandError(f"{failing}{verb} {path}: {reason}") from None


def read_text(path: str, failing: str) -> str:
    """Return the text of a file, or for ``-`` that of standard input.

    ``failing`` begins the error that says why there is none.
    """
    if path == "-":
        data = sys.stdin.buffer.read(_MAX_FILE + 1)
    else:
        data = read_file(path, failing, _MAX_FILE + 1)
    if len(data) > _MAX_FILE:
        raise CommandError(f"{failing}{path}: more than {_MAX_FILE} bytes")
    try:
        return decoded(data)
    except ValueError as error:
        raise CommandError(f"{failing}{path}: {error}") from None
