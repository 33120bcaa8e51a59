"""The base class that starts, signals and restarts a tool's child process.

It performs the actions that the state machine in ``supervisor_rules`` returns. Both the
synchronous loop in ``supervisor`` and the asyncio loop of pyconsul-template use it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from pyconsul_support.platform import signals
from pyconsul_support.platform.processes import is_in_foreground, send_signal
from pyconsul_support.platform.shell import PREFIX, system_argv, with_shell_traps

from .supervisor_rules import DRAIN, EXIT, KILL_GROUP, RUN, SEND, SPAWN, Supervision

if TYPE_CHECKING:
    from .supervisor_rules import Action, ChildRules

SHELL = PREFIX[0]


class Program:
    """A command to run: an argument list, and whether it is wrapped in a shell."""

    __slots__ = ("argv", "shell")

    def __init__(self, argv: list[str], *, shell: bool = False) -> None:
        self.argv = argv
        self.shell = shell

    @classmethod
    def of(cls, command: str | list[str]) -> Program:
        """Build a program from a ``command`` setting.

        A string, or a one-element list that contains a space, is run by the shell.
        """
        if isinstance(command, str):
            return cls(system_argv(command), shell=True)
        if len(command) == 1 and " " in command[0]:
            return cls(system_argv(command[0]), shell=True)
        return cls(command)


class Supervised:
    """The base class for supervising one child process at a time.

    A subclass spawns the child and reports events, such as its exit. Signals go to the
    child's whole process group if a shell runs it, and otherwise only to the child.
    """

    def __init__(
        self, program: Program, rules: ChildRules, say: Callable[[str], object]
    ) -> None:
        self.core = Supervision(rules)
        self.program = program
        self.pid = 0
        """The child's process ID, or 0 if no child is running."""
        self.on_running: Callable[[bool], None] = lambda _: None
        """Called with ``True`` when a child starts, and ``False`` when it exits."""
        self.on_drain: Callable[[], None] = lambda: None
        """Called to start a drain, if the rules ask for one."""
        self._say = say
        self._ended = 0
        """The process ID of the last child that exited."""
        self._last_signal = 0
        """The last signal that was sent to the child."""
        # In a terminal's foreground, the child must stay in our process group.
        self._group = not is_in_foreground()

    def _do(self, actions: Iterable[Action]) -> None:
        for kind, number in actions:
            if kind == SPAWN:
                self.pid = self._spawn()
                self.on_running(True)
            elif kind == DRAIN:
                self.on_drain()
            elif kind == SEND:
                self._say(f"sending the child {signals.name_of(number)}")
                self._signal(number)
            elif kind == KILL_GROUP and self._group:
                send_signal(self._ended, signals.SIGKILL, group=True)
            elif kind == RUN:
                self._tell()
            elif kind == EXIT:
                self._leave(number)

    def _signal(self, number: int) -> None:
        if self.pid:
            self._last_signal = number
            whole = self.program.shell or number == signals.SIGKILL
            send_signal(self.pid, number, group=whole and self._group)

    def _argv(self) -> list[str]:
        """Return the argument list with which to start the child."""
        # Without a separate process group, only the shell receives our signals.
        has_group = self.program.shell and self._group
        return with_shell_traps(self.program.argv) if has_group else self.program.argv

    def _meaning(self, status: int) -> int:
        """Convert a shell's exit ``status`` 128+N to -N if the supervisor sent signal
        N.

        A shell exits with 128+N when signal N kills its program, but the supervisor
        uses -N for that case. Any other status is returned unchanged.
        """
        by_signal = (
            self.program.shell
            and self._last_signal
            and status == 128 + self._last_signal
        )
        return -self._last_signal if by_signal else status

    def _spawn(self) -> int:
        """Start the child; return its process id."""
        raise NotImplementedError

    def _tell(self) -> None:
        """Run the configured command that notifies the child of changed data."""
        raise NotImplementedError

    def _leave(self, status: int) -> None:
        """Make the supervisor exit with this status."""
        raise NotImplementedError
