"""A fork server that creates the child processes of tests.

It imports the agent's modules once, so children skip Python's startup time. ``python -m
pyconsul.testing.forkserver FD`` reads requests from the socket ``FD``. Each request is
one byte with four descriptors: the child's command socket, a status pipe, stdout and
stderr. The server writes the child's PID to the status pipe, and later its exit status
(negative for a signal).

Forking is safe because the server has one thread and no event loop. It exits when the
socket closes, and its children exit with it. On macOS, no fork is safe without
``exec``, so each child starts a new interpreter.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import os
import selectors
import signal
import socket
import struct
import sys
import traceback
from collections.abc import Callable, Iterable, Sequence
from types import FrameType

from pyconsul.agent.main import loop_factory
from pyconsul.testing import child
from pyconsul.testing.forks import NEEDS_EXEC

NUMBER = struct.Struct("=q")
"""The format of the PID and the exit status on a child's status pipe."""
DESCRIPTORS = 4
LATE = (
    "encodings.idna",
    "pyconsul.http.routes.agent.checks",
    "pyconsul.http.routes.agent.events",
    "pyconsul.http.routes.agent.filter",
    "pyconsul.http.routes.agent.info",
    "pyconsul.http.routes.agent.services",
)
"""Modules that an agent imports lazily at startup, which the server preloads."""
_PR_SET_PDEATHSIG = 1


class ForkServer:
    """A process that forks a child for each request that it receives on a socket.

    The constructor takes that socket (``control``), the function that each child runs
    (``run``), and the names of the modules to import before the first fork
    (``modules``).
    """

    def __init__(
        self,
        control: socket.socket,
        run: Callable[[socket.socket], None] = child.run,
        modules: Iterable[str] = LATE,
    ) -> None:
        self._control = control
        self._run = run
        self._modules = modules
        self._pid = os.getpid()
        self._status_fds: dict[int, int] = {}
        self._wakes, self._woken = socket.socketpair()
        self._wakes.setblocking(False)
        self._woken.setblocking(False)

    def serve(self) -> None:
        """Fork a child for each request, until the test process closes the socket."""
        signal.signal(signal.SIGCHLD, _wake)
        signal.set_wakeup_fd(self._woken.fileno(), warn_on_full_buffer=False)
        loop_factory()
        for module in self._modules:
            importlib.import_module(module)
        # The memory of imported modules stays shared with the children.
        gc.freeze()
        # Not epoll, which a child would share.
        with selectors.PollSelector() as ready:
            ready.register(self._control, selectors.EVENT_READ)
            ready.register(self._wakes, selectors.EVENT_READ)
            while True:
                for key, _ in ready.select():
                    if key.fileobj is self._wakes:
                        self._reap()
                    elif not self._handle_request():
                        # Children can exit while the interpreter closes this
                        # descriptor.
                        signal.set_wakeup_fd(-1)
                        for pid in self._status_fds:
                            os.kill(pid, signal.SIGKILL)
                        return

    def _handle_request(self) -> bool:
        """Handle one fork request; return ``False`` if the control socket is closed."""
        data, descriptors, _, _ = socket.recv_fds(self._control, 1, DESCRIPTORS)
        if data and len(descriptors) == DESCRIPTORS:
            self._fork(*descriptors)
        return bool(data)

    def _fork(self, orders: int, status_fd: int, stdout: int, stderr: int) -> None:
        try:
            pid = os.fork()
        except OSError:
            # The requester sees that both ends are closed.
            traceback.print_exc()
            os.close(status_fd)
        else:
            if pid == 0:
                self._child(orders, status_fd, (stdout, stderr))
            self._status_fds[pid] = status_fd
            _write_status(status_fd, pid)
        for descriptor in (orders, stdout, stderr):
            os.close(descriptor)

    def _reap(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while self._wakes.recv(4096):
                pass
        for pid in list(self._status_fds):
            ended, status = os.waitpid(pid, os.WNOHANG)
            if ended:
                status_fd = self._status_fds.pop(pid)
                _write_status(status_fd, os.waitstatus_to_exitcode(status))
                os.close(status_fd)

    def _child(self, orders: int, status_fd: int, outputs: Sequence[int]) -> None:
        """Run the newly forked child process until it exits; this method does not
        return.

        The arguments are file descriptors. ``orders`` is the socket on which the child
        receives commands, and ``outputs`` become its stdout and stderr. ``status_fd``
        is the pipe on which the fork server reports the child's status, so the child
        closes it.
        """
        status = 1
        try:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            _die_with(self._pid)
            for held in (self._control, self._wakes, self._woken):
                held.close()
            for descriptor in (status_fd, *self._status_fds.values()):
                os.close(descriptor)
            for place, descriptor in enumerate(outputs, 1):
                os.dup2(descriptor, place)
                os.close(descriptor)
            self._run(socket.socket(fileno=orders))
            status = 0
        except BaseException:
            traceback.print_exc()
        finally:
            # The child must not run the server's loop or exit handlers.
            os._exit(status)


def _wake(_signal: int, _frame: FrameType | None) -> None:
    """Handle a signal by doing nothing.

    The handler must exist, because Python wakes the server's loop (through
    ``signal.set_wakeup_fd``) only for signals that have a handler.
    """


def _write_status(status_fd: int, number: int) -> None:
    with contextlib.suppress(BrokenPipeError):
        os.write(status_fd, NUMBER.pack(number))


def _die_with(server: int) -> None:
    """Have the kernel kill this process when the fork server exits.

    This works only on Linux. Elsewhere the child exits when its command socket closes.
    """
    if prctl := getattr(ctypes.CDLL(None), "prctl", None):
        prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != server:
        os._exit(1)


def _run_in_new_interpreter(orders: socket.socket) -> None:
    orders.set_inheritable(True)
    code = (
        "import socket; from pyconsul.testing.child import run; "
        f"run(socket.socket(fileno={orders.fileno()}))"
    )
    os.execv(sys.executable, [sys.executable, "-P", "-c", code])


if __name__ == "__main__":
    _run = _run_in_new_interpreter if NEEDS_EXEC else child.run
    ForkServer(socket.socket(fileno=int(sys.argv[1])), _run).serve()
