"""Copy extended attributes, and mark a file or directory with an empty one."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

ARE_SUPPORTED = hasattr(os, "setxattr")
"""Whether Python offers extended attributes. A file system can still reject them."""
_os: Any = os  # Its stubs have these functions only for Linux.


def add(path: os.PathLike[str], name: str) -> bool:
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


def copy(old: os.PathLike[str], descriptor: int) -> None:
    """Copy a file's attributes to an open file, where permitted."""
    if ARE_SUPPORTED:
        with suppress(OSError):
            for name in _os.listxattr(old):
                with suppress(OSError):
                    _os.setxattr(descriptor, name, _os.getxattr(old, name))
