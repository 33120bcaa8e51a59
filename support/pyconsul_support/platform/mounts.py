"""Find out whether a directory's file system lasts."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from functools import cache

_TEMPORARY = (b"overlay", b"fuse.fuse-overlayfs", b"tmpfs", b"ramfs")


def is_temporary(directory: os.PathLike[str]) -> bool:
    """Return whether a directory is known to be in memory or in a container's layer."""
    with suppress(OSError):
        return _is_temporary(os.stat(directory).st_dev)
    return False


@cache
def _is_temporary(device: int) -> bool:
    if sys.platform == "linux":
        wanted = b"%d:%d" % (os.major(device), os.minor(device))
        with open("/proc/self/mountinfo", "rb") as mounts:
            for fields in map(bytes.split, mounts):
                if fields[2] == wanted:
                    return fields[fields.index(b"-") + 1] in _TEMPORARY
    return False
