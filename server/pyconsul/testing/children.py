"""Run a test agent in a child process, which exits when the test process exits."""

from __future__ import annotations

import contextlib
import os
import signal
import threading

import msgspec

from pyconsul.testing.child import Order, Outcome
from pyconsul.testing.forks import forks
from pyconsul.testing.settings import Spec


def prepare() -> None:
    """Start the fork server, which creates the child processes, in the background.

    Call this early so that the first ``run_agent(process=True)`` does not wait for
    Python to start.
    """
    forks.prepare()


class ChildHost:
    """Runs one agent in a child process that is forked from the fork server."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._fork()

    def _fork(self) -> None:
        self._child = forks.fork()
        self._outcomes = self._child.orders.makefile("rb")
        self._is_closed = self._is_paused = self._runs_program = False
        self._deferred: Spec | None = None
        try:
            folder = os.getcwdb()
        except FileNotFoundError:
            folder = b""
        environ = tuple(os.environb.items())
        try:
            self._order(Order(action="settle", environ=environ, folder=folder))
        except RuntimeError:
            self.close()
            raise

    @property
    def pid(self) -> int:
        """The process ID of the child."""
        return self._child.pid

    def _order(self, order: Order) -> str:
        with self._lock:
            try:
                self._child.orders.sendall(msgspec.json.encode(order) + b"\n")
                line = self._outcomes.readline()
            except BrokenPipeError, ConnectionResetError:
                line = b""
        if not line and order.action == "exec":
            return ""  # A successful exec closes the socket.
        if not line:
            raise RuntimeError(f"the child process ended, status {self._child.wait()}")
        outcome = msgspec.json.decode(line, type=Outcome)
        if outcome.error:
            raise RuntimeError(outcome.error)
        return outcome.text

    def _signal(self, number: int) -> None:
        # After the child has exited, its PID can belong to another process.
        if not self._is_closed and self._child.wait(0) is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def start(self, spec: Spec) -> None:
        """Start the agent without waiting for it to be ready."""
        if self._is_closed:
            self._fork()
        action = "exec" if spec.program else "start"
        self._order(Order(action=action, name=spec.name, spec=spec))
        self._runs_program = bool(spec.program)

    def update(self, spec: Spec) -> None:
        """Apply the clock offset and the blocked ports in ``spec``."""
        if self._is_paused:
            self._deferred = spec
        elif not (self._is_closed or self._runs_program):
            self._order(Order(action="update", name=spec.name, spec=spec))

    def problem(self, name: str) -> str:
        """Return why the agent has stopped, or ``""`` if it is running."""
        if self._is_closed:
            return "it was stopped"
        if self._is_paused or self._runs_program:
            status = self._child.wait(0)
            return "" if status is None else f"it has exited, status {status}"
        return self._order(Order(action="problem", name=name))

    def pause(self) -> None:
        """Send ``SIGSTOP``."""
        self._signal(signal.SIGSTOP)
        self._is_paused = not self._is_closed

    def resume(self) -> None:
        """Send ``SIGCONT``."""
        self._signal(signal.SIGCONT)
        self._is_paused = False
        spec, self._deferred = self._deferred, None
        if spec is not None:
            self.update(spec)

    def kill(self, name: str) -> None:
        """Send ``SIGKILL``, and wait until the process has exited."""
        self._signal(signal.SIGKILL)
        self.close()

    def close(self) -> None:
        """Stop the agent and the child process."""
        if self._is_closed:
            return
        if self._runs_program or self._is_paused:
            self._signal(signal.SIGKILL)
        self._is_closed, self._is_paused = True, False
        self._outcomes.close()
        self._child.end()
