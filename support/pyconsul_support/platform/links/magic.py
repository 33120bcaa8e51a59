"""The *magic links* of Linux: ``root``, ``cwd``, ``exe`` and ``fd/N`` in ``/proc/PID``.

The kernel does not follow their text, which is a path as that process sees it. Another
container's ``root`` reads ``/``, so ``os.path.realpath`` would name a file of this one.
A foreign ``root`` therefore stays in a resolved path, and the other links lead to a
path below it. Source: symlink(7) and proc(5).
"""

from __future__ import annotations

import errno
import os
import stat
import sys
from contextlib import suppress

from ..files import ONLY_PATH

_LINKS_MAX = 100
"""More than the kernel follows, although ``cwd`` counts twice here."""


def process_of(link: str) -> str | None:
    """Return ``/proc/PID`` for a magic link, whose directories must be resolved."""
    process, _, name = link.rpartition("/")
    if process.endswith("/fd"):
        process = process.removesuffix("/fd")
    elif name not in ("root", "cwd", "exe"):
        return None
    if sys.platform != "linux" or not process.rpartition("/")[2].isdigit():
        return None
    else:
        # A container can have the host's processes elsewhere, such as in /host/proc.
        device = os.lstat(link).st_dev
        number = f"{os.major(device)}:{os.minor(device)}".encode()
        with suppress(FileNotFoundError), open("/proc/self/mountinfo", "rb") as mounts:
            if any(m.split()[2] == number and b" - proc " in m for m in mounts):
                return process
        return None


def mount_of(descriptor: int) -> str:
    """Return an open file's mount ID, which is unique among all namespaces."""
    with open(f"/proc/self/fdinfo/{descriptor}", encoding="ascii") as lines:
        return next((line for line in lines if line.startswith("mnt_id:")), "")


def _identity(path: str) -> tuple[str, int, int]:
    descriptor = os.open(path, ONLY_PATH)
    try:
        status = os.fstat(descriptor)
        return mount_of(descriptor), status.st_dev, status.st_ino
    finally:
        os.close(descriptor)


def _is_same_file(one: str, other: str) -> bool:
    try:
        return os.path.samefile(one, other)
    except OSError:
        return False


def target_of(link: str, process: str) -> str | None:
    """Return a path that leads where a magic link does; raises OSError.

    The result is ``None`` for a ``root`` that is not this process's.
    """
    root, text = f"{process}/root", os.readlink(link)
    if link == root:
        return "/" if _identity(root) == _identity("/") else None
    if not text.startswith("/"):
        return text  # A pipe or a socket has no path.
    for path in root + text.removeprefix(os.readlink(root).rstrip("/")), text:
        if _is_same_file(path, link):
            return path
    if stat.S_IFMT(os.stat(link).st_mode) in (stat.S_IFCHR, stat.S_IFIFO):
        return text  # A container's terminal has no path either.
    raise OSError(errno.ESTALE, f"{link} leads to a deleted or unreachable file")


def target_below(root: str, link: str, text: str) -> str:
    """Return the target of an absolute link below a foreign root; raises OSError.

    The kernel would leave that root, so other programs that get the path would use
    another file than the process does.
    """
    if not _is_same_file(root + text, text):
        reason = f"the link {link} leads out of {root}; use {root}{text} instead"
        raise OSError(errno.EINVAL, reason)
    return root + text


def resolve(path: str | os.PathLike[str], *, is_strict: bool = False) -> str:
    """Resolve links like ``os.path.realpath``, but never leave a foreign root.

    With ``is_strict``, the errors of ``target_of`` and ``target_below`` are raised.
    """
    if sys.platform != "linux":
        return os.path.realpath(path)
    text = os.fspath(path)
    done = "" if text.startswith("/") else os.getcwd().rstrip("/")
    names, root, links = text.split("/")[::-1], "", 0
    while names:
        if (name := names.pop()) in ("", "."):
            continue
        if name == "..":
            done = done if done == root else done.rpartition("/")[0]
            continue
        entry = f"{done}/{name}"
        try:
            target = os.readlink(entry)
        except OSError:
            done = entry
            continue
        if (links := links + 1) > _LINKS_MAX:
            return os.path.realpath(path)
        try:
            if root and target.startswith("/"):
                target = target_below(root, entry, target)
            elif not root and (process := process_of(entry)):
                target = target_of(entry, process)
        except OSError:
            if is_strict:
                raise
            target = root + target if root else None
        if target is None:
            done = root = entry
            continue
        if target.startswith("/"):
            done = root = ""
        names += target.split("/")[::-1]
    return done or "/"
