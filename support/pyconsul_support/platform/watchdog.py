"""The watchdog of ``pyconsul lock``, which kills the child if the lock holder stalls.

It runs as a separate process, which ``command`` describes. The lock holder writes
lines to the watchdog's standard input, each with the time until which the lock is
valid. The watchdog acts if that time passes without a new line, or if the input ends
without the word ``done``. It then sends SIGTERM to the child's process group, and
SIGKILL after a grace period. On Windows, it terminates the child's job immediately.

The child therefore cannot outlive the lock when the holder is suspended or killed. This
module has few imports, because a watchdog starts with every child.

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


def _process_table() -> list[list[bytes]]:
    """Return the PID, state, parent and group of each process that can be examined."""
    rows: list[list[bytes]] = []
    with suppress(OSError):
        if sys.platform == "linux":
            # In a new PID namespace, /proc can still describe the outer one.
            is_visible = os.readlink("/proc/self") == str(os.getpid())
            for pid in (
                filter(bytes.isdigit, os.listdir(b"/proc")) if is_visible else ()
            ):
                with suppress(OSError), open(b"/proc/%s/stat" % pid, "rb", 0) as file:
                    rows.append([pid, *file.read().rpartition(b")")[2].split()[:3]])
        elif sys.platform != "win32":
            from subprocess import run

            argv = ["/bin/ps", "-A", "-opid=", "-ostate=", "-oppid=", "-opgid="]
            output = run(argv, capture_output=True, check=False).stdout
            rows = [line.split() for line in output.splitlines()]
    return [row for row in rows if len(row) == 4]


def descendants(groups: set[int]) -> dict[int, int]:
    """Map each live process of ``groups``, or of a group below them, to its group."""
    rows = [
        (int(pid), int(parent), int(group))
        for pid, state, parent, group in _process_table()
        if not state.startswith(b"Z")
    ]
    found: dict[int, int] = {}
    while more := {
        pid: group
        for pid, parent, group in rows
        if pid not in found and (group in groups or parent in found)
    }:
        found |= more
        groups = {*groups, *more.values()}
    return found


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
    """Send SIGTERM to a process group, and SIGKILL after ``grace`` seconds.

    ``whole_tree`` includes the groups of all descendants.
    """
    if sys.platform == "win32":
        raise NotImplementedError

    def extended(groups: set[int]) -> set[int]:
        return groups.union(descendants(groups).values() if whole_tree else ())

    # A stopped child must be continued to handle SIGTERM.
    groups = _send(_send(extended({group}), signal.SIGTERM), signal.SIGCONT)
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
