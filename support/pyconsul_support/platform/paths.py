"""File names: separators, drive letters, case, and the names that Windows reserves."""

from __future__ import annotations

import os
import re
import stat
import sys

from .links import magic

IGNORES_CASE = sys.platform == "win32"
"""Whether two names that differ only in case are treated as the same file."""
CAN_REPLACE_LINKS = sys.platform != "win32"
"""Whether a link to a directory can be replaced atomically."""
_DRIVE = r"(?:[\\/]{2}[?.][\\/])?[A-Za-z]:[\\/]"
_NOT_ON_WINDOWS = (
    r'[\x00-\x1f<>:"|?*\\]|[. ](?:/|\Z)'
    r"|(?i:(?:^|/)(?:CON|PRN|AUX|NUL|CON(?:IN|OUT)\$|(?:COM|LPT)[1-9¹²³]) *(?:[./]|\Z))"
)


def with_slashes(path: str) -> str:
    """Return a path with ``/`` as its only separator."""
    return path.replace("\\", "/") if sys.platform == "win32" else path


def real_path(path: str) -> str:
    """Return the absolute path without links, and with ``/`` as its separator."""
    return with_slashes(magic.resolve(path))


def partition_path(text: str) -> tuple[str, str]:
    """Split ``PATH:REST`` at the first colon that does not follow a drive letter."""
    drive = re.match(_DRIVE, text) if sys.platform == "win32" else None
    start = drive.end() if drive else 0
    path, _, rest = text[start:].partition(":")
    return text[:start] + path, rest


def can_store(name: str) -> bool:
    """Return whether a file can have exactly this relative path, which uses ``/``.

    Windows would reject the other names, or open another file, a stream or a device.
    """
    return sys.platform != "win32" or re.search(_NOT_ON_WINDOWS, name) is None


def is_link(entry: os.DirEntry[str]) -> bool:
    """Return whether an entry is a symbolic link or a Windows junction."""
    if sys.platform == "win32":
        tag = entry.stat(follow_symlinks=False).st_reparse_tag
        return tag in (stat.IO_REPARSE_TAG_SYMLINK, stat.IO_REPARSE_TAG_MOUNT_POINT)
    else:
        return entry.is_symlink()
