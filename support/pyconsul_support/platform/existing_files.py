"""Work with files that belong to other programs, which might have them open."""

# pyright: reportMissingModuleSource=false
from __future__ import annotations

import os
import stat
import sys
from collections.abc import Collection
from contextlib import suppress

from . import attributes

BLOCKS_REPLACEMENT = sys.platform == "win32"
"""Whether an open file cannot be replaced, and neither can a hard link to it."""
_ACCESS_DENIED, _SHARING_VIOLATION = 5, 32


def is_held_open(error: OSError) -> bool:
    """Return whether a rename might have failed because Windows has the target open."""
    return getattr(error, "winerror", None) in (_ACCESS_DENIED, _SHARING_VIOLATION)


def copy_attributes(old: int | os.PathLike[str], descriptor: int) -> None:
    """Copy extended attributes, such as the security label, where permitted."""
    attributes.copy(old, descriptor)


def copy_permissions(
    old: os.PathLike[str], status: os.stat_result, descriptor: int
) -> None:
    """Give an open file the mode of the file ``old``, or on Windows its whole DACL."""
    if sys.platform == "win32":
        from typing import Any

        import win32security

        from .windows_errors import os_errors
        from .windows_security import path_of

        api: Any = win32security  # Its stubs leave most types unknown.
        parts = api.DACL_SECURITY_INFORMATION
        with os_errors(os.fspath(old)):
            given = api.GetFileSecurity(os.fspath(old), parts)
            api.SetFileSecurity(path_of(descriptor), parts, given)
    else:
        os.fchmod(descriptor, stat.S_IMODE(status.st_mode))


def open_for_writing(paths: Collection[str]) -> set[str]:
    """Return those real paths that a process has open for writing.

    Linux shows only the processes of this user, and macOS shows none.
    """
    found: set[str] = set()
    if sys.platform == "win32":
        import pywintypes
        import win32con
        import win32file

        access = win32con.GENERIC_READ
        share = win32con.FILE_SHARE_READ | win32con.FILE_SHARE_DELETE
        for path in paths:
            try:
                win32file.CreateFile(
                    path, access, share, None, win32con.OPEN_EXISTING, 0, None
                ).Close()
            except pywintypes.error as error:
                if error.winerror == _SHARING_VIOLATION:
                    found.add(path)
    elif paths:
        import psutil

        try:
            processes = list(psutil.process_iter())
        except OSError, IndexError:  # /proc is unreadable or empty.
            return found
        for process in processes:
            with suppress(psutil.Error, OSError):
                files = process.open_files()
                found.update(f.path for f in files if getattr(f, "mode", "r") != "r")
    return found.intersection(paths)
