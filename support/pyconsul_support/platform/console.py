"""Read a user's answer from the terminal without blocking the event loop."""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import suppress


def is_interactive() -> bool:
    """Return whether a user can see a question on stderr, and answer it on stdin."""
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        return False
    if sys.platform == "win32":
        with suppress(OSError):  # NUL also claims to be a terminal.
            return bool(os.device_encoding(0)) and bool(os.get_terminal_size(2))
        return False
    else:
        with suppress(OSError):  # A background job would be stopped by the read.
            return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
        return True


async def read_line() -> bytes:
    """Return the line that the user types. The call can be cancelled."""
    if sys.platform == "win32":
        import msvcrt

        line = b""
        while not line.endswith(b"\r"):
            if not msvcrt.kbhit():
                await asyncio.sleep(0.05)
            elif (key := msvcrt.getche()) == b"\b":
                line = line[:-1]
            else:
                line += key
        msvcrt.putch(b"\n")
        return line
    else:
        loop, typed = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(sys.stdin, typed.set)
        try:
            await typed.wait()
        finally:
            loop.remove_reader(sys.stdin)
        return os.read(sys.stdin.fileno(), 1024)
