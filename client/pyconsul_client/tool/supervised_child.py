"""A child under the rules of ``supervision``: what they decide is done here.

Two loops drive it: ``supervisor`` in the main thread without asyncio, and that of
pyconsul-template with it.
"""

from __future__ import annotations

import os
import signal

from .signals import lasting, send_signal
from .supervisor_rules import LEAVE, RUN, SEND, SPAWN, SWEEP, Supervision

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from .supervisor_rules import Action, ChildRules

SHELL = "/bin/sh"


class Program:
    """What to run: ``argv`` as it is, or a text for the shell."""

    __slots__ = ("argv", "shell")

    def __init__(self, argv: list[str], *, shell: bool = False) -> None:
        self.argv = argv
        self.shell = shell

    @classmethod
    def of(cls, command: str | list[str]) -> Program:
        """Make it of a setting: text, also as a list of one, is for the shell."""
        if isinstance(command, str):
            return cls([SHELL, "-c", command], shell=True)
        if len(command) == 1 and " " in command[0]:
            return cls([SHELL, "-c", command[0]], shell=True)
        return cls(command)


class Supervised:
    """One child, at most one at a time; its driver tells of events.

    Signals reach its whole group when the shell runs it, else the child alone.
    """

    def __init__(
        self, program: Program, rules: ChildRules, say: Callable[[str], object]
    ) -> None:
        self.core = Supervision(rules)
        self.program = program
        self.pid = 0
        """The child's, 0 while there is none."""
        self._say = say
        self._ended = 0
        """The last one's that ended."""
        self._told = 0
        """The signal it was sent last."""
        # In the foreground of a terminal the child has to stay in our group.
        self._group = not _in_foreground()

    def _do(self, actions: Iterable[Action]) -> None:
        for kind, number in actions:
            if kind == SPAWN:
                self.pid = self._spawn()
            elif kind == SEND:
                self._say(f"sending the child {signal.Signals(number).name}")
                self._signal(number)
            elif kind == SWEEP and self._group:
                send_signal(self._ended, signal.SIGKILL, group=True)
            elif kind == RUN:
                self._tell()
            elif kind == LEAVE:
                self._leave(number)

    def _signal(self, number: int) -> None:
        if self.pid:
            self._told = number
            whole = self.program.shell or number == signal.SIGKILL
            send_signal(self.pid, number, group=whole and self._group)

    def _argv(self) -> list[str]:
        """Return what to start."""
        # Without a group of its own the shell alone hears of our signals.
        has_group = self.program.shell and self._group
        return lasting(self.program.argv) if has_group else self.program.argv

    def _meaning(self, status: int) -> int:
        """Return how the program ended; a shell has a number for our signal."""
        by_signal = self.program.shell and self._told and status == 128 + self._told
        return -self._told if by_signal else status

    def _spawn(self) -> int:
        """Start the child; return its process id."""
        raise NotImplementedError

    def _tell(self) -> None:
        """Run the command that tells the child of a change."""
        raise NotImplementedError

    def _leave(self, status: int) -> None:
        """End with a status."""
        raise NotImplementedError


def _in_foreground() -> bool:
    try:
        return os.isatty(0) and os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False
