"""Run test agents in a child process, which exits when the test process exits."""

from __future__ import annotations

import os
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
    """Runs agents in a child process that is forked from the fork server."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._child = forks.fork()
        self._outcomes = self._child.orders.makefile("rb")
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
            except (BrokenPipeError, ConnectionResetError):
                line = b""
        if not line:
            raise RuntimeError(f"the child process ended, status {self._child.wait()}")
        outcome = msgspec.json.decode(line, type=Outcome)
        if outcome.error:
            raise RuntimeError(outcome.error)
        return outcome.text

    def start(self, spec: Spec) -> None:
        """Start an agent without waiting for it to be ready."""
        self._order(Order(action="start", name=spec.name, spec=spec))

    def problem(self, name: str) -> str:
        """Return why an agent has stopped, or ``""`` if it is running."""
        return self._order(Order(action="problem", name=name))

    def kill(self, name: str) -> None:
        """Stop an agent abruptly, if it is running."""
        self._order(Order(action="kill", name=name))

    def step_clock(self, name: str, seconds: float) -> None:
        """Move an agent's wall clock. The step also applies after a restart."""
        self._order(Order(action="step_clock", name=name, seconds=seconds))

    def close(self) -> None:
        """Stop all agents and the child process."""
        self._outcomes.close()
        self._child.end()
