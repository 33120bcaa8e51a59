"""Linux system calls that ``os`` lacks if Python was compiled for an old glibc.

That is the case for conda-forge's Python, and therefore for the self-contained build.
"""

from __future__ import annotations

import errno
import os

_MFD_CLOEXEC = 1
_SYS_PIDFD_OPEN = 434
"""The number on x86-64 and Arm. glibc has a function for it only since 2.36."""


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file in memory. Raises OSError."""
    if native := getattr(os, "memfd_create", None):
        return native(name)
    return _call("memfd_create", name.encode(), _MFD_CLOEXEC)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that is readable once the process exits. Raises OSError."""
    if native := getattr(os, "pidfd_open", None):
        return native(pid)
    return _call("syscall", _SYS_PIDFD_OPEN, pid, 0)


def _call(name: str, *arguments: int | bytes) -> int:
    import ctypes

    function = getattr(ctypes.CDLL(None, use_errno=True), name, None)
    if function is not None and (result := function(*arguments)) >= 0:
        return result
    number = errno.ENOSYS if function is None else ctypes.get_errno()
    raise OSError(number, os.strerror(number))
