"""File permissions and owners, expressed as POSIX modes on every system.

Windows knows two cases. If a mode denies others read access, the file is *private*:
only this process's account, SYSTEM and the administrators can use it. With any other
mode, the file inherits the permissions of its directory.
"""

from __future__ import annotations

import os
import stat
import sys

HAS_OWNERS = sys.platform != "win32"
"""Whether a file's owner and group can be set."""
NO_OWNERS = (
    "a file's owner and group cannot be set on Windows; remove the setting, and grant "
    "access to the file's directory with icacls"
)


def set_mode(file: int | str | os.PathLike[str], mode: int) -> None:
    """Set the permissions of a path or an open descriptor, like ``os.chmod``."""
    if sys.platform == "win32":
        from . import windows_security as security

        path = security.path_of(file if isinstance(file, int) else os.fspath(file))
        private = security.is_private_mode(mode)
        security.set_private(path, private, directory=os.path.isdir(path))
    else:
        os.chmod(file, mode)


def mode_of(file: int | str | os.PathLike[str], status: os.stat_result) -> int:
    """Return the permissions of a file whose ``stat`` result is ``status``."""
    if sys.platform == "win32":
        from . import windows_security as security

        path = security.path_of(file if isinstance(file, int) else os.fspath(file))
        return 0o600 if security.is_private(path) else 0o644
    else:
        return stat.S_IMODE(status.st_mode)


def has_mode(
    file: int | str | os.PathLike[str], status: os.stat_result, mode: int
) -> bool:
    """Return whether a file already has the permissions that ``mode`` asks for."""
    if sys.platform == "win32":
        # An inherited DACL can be private too, so any DACL satisfies a public mode.
        return bool(mode & stat.S_IROTH) or mode_of(file, status) == 0o600
    else:
        return stat.S_IMODE(status.st_mode) == mode


def make_directories(path: str | os.PathLike[str], mode: int = 0o777) -> None:
    """Create a directory with ``mode`` and its parents, unless it exists."""
    if sys.platform == "win32" and not mode & stat.S_IROTH:
        from .windows_security import create_private_directory

        if not os.path.isdir(path):
            whole = os.path.abspath(path)
            os.makedirs(os.path.dirname(whole), exist_ok=True)
            try:
                create_private_directory(whole)
            except FileExistsError:
                if not os.path.isdir(path):
                    raise
    else:
        os.makedirs(path, mode, exist_ok=True)


def is_world_readable(file: int | str) -> bool:
    """Return whether a path or descriptor is a regular file that all users can read."""
    try:
        mode = os.stat(file).st_mode
        if not stat.S_ISREG(mode):
            return False
        if sys.platform == "win32":
            from . import windows_security as security

            return security.is_readable_by_all(security.path_of(file))
        else:
            return bool(mode & stat.S_IROTH)
    except OSError, ValueError:
        return False  # The code that reads the file reports the error.


def is_world_reachable(path: str) -> bool:
    """Return whether all users can enter the directories that contain a file."""
    if sys.platform == "win32":
        return True  # By default, Windows does not check them.
    else:
        directory = os.path.realpath(path)
        while directory != (parent := os.path.dirname(directory)):
            directory = parent
            try:
                if not os.stat(directory).st_mode & stat.S_IXOTH:
                    return False
            except OSError:
                return False
        return True


def restrict_command(path: str) -> str:
    """Return a command that stops other users from reading the file ``path``."""
    if sys.platform == "win32":
        # The names of SYSTEM and Administrators depend on the language of Windows.
        grants = "*S-1-5-18:F *S-1-5-32-544:F ACCOUNT:R"
        return f'icacls "{path}" /inheritance:r /grant:r {grants}'
    else:
        return f"chmod o= {path}"


def is_writable_by_others(file: int | str) -> bool:
    """Return whether an unprivileged user other than this one can change a file."""
    if sys.platform == "win32":
        from . import windows_security as security

        return security.is_writable_by_others(security.path_of(file))
    else:
        status = os.stat(file)
        return status.st_uid not in (0, os.geteuid()) or bool(status.st_mode & 0o022)


def effective_user_id() -> int:
    """Return this process's user ID. On Windows, it is 0, as is every ``st_uid``."""
    if sys.platform == "win32":
        return 0
    else:
        return os.geteuid()


def is_root() -> bool:
    """Return whether this process runs as root, which Windows lacks."""
    return HAS_OWNERS and effective_user_id() == 0


def user_id(name: str) -> int:
    """Return a user's ID. Raises KeyError if unknown, and ValueError on Windows."""
    if sys.platform == "win32":
        raise ValueError(NO_OWNERS)
    else:
        import pwd

        return pwd.getpwnam(name).pw_uid


def group_id(name: str) -> int:
    """Return a group's ID. Raises KeyError if unknown, and ValueError on Windows."""
    if sys.platform == "win32":
        raise ValueError(NO_OWNERS)
    else:
        import grp

        return grp.getgrnam(name).gr_gid


def set_owner(file: int | str | os.PathLike[str], user: int, group: int) -> None:
    """Change the owner like ``os.chown``, where -1 keeps an ID. Raises ``OSError``."""
    if sys.platform != "win32":
        os.chown(file, user, group)
    elif (user, group) != (-1, -1):
        import errno

        raise OSError(errno.ENOTSUP, NO_OWNERS)
