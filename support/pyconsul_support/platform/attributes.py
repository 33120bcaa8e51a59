"""Mark a file or directory with an empty extended attribute."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

ARE_SUPPORTED = sys.platform == "linux"
"""Whether Python offers extended attributes. A file system can still reject them."""


def add(path: os.PathLike[str], name: str) -> bool:
    """Add the attribute, and return whether that succeeded."""
    if sys.platform == "linux":
        with suppress(OSError):
            os.setxattr(path, f"user.{name}", b"")
            return True
    return False


def has(path: os.PathLike[str], name: str) -> bool:
    """Return whether the attribute exists."""
    if sys.platform == "linux":
        with suppress(OSError):
            os.getxattr(path, f"user.{name}")
            return True
    return False


def remove(path: os.PathLike[str], name: str) -> None:
    """Remove the attribute, if it exists."""
    if sys.platform == "linux":
        with suppress(OSError):
            os.removexattr(path, f"user.{name}")
