"""Copy extended attributes, and mark a path with an empty one or an access time."""

from __future__ import annotations

import os
import stat
import time
import zlib
from contextlib import suppress
from typing import Any

ARE_SUPPORTED = hasattr(os, "setxattr")
"""Whether Python offers extended attributes. A file system can still reject them."""
_os: Any = os  # Its stubs have these functions only for Linux.
_YEAR_2037 = 2_114_380_800


def add(path: int | os.PathLike[str], name: str) -> bool:
    """Add the attribute, and return whether that succeeded."""
    if ARE_SUPPORTED:
        with suppress(OSError):
            _os.setxattr(path, f"user.{name}", b"")
            return True
    return False


def has(path: os.PathLike[str], name: str) -> bool:
    """Return whether the attribute exists."""
    if ARE_SUPPORTED:
        with suppress(OSError):
            _os.getxattr(path, f"user.{name}")
            return True
    return False


def remove(path: os.PathLike[str], name: str) -> None:
    """Remove the attribute, if it exists."""
    if ARE_SUPPORTED:
        with suppress(OSError):
            _os.removexattr(path, f"user.{name}")


def copy(old: int | os.PathLike[str], descriptor: int) -> None:
    """Copy a file's attributes to an open file, where permitted."""
    if ARE_SUPPORTED:
        with suppress(OSError):
            for name in _os.listxattr(old):
                with suppress(OSError):
                    _os.setxattr(descriptor, name, _os.getxattr(old, name))


def add_time_mark(path: int | os.PathLike[str], name: str) -> bool:
    """Mark a path by its access time, and return whether that outlasts a read.

    With the usual mount options, a read does not replace an access time in the future.
    """
    with suppress(OSError):
        found = os.stat(path)
        if stat.S_ISDIR(found.st_mode) or stat.S_ISREG(found.st_mode):
            if not has_time_mark(path, name):
                os.utime(path, ns=(_time_of(name), found.st_mtime_ns))
                _read(path)
            return has_time_mark(path, name)
    return False


def has_time_mark(path: int | os.PathLike[str], name: str) -> bool:
    """Return whether the path has this mark in its access time."""
    with suppress(OSError):
        return os.stat(path).st_atime_ns == _time_of(name)
    return False


def remove_time_mark(path: os.PathLike[str], name: str) -> None:
    """Reset the access time, if it has this mark."""
    if has_time_mark(path, name):
        with suppress(OSError):
            os.utime(path, ns=(time.time_ns(), os.stat(path).st_mtime_ns))


def _time_of(name: str) -> int:
    return (_YEAR_2037 + zlib.crc32(name.encode()) % 30_000_000) * 10**9


def _read(path: int | os.PathLike[str]) -> None:
    if os.path.isdir(path):
        with os.scandir(path) as entries:
            next(entries, None)
    else:
        with open(path, "rb", closefd=not isinstance(path, int)) as file:
            file.read(1)
