"""Open, replace, lock and sync files in the same way on every system.

On Windows, descriptors translate newlines by default, and a file that another program
holds open, such as a virus scanner, cannot be replaced or removed.
"""

from __future__ import annotations

import errno
import os
import sys
import time
from _thread import allocate_lock
from typing import TYPE_CHECKING, Literal

from .linux_calls import memfd_create

if TYPE_CHECKING:
    from collections.abc import Callable

    Path = str | os.PathLike[str]

HAS_DURABLE_LOG = sys.platform != "win32"
"""Whether directories and single writes can be synced, as the Raft log requires."""
HELD_OPEN_TIMEOUT_S = 2.0
"""Seconds to retry an operation on a file that another program holds open."""
_ERROR_ACCESS_DENIED = 5  # Also the error for replacing an open file.
_HELD_OPEN_ERRORS = (_ERROR_ACCESS_DENIED, 32, 33)  # Sharing and lock violations.
_position_lock = allocate_lock()

if sys.platform == "win32":
    WRITE_THROUGH = NON_BLOCKING = NO_FOLLOW = ONLY_DIRECTORY = ONLY_PATH = 0
else:
    import fcntl

    _FULL_SYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)
    WRITE_THROUGH = os.O_DSYNC
    """The flag that syncs every write. Windows has none, and runs no durable server."""
    NON_BLOCKING = os.O_NONBLOCK
    """The flag that keeps a FIFO from blocking. Windows has no FIFOs."""
    NO_FOLLOW, ONLY_DIRECTORY = os.O_NOFOLLOW, os.O_DIRECTORY
    ONLY_PATH: int = getattr(os, "O_PATH", 0)
    """Linux's flag that opens a directory or a link without reading it."""


def open_descriptor(
    path: Path, flags: int, mode: int = 0o666, *, follow_symlinks: bool = True
) -> int:
    """Open a file like ``os.open``, in binary mode and not inherited by children.

    On Windows, a new file whose ``mode`` denies others read access is private from the
    start (see ``permissions``), and the file can be renamed while it is open.
    """
    if sys.platform == "win32":
        from .windows_files import open_descriptor

        return open_descriptor(os.fspath(path), flags, mode, follow_symlinks)
    else:
        return os.open(path, flags if follow_symlinks else flags | os.O_NOFOLLOW, mode)


def make_blocking(descriptor: int) -> None:
    """Remove the flag ``NON_BLOCKING`` from an open file."""
    if sys.platform != "win32":
        os.set_blocking(descriptor, True)


def replace(source: Path, destination: Path) -> None:
    """Rename like ``os.replace``. On Windows, this can wait, so call it in a thread."""
    retry_while_held_open(lambda: os.replace(source, destination))


def remove(path: Path) -> None:
    """Remove like ``os.unlink``. On Windows, this can wait, so call it in a thread."""
    retry_while_held_open(lambda: os.unlink(path))


def retry_while_held_open(operation: Callable[[], object]) -> None:
    """Run a file operation, and retry it while Windows reports the file as in use."""
    deadline = time.monotonic() + HELD_OPEN_TIMEOUT_S
    delay = 0.005
    while True:
        try:
            operation()
        except OSError as error:
            if getattr(error, "winerror", None) not in _HELD_OPEN_ERRORS:
                raise
            if time.monotonic() >= deadline:
                error.strerror = f"{error.strerror} (is it open in another program?)"
                raise
            time.sleep(delay)
            delay = min(delay * 2, 0.1)
        else:
            return


def sync_file(descriptor: int) -> None:
    """Make a file's data survive a power loss."""
    os.fsync(descriptor)
    flush_drive(descriptor)


def flush_drive(descriptor: int) -> None:
    """Flush the drive's cache, where ``os.fsync`` and ``WRITE_THROUGH`` do not.

    That is the case on macOS. Source: its fsync(2).
    """
    if sys.platform != "win32" and _FULL_SYNC is not None:
        try:
            fcntl.fcntl(descriptor, _FULL_SYNC)
        except OSError as error:
            # Only some file systems implement the request.
            if error.errno not in (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY):
                raise


def open_directory(path: Path, *, dir_fd: int | None = None) -> int:
    """Open a directory to sync it repeatedly. This fails on Windows."""
    return os.open(path, os.O_RDONLY | getattr(os, "O_DIRECTORY", 0), dir_fd=dir_fd)


def sync_directory(path: Path, *, dir_fd: int | None = None) -> None:
    """Sync a directory to disk, so that new and renamed entries are durable.

    Windows has no such operation, so this function does nothing there.
    """
    if sys.platform != "win32":
        descriptor = open_directory(path or ".", dir_fd=dir_fd)
        try:
            sync_file(descriptor)
        finally:
            os.close(descriptor)


def lock(descriptor: int) -> None:
    """Lock a file exclusively until the descriptor is closed or the process exits.

    Raises ``BlockingIOError`` if the file is locked. Others can still read the file.
    """
    if sys.platform == "win32":
        from .windows_files import lock

        lock(descriptor)
    else:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def open_own_file(path: str) -> int:
    """Open or create a private file in a shared directory, for ``lock_for_process``.

    Raises OSError for a link, for another user's file, and on Windows.
    """
    if sys.platform == "win32":
        raise OSError(errno.ENOSYS, "Windows has no POSIX locks")
    else:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        stat = os.fstat(descriptor)
        if stat.st_uid != os.geteuid() or stat.st_nlink > 1:
            os.close(descriptor)
            raise OSError(errno.EPERM, "the file is not private", path)
        return descriptor


def lock_for_process(
    descriptor: int, kind: Literal["shared", "exclusive", "none"]
) -> bool:
    """Set a lock that no child inherits; return false if it conflicts with another."""
    if sys.platform != "win32":
        mode = fcntl.LOCK_SH if kind == "shared" else fcntl.LOCK_EX
        try:
            fcntl.lockf(
                descriptor, fcntl.LOCK_UN if kind == "none" else mode | fcntl.LOCK_NB
            )
        except BlockingIOError, PermissionError:
            return False
    return True


if sys.platform == "win32":

    def _at_offset[T](descriptor: int, offset: int, operation: Callable[[], T]) -> T:
        with _position_lock:
            position = os.lseek(descriptor, 0, os.SEEK_CUR)
            os.lseek(descriptor, offset, os.SEEK_SET)
            try:
                return operation()
            finally:
                os.lseek(descriptor, position, os.SEEK_SET)

    def pread(descriptor: int, size: int, offset: int, /) -> bytes:
        """Read at an offset, and leave the file position unchanged."""
        return _at_offset(descriptor, offset, lambda: os.read(descriptor, size))

    def pwrite(descriptor: int, data: bytes | bytearray | memoryview, at: int) -> int:
        """Write at an offset, and leave the file position unchanged."""
        return _at_offset(descriptor, at, lambda: os.write(descriptor, data))

else:
    pread = os.pread
    pwrite = os.pwrite


def memory_file(data: bytes) -> tuple[int, str] | None:
    """Put ``data`` into a private file in memory, and return its descriptor and path.

    Return ``None`` if the system has no such files.
    """
    if sys.platform != "win32" and os.path.isdir("/proc/self/fd"):
        try:
            descriptor = memfd_create("secret")
        except OSError as error:
            if error.errno == errno.ENOSYS:
                return None
            raise
        os.fchmod(descriptor, 0o600)
        with open(descriptor, "wb", closefd=False) as file:
            file.write(data)
        return descriptor, f"/proc/self/fd/{descriptor}"
    return None


def is_writable_now(descriptor: int, *, wait: bool = False) -> bool:
    """Return whether a short write would not block; with ``wait``, wait until then.

    Windows cannot tell for a pipe or a console, so there the result is false.
    """
    if sys.platform == "win32":
        import stat

        try:
            return stat.S_ISREG(os.fstat(descriptor).st_mode)
        except OSError:
            return True  # The write fails immediately.
    else:
        from select import POLLOUT, poll

        poller = poll()
        poller.register(descriptor, POLLOUT)
        return bool(poller.poll(None if wait else 0))
