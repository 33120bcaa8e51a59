"""Create the files that commands write keys and certificates to."""

from __future__ import annotations

import os

from pyconsul_support.platform.files import open_descriptor

from .errors import CommandError


def create_file(path: str, data: bytes, mode: int) -> None:
    """Write a new file; raise ``CommandError`` if it exists or cannot be written."""
    try:
        # Set the mode at creation so that a key is never exposed, and never overwrite.
        descriptor = open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise CommandError(f"Error writing {path}: {reason}") from None
