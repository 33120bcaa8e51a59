"""Wait for a child's pipes and for its exit, on asyncio or trio.

No event loop can wait for an anonymous pipe on Windows, so the functions poll there.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from subprocess import DEVNULL, Popen
from threading import Thread
from typing import IO

import anyio
import anyio.lowlevel

from .linux_calls import pidfd_open

POLL_S = 0.05
"""The longest time between checks, where the system sends no notification."""
_CHUNK = 65536


def prepare(pipe: IO[bytes]) -> None:
    """Prepare a new pipe for ``read`` or ``write_and_close``."""
    if sys.platform != "win32":
        os.set_blocking(pipe.fileno(), False)


async def read(pipe: IO[bytes], size: int) -> bytes:
    """Read up to ``size`` bytes; return ``b""`` at EOF."""
    if sys.platform == "win32":
        from .windows_jobs import is_readable

        await _poll(lambda: is_readable(pipe.fileno()))
    else:
        await anyio.wait_readable(pipe)
    return os.read(pipe.fileno(), size)


def discard_until_eof(pipe: IO[bytes]) -> None:
    """Keep reading a prepared pipe, so that its writers can continue.

    On Unix, ``cat`` reads it, so that they get no SIGPIPE after this process exits.
    Without ``cat``, a thread does.
    """

    def discard(descriptor: int) -> None:
        with suppress(OSError), open(descriptor, "rb", buffering=0) as file:
            while file.read(_CHUNK):
                time.sleep(0.005)  # An endless writer must not keep this process busy.

    if sys.platform != "win32":
        with suppress(BlockingIOError):
            if not os.read(pipe.fileno(), _CHUNK):
                return
        os.set_blocking(pipe.fileno(), True)
        with suppress(OSError):
            reader = Popen(
                ["/bin/cat"],
                stdin=pipe,
                stdout=DEVNULL,
                stderr=DEVNULL,
                start_new_session=True,
            )
            Thread(target=reader.wait, daemon=True).start()
            return
    Thread(target=discard, args=(os.dup(pipe.fileno()),), daemon=True).start()


async def write_and_close(pipe: IO[bytes], data: bytes) -> None:
    """Write all of ``data`` and close the pipe, ignoring that it is broken."""
    left = memoryview(data)
    with pipe:
        if sys.platform == "win32":
            # Closing a descriptor waits for a blocked write, so the thread has its own.
            def write(descriptor: int) -> None:
                with suppress(OSError), open(descriptor, "wb") as file:
                    file.write(left)

            writer = Thread(target=write, args=(os.dup(pipe.fileno()),), daemon=True)
            writer.start()
            await _poll(lambda: not writer.is_alive())
        else:
            with suppress(BrokenPipeError):
                while left:
                    await anyio.wait_writable(pipe)
                    left = left[os.write(pipe.fileno(), left[:_CHUNK]) :]


async def wait_for_exit(pid: int, has_exited: Callable[[], bool]) -> None:
    """Wait until ``has_exited`` is true for the child ``pid``."""
    if sys.platform != "linux":
        await _poll(has_exited)
    else:
        while not has_exited():
            try:
                watched = pidfd_open(pid)
            except OSError:
                await anyio.sleep(POLL_S)
                continue
            try:
                await anyio.wait_readable(watched)
            finally:
                os.close(watched)


async def _poll(is_done: Callable[[], bool]) -> None:
    # A child that always has output must not hold up the loop.
    await anyio.lowlevel.checkpoint()
    delay = 0.001
    while not is_done():
        await anyio.sleep(delay)
        delay = min(delay * 2, POLL_S)
