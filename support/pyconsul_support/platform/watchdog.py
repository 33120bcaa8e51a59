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


def command(pid: int, grace: float) -> tuple[list[str], int]:
    """Return the arguments and creation flags of the watchdog for the child ``pid``."""
    if sys.platform == "win32":
        from subprocess import CREATE_NO_WINDOW

        from .windows_jobs import job_of

        job = job_of(pid)
        # With its own console, the watchdog does not get the user's Ctrl+C.
        argv = [sys.executable, "-P", "-m", __name__, job.name if job else ""]
        return argv, CREATE_NO_WINDOW
    else:
        return [sys.executable, "-I", "-S", __file__, str(pid), str(grace)], 0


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


def end(group: int, grace: float) -> None:
    """Send SIGTERM to a process group, and SIGKILL after ``grace`` seconds."""
    if sys.platform == "win32":
        raise NotImplementedError
    try:
        # A stopped child must be continued to handle SIGTERM.
        os.killpg(group, signal.SIGTERM)
        os.killpg(group, signal.SIGCONT)
        until = time.monotonic() + grace
        while time.monotonic() < until:
            os.killpg(group, 0)
            time.sleep(TICK_S / 5)
        os.killpg(group, signal.SIGKILL)
    except (ProcessLookupError, PermissionError):
        # The group has exited or, on macOS, contains only zombies.
        pass


if __name__ == "__main__" and not watch(0):
    if sys.platform == "win32":
        from .windows_jobs import terminate_by_name

        terminate_by_name(sys.argv[1])
    else:
        end(int(sys.argv[1]), float(sys.argv[2]))
