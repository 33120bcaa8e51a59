"""Decode user-written text files in the encodings that common editors produce.

UTF-8 is accepted with or without a byte-order mark. UTF-16 is accepted only with a
byte-order mark. All line endings are converted to LF.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ..errors import SettingsError, reason_of
from ..limits import Limit

if TYPE_CHECKING:
    from os import PathLike

MAX_BYTES = Limit(4 * 1024 * 1024, "settings_file_bytes")
"""Bytes in a tool's configuration file; a larger file is rejected."""


def read_text(path: str | PathLike[str], most: int = MAX_BYTES) -> str:
    """Read and decode the text file ``path``, which can have at most ``most`` bytes.

    Raises SettingsError, with the path in its message, if the file is unreadable, too
    large or not valid text.
    """
    try:
        with open(path, "rb") as file:
            data = file.read(most + 1)
    except OSError as error:
        from ..secret_values import quotable_path

        shown = quotable_path(str(path))
        raise SettingsError(f"{shown}: {reason_of(error)}") from error
    if len(data) > most:
        raise SettingsError(f"{path}: larger than {most} bytes")
    try:
        return decoded(data)
    except ValueError as error:
        raise SettingsError(f"{path}: {error}") from error


def decoded(data: bytes, errors: str = "strict", *, keep_ends: bool = False) -> str:
    """Decode a text file's bytes to a string.

    Raises ValueError, whose message shows the invalid byte, if decoding fails.
    ``keep_ends`` preserves the line endings, for text that is passed on verbatim.
    """
    code = "utf-16" if data.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig"
    if errors == "strict" and b"\0" in data[:2]:
        raise ValueError("UTF-16 without a byte-order mark; save the file as UTF-8")
    try:
        text = data.decode(code, errors)
    except UnicodeDecodeError as error:
        import re

        if code == "utf-16":
            raise ValueError("invalid UTF-16; save the file as UTF-8") from error
        line = data.count(b"\n", 0, error.start) + 1
        byte = data[error.start]
        what = f"byte 0x{byte:02x} in line {line}; save the file as UTF-8"
        # Isolated non-ASCII bytes, as in "Müller", suggest a Western European encoding.
        if not re.search(rb"[\x80-\xff]{3}", data):
            what += " (now it looks like Windows-1252)"
        raise ValueError(f"not UTF-8: {what}") from error
    return text if keep_ends else text.replace("\r\n", "\n").replace("\r", "\n")


def decoded_pem(data: bytes) -> str:
    """Decode a PEM file, without the indentation that a copy from YAML leaves."""
    return "\n".join(line.strip() for line in decoded(data, "replace").split("\n"))
