"""The watchdog of ``pyconsul lock``, which kills the child if the lock holder stalls.

It runs as a separate process, which ``command`` describes. The lock holder writes
lines to the watchdog's standard input, each with the time until which the lock is
valid. The watchdog acts if that time passes without a new line, or if the input ends
without the word ``done``. It then sends SIGTERM to the child's process groups, and
SIGKILL after a grace period. On Windows, it terminates the child's job immediately.

The child therefore cannot outlive the lock when the holder is suspended or killed. This
module has few imports, because a watchdog starts with every child. It runs as an
isolated script, so it also contains ``ChildTree``, which the tools share with it.

``pyconsul-template`` and ``pyconsul watch`` write the time ``inf``, so only their death
stops the child.
"""

import os
import signal
import sys
import time
from contextlib import suppress

TICK_S = 0.25
CHUNK = 4096
_SHELLS = (b"ash", b"bash", b"dash", b"ksh", b"sh", b"zsh")
_USER_SWITCHES = (b"runuser", b"su")
_FORWARDED = (2, 3, 15)
"""SIGINT, SIGQUIT and SIGTERM, at which ``su`` stops a command in a new session."""
_JOB_SIGNALS = 0b110
"""The mask of SIGINT and SIGQUIT, which a shell's background jobs ignore (POSIX)."""
_SESSION, _START, _IGNORED = 3, 19, 30
"""The positions of fields in proc_pid_stat(5), counted from the state."""


def clock() -> float:
    """Return the current monotonic time in seconds.

    Where the system supports it, the clock keeps running while the machine is
    suspended.
    """
    if sys.platform == "win32":
        return time.monotonic()
    else:
        # On macOS, CLOCK_MONOTONIC includes sleep, but time.monotonic() does not.
        return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def command(
    pid: int, grace: float, *, whole_tree: bool = False
) -> tuple[list[str], int]:
    """Return the arguments and creation flags of the watchdog for the child ``pid``."""
    if sys.platform == "win32":
        from subprocess import CREATE_NO_WINDOW

        from .windows_jobs import job_of

        job = job_of(pid)
        # With its own console, the watchdog does not get the user's Ctrl+C.
        argv = [sys.executable, "-P", "-m", __name__, job.name if job else ""]
        return argv, CREATE_NO_WINDOW
    else:
        scope = "tree" if whole_tree else "group"
        return [sys.executable, "-I", "-S", __file__, str(pid), str(grace), scope], 0


def _is_readable(source: int, timeout_s: float) -> bool:
    if sys.platform == "win32":
        from .windows_jobs import is_readable

        time.sleep(timeout_s / 5)
        return is_readable(source)
    else:
        import select

        return bool(select.select([source], [], [], timeout_s)[0])


def watch(source: int) -> bool:
    """Read the lock's expiry times from the file descriptor ``source``.

    Returns ``True`` when the lock holder writes ``done``. Returns ``False`` if the
    latest expiry time passes or the input ends.
    """
    until = clock() + TICK_S * 20
    rest = b""
    while True:
        left = until - clock()
        if left <= 0:
            return False
        if not _is_readable(source, min(left, TICK_S)):
            continue
        data = os.read(source, CHUNK)
        if not data:
            return False
        *lines, rest = (rest + data).split(b"\n")
        for line in lines:
            if line == b"done":
                return True
            try:
                until = float(line)
            except ValueError:
                # Ignore a line that was truncated before ``done``.
                continue


class _Process:
    """A row of the process table. Only Linux has the fields after the group."""

    __slots__ = ("group", "is_job", "parent", "pid", "session", "start")

    def __init__(self, pid: int, fields: list[bytes]) -> None:
        self.pid, self.parent, self.group = pid, int(fields[1]), int(fields[2])
        is_complete = len(fields) > _IGNORED
        self.session = int(fields[_SESSION]) if is_complete else 0
        self.is_job = is_complete and bool(int(fields[_IGNORED]) & _JOB_SIGNALS)
        self.start = (int(fields[_START]) if is_complete else 0, pid)
        """Orders processes by their start, and differs for a reused PID."""


class ChildTree:
    """The rule that says which processes belong to a child, from the kernel's facts.

    The members of the child's process group belong. So does a command that one of its
    shells, ``su`` or ``runuser`` has started, together with that command's group:

    - Every command in its parent's session belongs, such as ``timeout``.
    - If there is none, the newest command belongs, such as php-fpm, which starts a
      session even in the foreground. A shell's background job does not.
    - A process that was once left out stays out.
    """

    def __init__(self, *groups: int, is_whole: bool = False) -> None:
        """``groups`` are the child's own process groups."""
        self.is_whole = is_whole
        """Whether every descendant belongs to the child, as under ``lock``."""
        self._own = set(groups)
        self._found: set[int] = set()
        """The groups of the previous scan."""
        self._members: dict[int, _Process] = {}
        """The processes of the previous scan."""
        self._sessions = set(groups)
        self._decisions: dict[tuple[int, int], bool] = {}
        """Whether each process that has left its parent's group belongs."""

    def scan(
        self, roots: set[int] | None = None, *, is_stopping: bool = True
    ) -> dict[int, int]:
        """Map each process to its group. ``roots`` are known to be the child's.

        While the child ``is_stopping``, a group outlasts the command that started it.
        Before that, the command's orphans are daemons. Scan before the first signal,
        because an orphan cannot be traced to the child.
        """
        if sys.platform == "win32" or not (self.is_whole or sys.platform == "linux"):
            return {}
        else:
            groups = self._own | self._found if is_stopping else set(self._own)
            roots = roots or set()
            while True:
                table = _process_table(roots, groups, self._sessions)
                found = self._search(table, groups, roots, os.getpgrp())
                sessions = {each.session for each in found.values()}
                if sessions <= self._sessions:
                    break
                self._sessions |= sessions
            self._found = {each.group for each in found.values()} - {os.getpgrp()}
            self._own &= self._found  # The ID of an empty group can be reused.
            live = {each.start for each in table} & self._decisions.keys()
            self._decisions = {start: self._decisions[start] for start in live}
            self._members = found
            return {pid: each.group for pid, each in found.items()}

    def send(self, groups: set[int], number: int) -> None:
        """Signal process groups of the previous scan.

        A program under ``su`` gets a stop signal only from ``su``, because a second one
        would abort its cleanup. The caller must also signal the group of ``su``.
        """
        if number in _FORWARDED and not self.is_whole:
            groups = groups - {
                pid
                for pid, each in self._members.items()
                if each.session == pid
                and each.parent in self._members
                and _name_of(each.parent) in _USER_SWITCHES
                # A shell would not pass it on, and an exited process has no name.
                and _name_of(pid) not in (b"", *_SHELLS)
            }
        _send(groups, number)

    def _search(
        self, table: list[_Process], groups: set[int], roots: set[int], own_group: int
    ) -> dict[int, _Process]:
        found: dict[int, _Process] = {}

        def belongs(each: _Process) -> bool:
            if each.group in groups or each.pid in roots:
                return True
            if parent := found.get(each.parent):
                if self.is_whole:
                    self._decisions[each.start] = True
                # A process in the tool's group can still leave it, or become a root.
                elif each.group != own_group and each.start not in self._decisions:
                    self._decisions[each.start] = _is_command(each, parent, table)
            return self._decisions.get(each.start, False)

        while more := [m for m in table if m.pid not in found and belongs(m)]:
            found |= {each.pid: each for each in more}
            groups = groups | {each.group for each in more} - {own_group}
        return found


def _is_command(process: _Process, parent: _Process, table: list[_Process]) -> bool:
    """Return whether a shell or ``su`` runs the process, and has not detached it."""
    name = _name_of(parent.pid)
    if name not in _SHELLS + _USER_SWITCHES:
        return False
    if process.session == parent.session:
        return True
    siblings = [each for each in table if each.parent == parent.pid]
    # Next to such a command, this process could be ``setsid helper & wait``.
    if any(each.session == parent.session for each in siblings):
        return False
    # su has no background jobs, and its command can be bash, which ignores SIGQUIT.
    if name in _SHELLS and (process.is_job or _is_background_subshell(parent, table)):
        return False
    return process.start == max(each.start for each in siblings)


def _is_background_subshell(shell: _Process, table: list[_Process]) -> bool:
    """Return whether a shell is a fork that runs a job, as for ``cd dir && helper &``.

    Bash resets the ignored signals for the commands of such a job.
    """
    arguments = _read(shell.pid, "cmdline")
    by_pid = {each.pid: each for each in table}
    while shell.parent in by_pid and _read(shell.parent, "cmdline") == arguments:
        if shell.is_job:
            return True
        shell = by_pid[shell.parent]
    return False


def _name_of(pid: int) -> bytes:
    path = _read(pid, "cmdline").partition(b"\0")[0]
    return os.path.basename(path).lstrip(b"-")  # A login shell's name has a hyphen.


def _read(pid: int, name: str) -> bytes:
    try:
        with open(f"/proc/{pid}/{name}", "rb", 0) as file:
            return file.read(CHUNK)
    except OSError:
        return b""


def _process_table(
    pids: set[int], groups: set[int], sessions: set[int]
) -> list[_Process]:
    """Return at least the live processes with these IDs, and all session leaders.

    A process is in its parent's session or leads its own, so no descendant is missed.
    """
    rows: dict[int, list[bytes]] = {}
    if sys.platform == "linux":
        for pid in _visible_pids():
            try:
                # These calls are far cheaper than the file.
                session = os.getsid(pid)
                is_wanted = session == pid or session in sessions or pid in pids
                if is_wanted or os.getpgid(pid) in groups:
                    rows[pid] = _read(pid, "stat").rpartition(b")")[2].split()
            except OSError:
                continue
    else:
        rows = {int(row[0]): row[1:] for row in _run_ps() if row}
    return [
        _Process(pid, fields)
        for pid, fields in rows.items()
        if len(fields) >= 3 and not fields[0].startswith(b"Z")
    ]


def _visible_pids() -> list[int]:
    try:
        # In a new PID namespace, /proc can still describe the outer one.
        if os.readlink("/proc/self") == str(os.getpid()):
            return [int(name) for name in os.listdir("/proc") if name.isdigit()]
    except OSError:
        pass
    return []


def _run_ps() -> list[list[bytes]]:
    from subprocess import run

    argv = ["/bin/ps", "-A", "-opid=", "-ostate=", "-oppid=", "-opgid="]
    try:
        output = run(argv, capture_output=True, check=False).stdout
    except OSError:
        return []
    return [line.split() for line in output.splitlines()]


def _send(groups: set[int], number: int) -> set[int]:
    """Signal process groups, and return those that still exist."""
    if sys.platform == "win32":
        raise NotImplementedError
    reached: set[int] = set()
    for group in groups:
        # The group has exited or, on macOS, contains only zombies.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(group, number)
            reached.add(group)
    return reached


def end(group: int, grace: float, *, whole_tree: bool = False) -> None:
    """Send SIGTERM to a child's process groups, and SIGKILL after ``grace`` seconds.

    ``whole_tree`` includes the groups of all descendants, not only those of commands.
    """
    if sys.platform == "win32":
        raise NotImplementedError
    tree = ChildTree(group, is_whole=whole_tree)

    def extended(groups: set[int]) -> set[int]:
        return groups.union(tree.scan().values())

    tree.send(groups := extended({group}), signal.SIGTERM)
    # A stopped child must be continued to handle SIGTERM.
    groups = _send(groups, signal.SIGCONT)
    until = time.monotonic() + grace
    while groups and time.monotonic() < until:
        time.sleep(TICK_S / 5)
        groups = _send(extended(groups), 0)
    _send(groups, signal.SIGKILL)


if __name__ == "__main__" and not watch(0):
    if sys.platform == "win32":
        from .windows_jobs import terminate_by_name

        terminate_by_name(sys.argv[1])
    else:
        end(int(sys.argv[1]), float(sys.argv[2]), whole_tree="tree" in sys.argv[3:])
