"""Supervise a child from the main thread, with signals, timers and zombie reaping.

The loop is synchronous so that the child can start without waiting for asyncio to be
imported. Other threads submit work with :meth:`Supervisor.call`. As PID 1, the
supervisor also reaps orphans.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable, Mapping
from types import FrameType
from typing import TYPE_CHECKING

from pyconsul_support.platform import processes, signals

from .exits import FAILED, ToolError
from .supervised_child import SHELL, Program, Supervised

if TYPE_CHECKING:
    from .logger import ToolLogger
    from .supervisor_rules import ChildRules

__all__ = ["SHELL", "Program", "Supervisor", "spawn"]
MAX_WAIT = 3600.0


def spawn(
    argv: list[str],
    env: Mapping[bytes, bytes],
    *,
    group: bool = True,
    exited: Callable[[], None] = lambda: None,
) -> int:
    """Start a program, looked up in this process's PATH; return its process ID.

    The program inherits the standard streams. ``group`` gives it its own process group.
    ``exited`` is called on systems without SIGCHLD.
    Raises ToolError (exit status 14), whose message omits the arguments.
    """
    try:
        return processes.spawn(argv, env, group=group, exited=exited)
    except FileNotFoundError as error:
        text = f'exec: "{argv[0]}": executable file not found in $PATH'
        raise ToolError(FAILED, text) from error
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or str(error)
        raise ToolError(FAILED, f"exec {argv[0]}: {reason.lower()}") from error


class Supervisor(Supervised):
    """Runs and supervises a child process until it exits or a stop signal arrives.

    The constructor's callback ``environment`` is called before each start to get the
    child's environment. The argument ``handlers`` maps signals to the functions that
    handle them. The argument ``stops`` lists the signals that make the supervisor stop
    the child and exit with status 12. Other signals are forwarded to the child, or to
    its process group if a shell runs it.
    """

    def __init__(
        self,
        program: Program,
        rules: ChildRules,
        environment: Callable[[], Mapping[bytes, bytes]],
        journal: ToolLogger,
        *,
        handlers: Mapping[int, Callable[[], None]] | None = None,
        stops: frozenset[int] = frozenset(),
        reap: bool | None = None,
    ) -> None:
        super().__init__(program, rules, journal.debug)
        self._environment = environment
        self._journal = journal
        self._handlers = dict(handlers or {})
        self._stops = stops.union(signals.ALWAYS_STOP)
        self._reap = os.getpid() == 1 if reap is None else reap
        self._calls: list[Callable[[], None]] = []
        self._timers: dict[str, tuple[float, Callable[[], None]]] = {}
        self._helpers: set[int] = set()
        self._wakeup = signals.Wakeup()
        self._status: int | None = None

    def call(self, function: Callable[[], None]) -> None:
        """Schedule a function to run in the supervisor's loop; this is thread-safe."""
        self._calls.append(function)
        self._wakeup.wake()

    def later(self, name: str, when: float, function: Callable[[], None]) -> None:
        """Run a function at monotonic time ``when``; replace any timer of that name."""
        self._timers[name] = (when, function)

    def restart(self, *, force: bool = False) -> None:
        """Make the child process pick up its changed environment.

        If a reload signal is configured, the child is sent that signal, and otherwise
        it is restarted. If ``force`` is true, the child is restarted immediately in
        either case.
        """
        chance = 0.0
        if self.core.rules.splay and not force:
            import random

            chance = random.random()
        self._do(self.core.changed(time.monotonic(), chance, force=force))

    def send(self, number: int) -> None:
        """Send the child a signal."""
        self._do(self.core.forward_signal(number, time.monotonic()))

    def drained(self) -> None:
        """Continue to stop the child, because its drain period is over."""
        self._do(self.core.drained(time.monotonic()))

    def end_trial(self) -> None:
        """Treat an exit of the child as usual again."""
        self._do(self.core.end_trial(time.monotonic()))

    def stop(self, status: int) -> None:
        """Stop the child and then exit with ``status``."""
        self._do(self.core.quit(time.monotonic(), status))

    @property
    def helping(self) -> bool:
        """Whether an additional program that runs alongside the child is still running.

        Such programs are started with ``Supervisor.helper``.
        """
        return bool(self._helpers)

    def helper(self, program: Program) -> None:
        """Run an additional program alongside the supervised child.

        If that program fails, the failure is logged.
        """
        try:
            pid = spawn(program.argv, self._environment(), exited=self._wakeup.wake)
            self._helpers.add(pid)
        except ToolError as error:
            self._journal.error(str(error))

    def run(self) -> int:
        """Start the child and run the loop until it finishes; return the exit status.

        Raises ToolError if the child cannot start. The previous signal handlers are
        restored afterwards.
        """
        previous: dict[int, object] = {}
        wanted = {*signals.forwarded(), *self._handlers, *self._stops, signals.SIGCHLD}
        wakeup = signal.set_wakeup_fd(self._wakeup.fileno(), warn_on_full_buffer=False)
        try:
            for number in wanted:
                previous[number] = signals.set_handler(number, _ignore_signal)
            self._do(self.core.start())
            while self._status is None:
                self._iterate()
            return self._status
        finally:
            if self.pid:
                self._signal(signals.SIGKILL)
            signal.set_wakeup_fd(wakeup)
            for number, handler in previous.items():
                signals.set_handler(number, handler)
            self._wakeup.close()

    def _iterate(self) -> None:
        times = [when for when, _ in self._timers.values()]
        if self.core.deadline is not None:
            times.append(self.core.deadline)
        within = None
        if times:
            # select() rejects very long timeouts, such as years.
            within = min(max(min(times) - time.monotonic(), 0.0), MAX_WAIT)
        numbers = self._wakeup.wait(within)
        for number in numbers:
            self._signalled(number)
        if numbers:
            # A full pipe can drop SIGCHLD's byte, so reap after any wakeup.
            self._reap_children()
        while self._calls:
            self._calls.pop(0)()
        now = time.monotonic()
        for name, (when, function) in list(self._timers.items()):
            if when <= now:
                del self._timers[name]
                function()
        self._do(self.core.tick(now))

    def _signalled(self, number: int) -> None:
        if number in self._stops:
            self._journal.info(f"stopped by {signal.Signals(number).name}")
            self._do(self.core.quit(time.monotonic()))
        elif number in self._handlers:
            self._handlers[number]()
        elif number not in (0, signals.SIGCHLD):
            self._do(self.core.forward_signal(number, time.monotonic()))

    def _reap_children(self) -> None:
        targets = [-1] if self._reap else [self.pid, *self._helpers]
        for target in targets:
            while target and (ended := processes.reap(target)):
                pid, status = ended
                if pid == self.pid:
                    self._ended, self.pid = pid, 0
                    self.on_running(False)
                    self._do(self.core.exited(self._meaning(status)))
                elif pid in self._helpers:
                    self._helpers.discard(pid)
                    if status:
                        self._journal.warn(
                            f"the change command exited with status {status}"
                        )
                if not self._reap:
                    break

    def _spawn(self) -> int:
        sys.stdout.flush()
        pid = spawn(
            self._argv(),
            self._environment(),
            group=self._group,
            exited=self._wakeup.wake,
        )
        self._journal.debug(f"started the child, process {pid}")
        return pid

    def _leave(self, status: int) -> None:
        if self._status is None:
            self._status = status


def _ignore_signal(number: int, frame: FrameType | None) -> None:
    """A signal handler that does nothing.

    The supervisor's loop reads the signal number from the wakeup pipe instead.
    """
