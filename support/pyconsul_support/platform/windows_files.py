"""Open files with ``CreateFile``, which can set a DACL and allow renames."""

# pyright: reportMissingModuleSource=false, reportUnknownMemberType=false
from __future__ import annotations

import os
import sys

assert sys.platform == "win32"

import errno
import msvcrt

import pywintypes
import win32con
import win32file

from .windows_errors import os_errors
from .windows_security import is_private_mode, private_attributes

_OPEN_REPARSE_POINT = 0x00200000
_ERROR_LOCK_VIOLATION = 33
_SHARE_ALL = (
    win32con.FILE_SHARE_READ | win32con.FILE_SHARE_WRITE | win32con.FILE_SHARE_DELETE
)
_ACCESS = {
    os.O_RDONLY: win32con.GENERIC_READ,
    os.O_WRONLY: win32con.GENERIC_WRITE,
    os.O_RDWR: win32con.GENERIC_READ | win32con.GENERIC_WRITE,
}


def open_descriptor(path: str, flags: int, mode: int, follow_symlinks: bool) -> int:
    """Open a file with the flags of ``os.open``, and return a binary descriptor."""
    if "\0" in path:
        raise ValueError("embedded null character in path")
    if not follow_symlinks and os.path.islink(path):
        raise OSError(errno.ELOOP, "the file is a symbolic link", path)
    is_private = flags & os.O_CREAT and is_private_mode(mode)
    with os_errors(path):
        handle = win32file.CreateFile(
            path,
            _ACCESS[flags & (os.O_WRONLY | os.O_RDWR)],
            _SHARE_ALL,
            private_attributes() if is_private else None,
            _disposition(flags),
            win32con.FILE_ATTRIBUTE_NORMAL
            | (0 if follow_symlinks else _OPEN_REPARSE_POINT),
            None,
        )
    return msvcrt.open_osfhandle(
        int(handle.Detach()), flags & os.O_APPEND | os.O_NOINHERIT
    )


def lock(descriptor: int) -> None:
    """Lock a file exclusively, or raise ``BlockingIOError``."""
    where = pywintypes.OVERLAPPED()
    where.OffsetHigh = 1 << 30  # Nobody can read a locked range, so it is past the end.
    flags = win32con.LOCKFILE_EXCLUSIVE_LOCK | win32con.LOCKFILE_FAIL_IMMEDIATELY
    try:
        with os_errors():
            win32file.LockFileEx(msvcrt.get_osfhandle(descriptor), flags, 1, 0, where)
    except OSError as error:
        if error.winerror != _ERROR_LOCK_VIOLATION:
            raise
        raise BlockingIOError(errno.EAGAIN, "the file is locked") from None


def _disposition(flags: int) -> int:
    if not flags & os.O_CREAT:
        truncate = flags & os.O_TRUNC
        return win32con.TRUNCATE_EXISTING if truncate else win32con.OPEN_EXISTING
    if flags & os.O_EXCL:
        return win32con.CREATE_NEW
    return win32con.CREATE_ALWAYS if flags & os.O_TRUNC else win32con.OPEN_ALWAYS
