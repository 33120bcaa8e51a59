"""Find a child's processes on Unix, and how each of them handles a signal.

Only Linux reports signal handlers. On Windows, a job object covers the whole tree, so
these functions find nothing there.
"""

from __future__ import annotations

import os
import re
import sys
import time
from contextlib import suppress
from stat import S_ISFIFO
from typing import NamedTuple

import psutil

from .shell import is_shell

SCRIPT_CHARACTERS = 128 * 1024
_PF_FORKNOEXEC = 0x40  # A bit in the flags of proc_pid_stat(5)


class Handling(NamedTuple):
    """What a process currently does with one signal."""

    is_caught: bool
    is_ignored: bool
    is_blocked: bool
    is_pending: bool


class Member(psutil.Process):
    """A process whose PID is never mistaken for a later process's."""

    @property
    def is_alive(self) -> bool:
        """Whether the process has not exited."""
        with suppress(psutil.Error):
            return self.is_running() and self.status() != psutil.STATUS_ZOMBIE
        return False

    @property
    def is_stopped(self) -> bool:
        """Whether the process is suspended."""
        with suppress(psutil.Error):
            return self.status() == psutil.STATUS_STOPPED
        return False

    @property
    def is_runnable(self) -> bool:
        """Whether the process is running, or waits only for a CPU or a disk."""
        with suppress(psutil.Error):
            return self.status() in (psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP)
        return False

    @property
    def arguments(self) -> list[str]:
        """The command line, or an empty list if it is unknown."""
        with suppress(psutil.Error):
            return self.cmdline()
        return []

    @property
    def executable(self) -> str:
        """The program's path, or ``""`` if it is unknown."""
        with suppress(psutil.Error):
            return self.exe()
        return ""

    @property
    def start_order(self) -> tuple[float, int]:
        """A key that sorts processes from the oldest to the newest."""
        with suppress(psutil.Error):
            return self.create_time(), self.pid
        return 0.0, self.pid

    @property
    def is_shell(self) -> bool:
        """Whether the process is a shell, which can be running a script."""
        return any(map(is_shell, self.arguments[:1]))

    @property
    def is_fork(self) -> bool:
        """Whether the process is known to have called no ``exec`` since its fork."""
        with (
            suppress(OSError, IndexError, ValueError),
            open(f"/proc/{self.pid}/stat", "rb") as file,
        ):
            flags = int(file.read().rpartition(b")")[2].split()[6])
            return bool(flags & _PF_FORKNOEXEC)
        return False

    @property
    def input_path(self) -> str:
        """The path of standard input, or ``""`` if it has none, like a plain pipe."""
        with suppress(OSError):
            path = os.readlink(f"/proc/{self.pid}/fd/0").removesuffix(" (deleted)")
            return path if os.path.isabs(path) else ""
        return ""

    @property
    def session_id(self) -> int:
        """The ID of the process's session, or 0 if it is unknown."""
        if sys.platform != "win32":
            with suppress(OSError):
                return os.getsid(self.pid)
        return 0

    @property
    def parent_pid(self) -> int:
        """The parent's PID, or 0 if the process has exited."""
        with suppress(psutil.Error):
            return self.ppid()
        return 0

    def is_newer(self, boot_clock: float) -> bool:
        """Return whether the process started after a time on Linux's boot clock."""
        with suppress(psutil.Error):
            # The system counts start times in ticks of 10 ms.
            since_boot = self.create_time() - psutil.boot_time() + 0.01
            return hasattr(time, "CLOCK_BOOTTIME") and since_boot >= boot_clock
        return False

    def script(self, descriptor: int = 255) -> str:
        """Return the start of the file that a shell is running, or ``""``."""
        path = f"/proc/{self.pid}/fd/{descriptor}"
        with suppress(OSError):
            if os.path.isfile(path):
                with open(path, encoding="utf-8", errors="replace") as file:
                    return file.read(SCRIPT_CHARACTERS)
        return ""

    def pipe(self, descriptor: int) -> tuple[int, int] | None:
        """Return the device and inode of a descriptor that is known to be a pipe."""
        with suppress(OSError):
            found = os.stat(f"/proc/{self.pid}/fd/{descriptor}")
            return (found.st_dev, found.st_ino) if S_ISFIFO(found.st_mode) else None
        return None

    def send(self, number: int) -> None:
        """Send a signal, unless the process has exited."""
        with suppress(psutil.Error):
            self.send_signal(number)

    def handling(self, number: int) -> Handling | None:
        """Return how the process handles a signal, or ``None`` if that is unknown."""
        with (
            suppress(OSError, KeyError, ValueError),
            open(f"/proc/{self.pid}/status", "rb") as file,
        ):
            fields = dict(line.split(b":", 1) for line in file)
            masks = (fields[n] for n in (b"SigCgt", b"SigIgn", b"SigBlk", b"ShdPnd"))
            return Handling(*(bool(int(mask, 16) >> number - 1 & 1) for mask in masks))
        return None


def find(pid: int) -> Member | None:
    """Return the process ``pid``, if it can be examined."""
    with suppress(psutil.Error, OSError):
        if os.path.lexists("/proc/self"):
            # In a new PID namespace, /proc can still describe the outer one.
            is_visible = os.readlink("/proc/self") == str(os.getpid())
        else:
            # psutil needs /proc only on some systems.
            is_visible = sys.platform != "win32" and bool(psutil.Process().status())
        if is_visible:
            return Member(pid)
    return None


def has_descendant(program: str) -> bool:
    """Return whether a process below this one runs a program, also through ``sudo``."""
    for each in own.children(recursive=True) if (own := find(os.getpid())) else ():
        with suppress(psutil.Error):
            if program in map(os.path.basename, each.cmdline()[:2]):
                return True
    return False


def is_descendant(pid: int) -> bool:
    """Return whether a process is known to run below this one."""
    with suppress(psutil.Error):
        if member := find(pid):
            return any(each.pid == os.getpid() for each in member.parents())
    return False


def pipe_readers(members: list[Member]) -> set[Member]:
    """Return the members whose standard input is a member's output."""
    outputs = {each.pipe(number) for each in members for number in (1, 2)} - {None}
    return {each for each in members if each.pipe(0) in outputs}


def own_group() -> int:
    """Return the ID of this process's group, or 0 on a system without groups."""
    if sys.platform == "win32":
        return 0
    else:
        return os.getpgrp()


def leads_group() -> bool:
    """Return whether this process leads its group, as a shell's job does."""
    return own_group() == os.getpid()


def in_group(leader: int = 0) -> list[Member]:
    """Return the live processes of a process group, by default of this process's."""
    found: list[Member] = []
    if sys.platform != "win32" and find(os.getpid()):
        group = leader or os.getpgrp()
        for pid in psutil.pids():
            with suppress(OSError, psutil.Error):
                if os.getpgid(pid) == group and (member := Member(pid)).is_alive:
                    found.append(member)
    return found


def masters(names: str, pid: int = 0) -> dict[Member, str]:
    """Return the command line of each process of a program that has forked itself.

    ``names`` is a regular expression for the program's name. With ``pid``, only that
    process and its descendants count.
    """
    found: dict[Member, str] = {}
    pids = psutil.pids() if find(os.getpid()) else []
    for each in filter(None, map(find, pids)):
        with suppress(psutil.Error):
            parent = re.fullmatch(names, name := each.name()) and find(each.ppid())
            is_worker = parent and parent.name() == name
            if parent and is_worker and pid in (0, *(p.pid for p in each.parents())):
                found[parent] = " ".join(parent.cmdline())
    return found


def children_of(parents: list[Member]) -> set[int]:
    """Return the PIDs of the processes' children."""
    found: set[int] = set()
    for parent in parents:
        with suppress(psutil.Error):
            found.update(each.pid for each in parent.children())
    return found
