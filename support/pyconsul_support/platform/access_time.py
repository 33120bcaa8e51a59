"""Mark a file or directory through its access time, without creating anything.

With the usual mount options, a read does not replace an access time in the future.
"""

from __future__ import annotations

import os
import stat
import time
import zlib
from contextlib import suppress

_YEAR_2037 = 2_114_380_800


def mark(path: os.PathLike[str], name: str) -> bool:
    """Replace any other mark, and return whether the new one outlasts a read."""
    with suppress(OSError):
        found = os.stat(path)
        if stat.S_ISDIR(found.st_mode) or stat.S_ISREG(found.st_mode):
            if not is_marked(path, name):
                os.utime(path, ns=(_time_of(name), found.st_mtime_ns))
                _read(path)
            return is_marked(path, name)
    return False


def is_marked(path: os.PathLike[str], name: str) -> bool:
    """Return whether the path has this mark."""
    with suppress(OSError):
        return os.stat(path).st_atime_ns == _time_of(name)
    return False


def unmark(path: os.PathLike[str], name: str) -> None:
    """Remove the mark, if the path has it."""
    if is_marked(path, name):
        with suppress(OSError):
            os.utime(path, ns=(time.time_ns(), os.stat(path).st_mtime_ns))


def _time_of(name: str) -> int:
    return (_YEAR_2037 + zlib.crc32(name.encode()) % 30_000_000) * 10**9


def _read(path: os.PathLike[str]) -> None:
    if os.path.isdir(path):
        with os.scandir(path) as entries:
            next(entries, None)
    else:
        with open(path, "rb") as file:
            file.read(1)
