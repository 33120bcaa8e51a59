"""Provide CA certificates that were given as text to the commands, as a file."""

from __future__ import annotations

import atexit
import contextlib
import os
import tempfile


def write_ca_file(certificates: str) -> str:
    """Write certificates to a private file that is deleted at exit; return its path."""
    descriptor, name = tempfile.mkstemp(prefix="pyconsul-template-", suffix=".pem")
    with open(descriptor, "w", encoding="ascii", errors="replace") as file:
        file.write(certificates)

    def remove() -> None:
        with contextlib.suppress(OSError):
            os.unlink(name)

    atexit.register(remove)
    return name
