"""Text files that people write, with any editor: the one place that decodes them.

UTF-8 with or without a byte-order mark, UTF-16 with one; every end of a line becomes
``\\n``.
"""

from __future__ import annotations

from ..errors import SettingsError
from ..limits import Limit

TYPE_CHECKING = False
if TYPE_CHECKING:
    from os import PathLike

MAX_BYTES = Limit(4 * 1024 * 1024, "settings_file_bytes")
"""A settings file of a tool; it is refused."""


def read_text(path: str | PathLike[str], most: int = MAX_BYTES) -> str:
    """Return a file's text; raises SettingsError, which names the file."""
    try:
        with open(path, "rb") as file:
            data = file.read(most + 1)
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise SettingsError(f"{path}: {reason}") from error
    if len(data) > most:
        raise SettingsError(f"{path}: larger than {most} bytes")
    try:
        return decoded(data)
    except ValueError as error:
        raise SettingsError(f"{path}: {error}") from error


def decoded(data: bytes, errors: str = "strict", *, keep_ends: bool = False) -> str:
    """Return a file's bytes as text; ValueError says which byte is wrong.

    ``keep_ends`` leaves ends of lines as they are, for text that is handed on.
    """
    code = "utf-16" if data.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig"
    if errors == "strict" and b"\0" in data[:2]:
        raise ValueError("UTF-16 without a byte-order mark; save the file as UTF-8")
    try:
        text = data.decode(code, errors)
    except UnicodeDecodeError as error:
        import re

        if code == "utf-16":
            raise ValueError("broken UTF-16; save the file as UTF-8") from error
        line = data.count(b"\n", 0, error.start) + 1
        byte = data[error.start]
        what = f"byte 0x{byte:02x} in line {line}; save the file as UTF-8"
        # Single letters beyond ASCII, as in Müller: a language of western Europe.
        if not re.search(rb"[\x80-\xff]{3}", data):
            what += " (now it looks like Windows-1252)"
        raise ValueError(f"not UTF-8: {what}") from error
    return text if keep_ends else text.replace("\r\n", "\n").replace("\r", "\n")
