"""Lend the controlling terminal to a child that has its own process group."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from contextlib import suppress

from .processes import take_stop_signal
from .signals import blocked

POLL_S = 0.05


async def lend_terminal(pid: int) -> None:
    """Put the child's group in the foreground when it needs that, until cancelled.

    The system stops a background process that reads the terminal. Until that happens,
    this process stays in the foreground, so Ctrl+C and a pager in its pipeline work.
    """
    if sys.platform == "win32":
        return
    with suppress(OSError):  # There is no terminal, or the child has exited.
        terminal = os.open("/dev/tty", os.O_RDWR)
        try:
            is_stopped = False
            while True:
                if number := take_stop_signal(pid):
                    is_stopped = number != signal.SIGSTOP
                if is_stopped and os.tcgetpgrp(terminal) in (os.getpgrp(), pid):
                    with blocked([signal.SIGTTOU]):
                        os.tcsetpgrp(terminal, pid)
                    os.killpg(pid, signal.SIGCONT)
                    is_stopped = False
                await asyncio.sleep(POLL_S)
        finally:
            with suppress(OSError), blocked([signal.SIGTTOU]):
                if os.tcgetpgrp(terminal) == pid:
                    os.tcsetpgrp(terminal, os.getpgrp())
            os.close(terminal)
