"""The client of the fork server, a helper process that forks children to run test
agents.

This module starts the fork server and requests child processes from it.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from importlib.util import find_spec

NEEDS_EXEC = find_spec("_scproxy") is not None
"""Whether Python calls Apple's frameworks, which can crash in a forked process.

The documentation of ``os.fork`` warns of this for the proxy lookup in ``_scproxy``.
"""
NUMBER_SIZE = 8
END_S = 10.0
"""Seconds to wait for a process to exit before killing it."""


@dataclass(slots=True)
class Forked:
    """A handle to a child process that the fork server created to run test agents.

    The test process sends commands to the child on the socket in the ``orders`` field.
    The fork server reports the child's PID and exit status through the pipe in the
    ``_status_fd`` field.
    """

    orders: socket.socket
    _status_fd: int
    _numbers: list[int] = field(default_factory=list[int])

    @property
    def pid(self) -> int:
        """The child's process ID; raises ``RuntimeError`` if the fork failed."""
        self._read(1, None)
        if not self._numbers:
            raise RuntimeError("the child process could not be started")
        return self._numbers[0]

    def wait(self, seconds: float | None = None) -> int | None:
        """Wait up to ``seconds`` for the child to exit, and return its exit status.

        The status is negative if a signal killed the child. Return ``None`` on timeout
        or if the fork server has exited.
        """
        self._read(2, seconds)
        return self._numbers[1] if len(self._numbers) == 2 else None

    def end(self) -> None:
        """Close the command socket and wait for the child's exit; kill it if needed."""
        with contextlib.suppress(OSError):
            # shutdown() works even if a forked test process also has the socket open.
            self.orders.shutdown(socket.SHUT_WR)
        if self.wait(END_S) is None and self._numbers:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._numbers[0], signal.SIGKILL)
            self.wait(END_S)
        self.orders.close()
        os.close(self._status_fd)

    def _read(self, count: int, seconds: float | None) -> None:
        """Read the child's PID and then its exit status from the status pipe.

        With a ``count`` of 1, reading stops after the PID. With 2, it stops after the
        exit status. It also stops at EOF or on timeout.
        """
        while len(self._numbers) < count:
            if not select.select([self._status_fd], [], [], seconds)[0]:
                return
            data = os.read(self._status_fd, NUMBER_SIZE)
            if not data:
                return
            self._numbers.append(int.from_bytes(data, sys.byteorder, signed=True))


class Forks:
    """Manages the fork server, a helper process that forks children for test agents.

    The fork server is started on first use. If the test process itself forks, the new
    process gets its own fork server.

    The constructor argument ``program`` holds the Python interpreter arguments that run
    the fork server. The descriptor number of the socket on which the server receives
    requests is passed as an additional argument.
    """

    def __init__(
        self, program: Sequence[str] = ("-m", "pyconsul.testing.forkserver")
    ) -> None:
        self._program = program
        self._lock = threading.Lock()
        self._control: socket.socket | None = None
        self._server: subprocess.Popen[bytes] | None = None
        atexit.register(self.close)
        os.register_at_fork(after_in_child=self._forget)

    @property
    def pid(self) -> int | None:
        """The process ID of the fork server, or ``None`` if it is not running."""
        return self._server.pid if self._server is not None else None

    def prepare(self) -> None:
        """Start the fork server in the background if it is not running."""
        with self._lock:
            self._ensure_server()

    def fork(self) -> Forked:
        """Request a child process without waiting for it, or raise ``OSError``."""
        with self._lock:
            try:
                return self._request_child(self._ensure_server())
            except BrokenPipeError, ConnectionResetError:
                # The fork server has exited, so start a new one.
                self._close()
                return self._request_child(self._ensure_server())

    def close(self) -> None:
        """Stop the fork server and all of its children."""
        with self._lock:
            self._close()

    def _ensure_server(self) -> socket.socket:
        if self._control is not None:
            return self._control
        ours, theirs = socket.socketpair()
        with theirs:
            number = theirs.fileno()
            self._server = subprocess.Popen(
                # -P keeps the working directory from shadowing the agent's modules.
                [sys.executable, "-P", *self._program, f"{number}"],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[number],
                # Ctrl-C must reach only the test process.
                start_new_session=True,
            )
        self._control = ours
        return ours

    def _request_child(self, control: socket.socket) -> Forked:
        status_read, status_write = os.pipe()
        ours, theirs = socket.socketpair()
        with theirs, open(os.devnull, "wb") as nowhere:
            outputs = [
                number if _is_open(number) else nowhere.fileno() for number in (1, 2)
            ]
            try:
                given = [theirs.fileno(), status_write, *outputs]
                socket.send_fds(control, [b"f"], given)
            except OSError:
                os.close(status_read)
                ours.close()
                raise
            finally:
                os.close(status_write)
        return Forked(ours, status_read)

    def _close(self) -> None:
        if self._control is not None:
            self._control.close()
            self._control = None
        if self._server is not None:
            try:
                self._server.wait(END_S)
            except subprocess.TimeoutExpired:
                self._server.kill()
                self._server.wait()
            self._server = None

    def _forget(self) -> None:
        self._lock = threading.Lock()
        if self._control is not None:
            self._control.close()
            self._control = None
        if self._server is not None:
            # The server is the parent's child, so this process must not wait for it.
            self._server.returncode = 0
            self._server = None


def _is_open(descriptor: int) -> bool:
    try:
        os.fstat(descriptor)
    except OSError:
        return False
    return True


forks = Forks()
"""The fork server client of this process."""
