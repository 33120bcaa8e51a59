"""Decide what the owner of a link could change without root's help."""

from __future__ import annotations

import os
import stat
import struct
import sys
from contextlib import suppress

from ..files import NO_FOLLOW, ONLY_DIRECTORY
from .magic import mount_of

# The tags of an ACL's entries, and its attribute. Source: Linux's posix_acl_xattr.h.
_USER, _OWNING_GROUP, _GROUP, _MASK, _OTHER = 0x02, 0x04, 0x08, 0x10, 0x20
_ATTRIBUTE = "system.posix_acl_access"
_CHANGE = stat.S_IWOTH | stat.S_IXOTH

_Entry = tuple[int, int, int]
"""A tag, its permissions, and the ID of a named user or group."""


def controls(user: int, name: str, directory: int | None) -> bool:
    """Return whether a user owns an entry, or can replace anyone's entries in it."""
    try:
        status = os.lstat(name, dir_fd=directory)
    except FileNotFoundError:
        return False
    if status.st_uid == user:
        return True
    if status.st_mode & stat.S_ISVTX or not stat.S_ISDIR(status.st_mode):
        return False
    mode = status.st_mode
    plain = [(_OWNING_GROUP, mode >> 3, 0), (_OTHER, mode, 0)]
    return _can_change(user, status.st_gid, _read_acl(name, directory, status) or plain)


def _read_acl(name: str, directory: int | None, status: os.stat_result) -> list[_Entry]:
    """Return the POSIX ACL of the directory that has ``status``, if it has one."""
    if sys.platform == "linux":
        with suppress(OSError):
            opened = os.open(name, ONLY_DIRECTORY | NO_FOLLOW, dir_fd=directory)
            try:
                if os.path.samestat(os.fstat(opened), status):
                    data = os.getxattr(opened, _ATTRIBUTE)
                    return [*struct.iter_unpack("<HHI", data[4:])]
            finally:
                os.close(opened)
    return []


def _can_change(user: int, owning_group: int, acl: list[_Entry]) -> bool:
    """Apply the access check of acl(5) to a user who does not own the directory."""
    mask = next((bits for tag, bits, _ in acl if tag == _MASK), _CHANGE)
    granted = [bits & mask for tag, bits, who in acl if (tag, who) == (_USER, user)]
    if not granted:
        groups = _groups_of(user)
        granted = [
            bits & mask
            for tag, bits, who in acl
            if (tag == _GROUP and who in groups)
            or (tag == _OWNING_GROUP and owning_group in groups)
        ]
    granted = granted or [bits for tag, bits, _ in acl if tag == _OTHER]
    return any(bits & _CHANGE == _CHANGE for bits in granted)


def _groups_of(user: int) -> list[int]:
    if sys.platform != "win32":
        import pwd

        with suppress(KeyError):
            account = pwd.getpwuid(user)
            return os.getgrouplist(account.pw_name, account.pw_gid)
    return []


def user_of(process: str) -> int:
    """Return the real user of ``/proc/PID``, which can give its links to root."""
    with open(f"{process}/status", "rb") as lines:
        return next(int(line.split()[1]) for line in lines if line.startswith(b"Uid:"))


class ForeignRoot:
    """Follows a walk below the ``root`` link of another container.

    Any user can create a user namespace, and mount the host's ``/etc`` anywhere in it.
    In such a namespace, root therefore uses a mount only below a directory that the
    process's user, or a user of the namespace, controls.
    """

    def __init__(self, process: str) -> None:
        """Read ``/proc/PID`` after its root is open, because it can lose trust."""
        self.path = f"{process}/root"
        self._user = user_of(process)
        self._is_trusted = self._user == 0 or not _has_own_users(process)
        self._mapped: list[range] = []
        if not self._is_trusted:
            with open(f"{process}/uid_map", "rb") as lines:
                rows = ([*map(int, line.split())] for line in lines)
                self._mapped = [range(first, first + n) for _, first, n in rows]
        self._controlled_mount: str | None = None

    def enter(self, directory: int, name: str) -> None:
        """Record that the walk has reached ``directory`` through the entry ``name``."""
        if self._is_trusted:
            return
        owner = os.fstat(directory).st_uid
        is_mapped = any(owner in users for users in self._mapped)
        if is_mapped or controls(self._user, ".", directory):
            self._controlled_mount = mount_of(directory)
        elif name == ".." or not self.allows(directory):
            self._controlled_mount = None

    def allows(self, descriptor: int) -> bool:
        """Return whether root can use the last directory, or an entry of it."""
        return self._is_trusted or mount_of(descriptor) == self._controlled_mount


def _has_own_users(process: str) -> bool:
    own = "/proc/self/ns/user"  # A kernel can lack user namespaces.
    return os.path.exists(own) and not os.path.samefile(own, f"{process}/ns/user")
