"""The log file that replaces a Windows service's missing stdout and stderr.

The streams go through a pipe, so that the file can be rotated although child processes
inherit them.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import os
import threading
from contextlib import suppress
from typing import Any

from .files import open_descriptor
from .permissions import is_writable_by_others, make_directories
from .windows_security import account_sid

ROTATE_BYTES = 16 << 20
"""The size at which the file replaces the one older file that is kept."""
_DRAIN_S = 1.0


def log_path(service: str) -> str:
    """Return the path of a service's log file."""
    root = os.environ.get("PROGRAMDATA", r"C:\ProgramData")
    # Each service has its own directory, because their accounts can differ.
    return os.path.join(root, f"pyconsul-{service}", "output.log")


class RotatedLog:
    """A private file that is appended to, and rotated at ``ROTATE_BYTES``."""

    def __init__(self, path: str) -> None:
        directory = os.path.dirname(path)
        make_directories(directory, 0o700)
        # Any user can create the directory first, to read or redirect the log.
        if os.lstat(directory).st_reparse_tag or is_writable_by_others(directory):
            raise PermissionError(
                f"{directory} is a link or is writable by other users; delete it"
            )
        self._path = path
        self._descriptor = self._open()

    def write(self, data: bytes) -> None:
        """Append ``data``; raises ``OSError``."""
        if os.fstat(self._descriptor).st_size >= ROTATE_BYTES:
            with suppress(OSError):  # A reader has it open; the next write retries.
                with suppress(FileNotFoundError):
                    os.replace(self._path, f"{self._path}.1")
                old, self._descriptor = self._descriptor, self._open()
                os.close(old)
        os.write(self._descriptor, data)

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)

    def _open(self) -> int:
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        return open_descriptor(self._path, flags, 0o600, follow_symlinks=False)


def open_log(service: str) -> RotatedLog:
    """Open a service's log file; raises ``OSError``."""
    try:
        return RotatedLog(log_path(service))
    except PermissionError, FileExistsError:
        # The directory can belong to the account that ran the service before.
        return RotatedLog(log_path(f"{service}-{account_sid()}"))


class ServiceLog:
    """Sends descriptors 1 and 2 to the service's log file until it is closed."""

    def __init__(self, service: str) -> None:
        import msvcrt

        import win32api  # pyright: ignore[reportMissingModuleSource]

        api: Any = win32api
        # The files below must not get one of the standard descriptors.
        while (null := os.open(os.devnull, os.O_RDWR | os.O_BINARY)) <= 2:
            os.set_inheritable(null, True)
        self._null = null
        self._log = open_log(service)
        self._pipe, writer = os.pipe()
        msvcrt.setmode(self._pipe, os.O_BINARY)
        for number, source in enumerate((null, writer, writer)):
            os.dup2(source, number)
            msvcrt.setmode(number, os.O_BINARY)
            handle = msvcrt.get_osfhandle(number)
            api.SetStdHandle(win32api.STD_INPUT_HANDLE - number, handle)
        os.close(writer)
        sys.stdin = os.fdopen(0, closefd=False)
        sys.stdout, sys.stderr = (
            os.fdopen(number, "w", 1, errors="backslashreplace", closefd=False)
            for number in (1, 2)
        )
        self._thread = threading.Thread(target=self._copy, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Write the remaining output to the file, and discard any later output."""
        for number, stream in ((1, sys.stdout), (2, sys.stderr)):
            with suppress(OSError, ValueError):
                stream.flush()
            os.dup2(self._null, number)
        self._thread.join(_DRAIN_S)  # A child can still hold the pipe open.

    def _copy(self) -> None:
        while data := os.read(self._pipe, 1 << 16):
            with suppress(OSError):  # A full disk must not block the program.
                self._log.write(data)
        self._log.close()
