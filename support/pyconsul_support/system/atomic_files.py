"""Atomic file replacement: readers see either the old file or the new file.

The new contents are written to a private temporary file in the same directory. That
file gets the requested permissions, is synced to disk, and is renamed. A failure before
the rename, such as a full disk, leaves the old file unchanged and removes the temporary
file. After a power failure, either the old or the new version exists. Pass
``lasting=True`` to guarantee that it is the new version.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator
from typing import BinaryIO

from ..platform.files import open_descriptor, replace, sync_file
from ..platform.files import sync_directory as sync_directory
from ..platform.permissions import set_mode

TEMP_SUFFIX = ".tmp"
"""The file name suffix of temporary files that have not been renamed yet."""


def open_temp_file(path: str) -> tuple[int, str]:
    """Create a temporary file next to ``path``; return its descriptor and path."""
    directory, name = os.path.split(path)
    # The name is hidden and unique, because there can be concurrent writers.
    temp_path = os.path.join(directory, f".{name}.{os.urandom(6).hex()}{TEMP_SUFFIX}")
    flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
    return open_descriptor(temp_path, flags, 0o600, follow_symlinks=False), temp_path


@contextlib.contextmanager
def replacing(
    path: str | os.PathLike[str], mode: int = 0o600, *, lasting: bool = False
) -> Generator[BinaryIO]:
    """Yield a file that atomically replaces ``path`` if the ``with`` block succeeds.

    The file gets the permissions ``mode`` and is synced to disk. If the argument
    ``lasting`` is true, the directory is also synced, so that the replacement survives
    a power failure. Raises ``OSError`` on failure.
    """
    final = os.fspath(path)
    descriptor, temp_path = open_temp_file(final)
    try:
        with open(descriptor, "w+b") as file:
            yield file
            file.flush()
            set_mode(descriptor, mode)
            sync_file(descriptor)
        replace(temp_path, final)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temp_path)
        raise
    if lasting:
        sync_directory(os.path.dirname(final))


def replace_file(
    path: str | os.PathLike[str],
    data: bytes,
    mode: int = 0o600,
    *,
    lasting: bool = False,
) -> None:
    """Atomically replace the contents of the file ``path`` with ``data``.

    The file gets the permissions ``mode``. If ``lasting`` is true, the directory is
    synced to disk too, so that the replacement survives a power failure.
    """
    with replacing(path, mode, lasting=lasting) as file:
        file.write(data)
