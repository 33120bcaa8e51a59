"""Test a path's type, and raise ``OSError`` if it cannot be examined.

The methods of ``pathlib.Path`` return false for every error, so an inaccessible file
or a failing disk would look like a missing file.
"""

from __future__ import annotations

import errno
import os
import stat

type _Path = str | os.PathLike[str]

_MISSING = (errno.ENOENT, errno.ENOTDIR, errno.EBADF, errno.ELOOP)
# The drive is not ready, the name is invalid, or a link cannot be resolved.
_MISSING_ON_WINDOWS = (21, 123, 1921)


def _mode(path: _Path, *, follow_symlinks: bool = True) -> int | None:
    try:
        return os.stat(path, follow_symlinks=follow_symlinks).st_mode
    except OSError as error:
        windows_code = getattr(error, "winerror", None)
        if error.errno in _MISSING or windows_code in _MISSING_ON_WINDOWS:
            return None
        raise
    except ValueError:  # No file can have this name.
        return None


def exists(path: _Path) -> bool:
    """Return whether the path, or the target of a link, exists."""
    return _mode(path) is not None


def is_file(path: _Path) -> bool:
    """Return whether the path leads to a regular file."""
    return stat.S_ISREG(_mode(path) or 0)


def is_dir(path: _Path) -> bool:
    """Return whether the path leads to a directory."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_fifo(path: _Path) -> bool:
    """Return whether the path leads to a pipe."""
    return stat.S_ISFIFO(_mode(path) or 0)


def is_char_device(path: _Path) -> bool:
    """Return whether the path leads to a character device."""
    return stat.S_ISCHR(_mode(path) or 0)


def is_symlink(path: _Path) -> bool:
    """Return whether the path itself is a symbolic link."""
    return stat.S_ISLNK(_mode(path, follow_symlinks=False) or 0)
