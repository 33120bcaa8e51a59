"""Files that are replaced as a whole: a reader sees the old one or the new one.

The new one is written beside the old one, private until its mode is set, synced
to disk and renamed. Whatever fails before that, a full disk say, leaves the old
one as it was and nothing else behind. After a power cut there is one of the two,
with ``lasting`` the new one.
"""

from __future__ import annotations

import contextlib
import os

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Generator
    from typing import BinaryIO

ASIDE = ".tmp"
"""How the name of a file ends that is not in its place yet."""


def open_aside(path: str) -> tuple[int, str]:
    """Make a new, empty file beside ``path``; return its descriptor and its name."""
    folder, name = os.path.split(path)
    # Hidden, and of its own for each writer: several may be at it.
    aside = os.path.join(folder, f".{name}.{os.urandom(6).hex()}{ASIDE}")
    flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    return os.open(aside, flags, 0o600), aside


@contextlib.contextmanager
def replacing(
    path: str | os.PathLike[str], mode: int = 0o600, *, lasting: bool = False
) -> Generator[BinaryIO]:
    """Give a file that takes the place of ``path`` when the block ends well.

    Raises ``OSError``. Waits for the disk, with ``lasting`` for the name's sake, too.
    """
    final = os.fspath(path)
    descriptor, aside = open_aside(final)
    try:
        with open(descriptor, "w+b") as file:
            yield file
            file.flush()
            os.fchmod(descriptor, mode)
            os.fsync(descriptor)
        os.replace(aside, final)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(aside)
        raise
    if lasting:
        sync_folder(os.path.dirname(final))


def replace_file(
    path: str | os.PathLike[str],
    data: bytes,
    mode: int = 0o600,
    *,
    lasting: bool = False,
) -> None:
    """Make ``data`` the content of a file, as ``replacing`` does."""
    with replacing(path, mode, lasting=lasting) as file:
        file.write(data)


def sync_folder(path: str | os.PathLike[str]) -> None:
    """Have the names in a folder on disk before returning."""
    descriptor = os.open(path or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
