"""Tells the processes that share a registration which of them is the last one.

Each holds a shared lock on one temporary file. The kernel releases the lock of a killed
process, and a forked child does not inherit it. If the file is unusable, each process
acts as the only one.
"""

from __future__ import annotations

import os
import signal
import sys
import tempfile
from collections.abc import Generator
from contextlib import contextmanager, suppress
from hashlib import sha256
from typing import Any

import anyio

from pyconsul_support.platform.files import lock_for_process, open_own_file

RETRY_S = 0.02
JOIN_S = 10.0
"""Seconds for which a process waits while the last one deregisters the service."""
MASTER_S = 2.5
"""Seconds for gunicorn's master to handle a signal. It can sleep for one of them."""


def _link(path: str) -> str:
    with suppress(OSError):
        return os.readlink(path)
    return ""


class Worker:
    """This process as a worker of an application server. Create it before a stop."""

    def __init__(self) -> None:
        self._owners: list[Any] = []
        self._gunicorn: Any = None
        self._listeners: dict[str, str] = {}
        """The sockets of gunicorn's master by path, if they are visible."""
        self._find_gunicorn()

    def _find_gunicorn(self) -> None:
        if base := sys.modules.get("gunicorn.workers.base"):
            # Only the signal handlers tell a gunicorn worker from its master.
            handlers = map(signal.getsignal, signal.valid_signals())
            self._owners = [getattr(handler, "__self__", None) for handler in handlers]
            workers = (each for each in self._owners if isinstance(each, base.Worker))
            self._gunicorn = next(workers, None)
        for socket in getattr(self._gunicorn, "sockets", ()):
            with suppress(OSError, AttributeError):  # The worker has closed the socket.
                path = f"/proc/{self._gunicorn.ppid}/fd/{socket.fileno()}"
                if os.readlink(path) == _link(f"/proc/self/fd/{socket.fileno()}"):
                    self._listeners[path] = _link(path)

    async def wait_for_master(self) -> None:
        """Let gunicorn's master begin a shutdown, if all processes got one signal."""
        with anyio.move_on_after(MASTER_S):
            while self._listeners and self.is_replaced() and not self._is_recycled():  # noqa: ASYNC110
                await anyio.sleep(RETRY_S)

    def _is_recycled(self) -> bool:
        # uvicorn counts its own requests.
        states = (getattr(each, "server_state", None) for each in self._owners)
        counts = (getattr(state, "total_requests", 0) for state in states)
        return max(self._gunicorn.nr, *counts) >= self._gunicorn.max_requests

    def is_replaced(self) -> bool:
        """Return whether a parent, such as uWSGI, is likely to start a successor."""
        uwsgi: Any = sys.modules.get("uwsgi")
        if hasattr(uwsgi, "masterpid"):
            return uwsgi.masterpid() not in (0, os.getpid())
        if self._gunicorn is None:
            self._find_gunicorn()  # A post_fork hook runs before the handlers are set.
        if self._listeners:
            # A master that shuts down closes its sockets before it stops its workers.
            return any(_link(path) == link for path, link in self._listeners.items())
        if self._gunicorn is not None:
            return self._is_recycled()  # Any other exit might be a shutdown.
        library: Any = sys.modules.get("multiprocessing")
        return library is not None and library.parent_process() is not None


class Share:
    """One process's part in the registration that ``identity`` names."""

    def __init__(self, *identity: str) -> None:
        digest = sha256(ascii(identity).encode()).hexdigest()[:32]
        self._name = f"pyconsul-registration-{digest}"
        self._path = ""
        self._file: int | None = None

    async def join(self) -> None:
        """Take part, or do so again if a cleanup job has deleted the file."""
        with anyio.move_on_after(JOIN_S), suppress(OSError):
            while self._file is None or not os.fstat(self._file).st_nlink:
                self._close()
                self._path = os.path.join(tempfile.gettempdir(), self._name)
                self._file = open_own_file(self._path)
                if not lock_for_process(self._file, "shared"):
                    self._close()
                    await anyio.sleep(RETRY_S)

    def is_recorded(self, definition: bytes) -> bool:
        """Return whether ``record`` last got this definition, in any process."""
        if self._file is not None:
            with suppress(OSError):
                os.lseek(self._file, 0, os.SEEK_SET)
                return os.read(self._file, 64) == sha256(definition).digest()
        return False

    def record(self, definition: bytes) -> None:
        """Store the digest of the registered definition for the other processes."""
        if self._file is not None:
            with suppress(OSError):
                os.lseek(self._file, 0, os.SEEK_SET)
                os.write(self._file, sha256(definition).digest())

    @contextmanager
    def leaving(self) -> Generator[bool]:
        """Yield whether this is the last process, and make new ones wait if it is."""
        is_last = True
        if self._file is not None:
            with suppress(OSError):
                # Two processes that kept their shared locks would each see the other.
                lock_for_process(self._file, "none")
                is_last = lock_for_process(self._file, "exclusive")
        try:
            yield is_last
        finally:
            if is_last and self._file is not None and os.fstat(self._file).st_nlink:
                with suppress(OSError):
                    os.unlink(self._path)
            self._close()

    def _close(self) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None
