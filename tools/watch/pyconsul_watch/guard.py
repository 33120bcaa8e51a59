"""The watchdog of ``pyconsul lock``, which kills the child if the lock holder stalls.

It runs as a separate process, ``python guard.py PID GRACE``. The lock holder writes
lines to the watchdog's standard input, each with the time until which the lock is
valid. The watchdog acts if that time passes without a new line, or if the input ends
without the word ``done``. It then sends SIGTERM to the process group PID, and SIGKILL
after GRACE seconds.

The child therefore cannot outlive the lock when the holder is suspended or killed. This
module has few imports, because a watchdog starts with every child.
"""

import os
import select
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
    if hasattr(time, "CLOCK_BOOTTIME"):
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.monotonic()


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
        if not select.select([source], [], [], min(left, TICK_S))[0]:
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


if __name__ == "__main__":
    if not watch(0):
        end(int(sys.argv[1]), float(sys.argv[2]))
