"""Start, signal and wait for one process of a tool's child.

Starting and polling need no event loop, so that envconsul can start its child before it
imports asyncio.
"""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

from pyconsul_support.platform import processes, signals
from pyconsul_support.platform.shell import (
    command_argv,
    command_of,
    system_argv,
    with_shell_traps,
)
from pyconsul_support.platform.watchdog import clock
from pyconsul_support.runtime.exits import FAILED, ToolError

if TYPE_CHECKING:
    from asyncio import Task

    from pyconsul_support.platform.process_tree import Handling, Member

    from .signalling.final_stop import FinalStop
    from .signalling.process_group import ProcessGroup

ORPHAN_POLL_S = 0.05
TRACK_S = 0.5
"""Seconds between scans for the descendants of a child that has no process group."""


class Program(NamedTuple):
    """A command to run: an argument list, and whether it is wrapped in a shell."""

    argv: list[str]
    shell: bool = False
    signal_target: str = "auto"
    """``child`` or ``group`` names the recipient of signals, and disables routing."""
    has_arguments: bool = False
    """Whether the user gave a command line with arguments, and not a word or a list."""
    executable: str = ""
    """The file that runs instead of the shell, with the same signals and statuses."""

    @classmethod
    def of(cls, command: str | list[str]) -> Program:
        """Build a program from a ``command`` setting.

        A string, or a one-element list that contains a space, is run by the shell.
        """
        if isinstance(command, list):
            if len(command) != 1 or " " not in command[0]:
                return cls(command)
            command = command[0]
        return cls(system_argv(command), True, has_arguments=has_arguments(command))

    @property
    def is_word(self) -> bool:
        """Whether the command is a string that only names a program or a script."""
        command = (command_of(self.argv) or "").strip() if self.shell else ""
        return bool(self.executable or (command and command_argv(command) == [command]))

    def target_for(self, *, group: bool) -> str:
        """Return the signal target for a start with or without a process group."""
        is_whole = self.signal_target == "auto" and self.shell and group
        return "group" if is_whole else self.signal_target

    def argv_for(self, *, group: bool) -> list[str]:
        """Return the argument list for a start with or without a process group."""
        is_wrapped = self.shell and self.target_for(group=group) == "group"
        return with_shell_traps(self.argv) if is_wrapped else self.argv


def has_arguments(command: str | list[str]) -> bool:
    """Return whether a ``command`` setting is one string with several words."""
    words = [command] if isinstance(command, str) else command
    return len(words) == 1 and len(words[0].split()) > 1


class ChildProcess:
    """One run of a child, with the processes that it starts."""

    def __init__(
        self, process: int | processes.Process, program: Program, *, has_group: bool
    ) -> None:
        self.pid = process if isinstance(process, int) else process.pid
        self._group_id = self.pid
        self._popen = None if isinstance(process, int) else process
        self._has_group, self._started_at = has_group, clock()
        self._program, self._target = program, program.target_for(group=has_group)
        self._status: int | None = None
        self._last_signal = self._stop_signal = 0
        self._ending: Task[None] | None = None
        self._is_suspended = self._is_killed = False
        self.can_delay_kill: Callable[[], bool] = lambda: True
        """Returns whether processes can get more time than the kill timeout."""
        self.on_late_signal: Callable[[], None] = lambda: None
        """Called when a process gets its stop signal only at the kill timeout."""
        self.on_shared_stop: Callable[[], None] = lambda: None
        """Called when a one-word command's stop signal reaches several programs."""

    @property
    def signals_group(self) -> bool:
        """Whether signals go to the child's whole process group."""
        return self._target == "group"

    @classmethod
    def spawn(
        cls,
        program: Program,
        env: Mapping[bytes, bytes],
        exited: Callable[[], None] | None = None,
        *,
        is_detached: bool = False,
    ) -> ChildProcess:
        """Start a program from this process's PATH, with the inheritable descriptors.

        ``exited`` is called on systems without SIGCHLD. Raises ToolError, whose message
        omits the arguments. With ``is_detached``, the program cannot read a terminal.
        """
        # In a terminal's foreground, the child must stay in our process group.
        group = is_detached or not processes.is_in_foreground()
        argv = program.argv_for(group=group)
        sys.stdout.flush()
        started_at = clock()
        try:
            if path := program.executable:
                pid, group_id = processes.spawn_like_shell(path, argv, env, group=group)
            else:
                pid = group_id = processes.spawn(argv, env, group=group, exited=exited)
        except FileNotFoundError as error:
            text = f'exec: "{argv[0]}": executable file not found in $PATH'
            raise ToolError(FAILED, text) from error
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or str(error)
            raise ToolError(FAILED, f"exec {argv[0]}: {reason.lower()}") from error
        child = cls(pid, program, has_group=group)
        child._started_at, child._group_id = started_at, group_id
        return child

    @cached_property
    def _group(self) -> ProcessGroup:
        from .signalling.process_group import ProcessGroup

        return ProcessGroup(
            self.pid,
            self._started_at,
            has_group=self._has_group,
            group_id=self._group_id,
        )

    def poll(self) -> int | None:
        """Return the first process's exit status, which is -N after signal N."""
        if self._status is None and self._popen is not None:
            self._status = processes.peek_status(self._popen)
        elif self._status is None and (ended := processes.reap(self.pid)):
            self._status = self._as_from_shell(ended[1])
            if self._group_id != self.pid:
                processes.reap_leader(self._group_id)
        return self._status

    def _as_from_shell(self, status: int) -> int:
        """Report the status of a program as its omitted shell would have done."""
        number = -status
        if number <= 0 or not self._program.executable:
            return status
        # SIGKILL, Ctrl+C and Ctrl+\ would also have ended the shell.
        keys = (
            () if self._has_group else (signal.SIGINT, signals.parse_signal("SIGQUIT"))
        )
        if self._is_killed or number in keys:
            return status
        silent = self._last_signal, signal.SIGINT, signals.parse_signal("SIGPIPE")
        if number not in silent:
            with suppress(OSError):
                print(signal.strsignal(number), file=sys.stderr, flush=True)
        return 128 + number

    def meaning(self, status: int) -> int:
        """Return -N for a shell's status 128+N, if the shell was sent signal N."""
        number = self._last_signal
        is_signal = self._program.shell and number and status == 128 + number
        return -number if is_signal else status

    def handling(self, number: int) -> list[Handling]:
        """Return how the recipients of a signal handle it, as far as that is known."""
        # The traps that keep a command's shell alive are not the application's.
        has_trap = any("trap " in word for word in self._program.argv)
        is_wrapped = self._program.shell and self._target == "group" and not has_trap
        is_wrapped &= not self._program.executable
        return self._group.handling(number, is_wrapped=is_wrapped)

    @property
    def _is_default_word(self) -> bool:
        """Whether only the command's form as one word makes signals go to the group."""
        is_default = self.signals_group and self._program.signal_target == "auto"
        return is_default and self._program.is_word

    def _sole_program(self, number: int) -> list[Member]:
        """Return what a one-word string runs, if nothing else must get the signal."""
        return self._group.sole_program(number) if self._is_default_word else []

    def send(self, number: int) -> None:
        """Send the application a signal that is not meant to stop it."""
        if self.poll() is not None:
            return
        self._last_signal = number
        roots = self._sole_program(number)
        is_routed = roots or self._target == "auto"
        recipients = self._group.recipients(number, roots) if is_routed else []
        if not recipients:
            # Under ``lock``, SIGTERM follows, which a step's trap might need.
            if self.signals_group and not self._group.includes_descendants:
                recipients = self._group.detached_steps(number)
            self._send(number, to_all=self.signals_group)
        elif roots and (orphans := self._group.orphans()):
            # No master passes the signal on to them.
            recipients += self._group.recipients(number, orphans)
        for each in recipients:
            each.send(number)

    def include_descendants(self) -> None:
        """Extend the coming stop to the descendants in other process groups.

        Call this before any signal, because an orphan cannot be traced to the child.
        """
        self._group.include_descendants()

    def stop(self, number: int, *, is_quit: bool = False) -> None:
        """Send the application and its start script a stop signal.

        ``is_quit`` says that the tool itself is stopping.
        """
        # Ctrl+C has already reached the application behind a launcher.
        is_ctrl_c = is_quit and number == signal.SIGINT and not self._has_group
        if self.poll() is not None:
            self._note_interrupt()
        elif roots := self._sole_program(number):
            self._group.stop(number, roots)
        elif self._target != "auto" or not self._group.stop(
            number, [], follows_launchers=not is_ctrl_c
        ):
            to_all = self._target == "group"
            self._group.note_signalled(number, to_all=to_all)
            # Programs and traps that can forward the signal get the time to do so.
            steps = self._group.detached_steps(number) if to_all else ()
            is_shared = self._is_default_word and self._group.count_programs() > 1
            # A stopped process must be continued to handle the signal.
            for each in (number, signals.SIGCONT):
                self._send(each, to_all=to_all)
            self._group.ask(steps, number)
            if is_shared:
                self.on_shared_stop()
        self._last_signal = self._stop_signal = number

    async def finish_stop(self) -> None:
        """Stop the readers of pipes, for which ``stop`` has delayed the signal."""
        await self._group.stop_readers(self._stop_signal)

    def stop_foreground(self) -> bool:
        """Send SIGTERM to a command that delays its script's trap; return whether sent.

        The original programs signal it only for a command line with arguments.
        """
        if self._program.has_arguments and self._target == "auto":
            return self._group.stop_foreground(signal.SIGTERM)
        return False

    def suspend_leftovers(self) -> None:
        """Suspend the group until ``stop_leftovers`` has chosen whom to signal.

        That choice takes long enough for a pipe's reader to store truncated input.
        """
        self._is_suspended = self._has_group and processes.suspend_group(self._group_id)

    def has_leftovers(self) -> bool:
        """Return whether a child that exited by itself has left processes behind."""
        return not self._stop_signal and bool(self._group.members())

    async def stop_leftovers(self, number: int, grace_s: float) -> None:
        """Send those processes a stop signal, and kill any that do not exit."""
        self._stop_signal = number
        final_stop = self._final_stop()
        if self._is_suspended:
            await final_stop.start_filters(self._program.argv)
            self.suspend_leftovers()
        final_stop.ask_leftovers(self._program.argv, kills_readers=self._is_suspended)
        if self._is_suspended:
            self._send(signals.SIGCONT, to_all=True)
        await final_stop.wait_for_leftovers(grace_s)
        self.on_late_signal = lambda: None  # No setting changes this order.
        await self.end()

    async def end(self) -> None:
        """Kill all processes, but first ask those that have had no stop signal."""
        import asyncio

        async def ask_and_kill() -> None:
            await self._final_stop().ask_remaining(self.on_late_signal)
            self.kill()

        if self._ending is None:
            self._ending = asyncio.create_task(ask_and_kill())
        await self._ending

    def _final_stop(self) -> FinalStop:
        from .signalling.final_stop import FinalStop

        return FinalStop(self._group, self._stop_signal, self.can_delay_kill)

    def kill(self) -> None:
        """Kill the child and the processes that it has started."""
        self._is_killed = True
        detached = self._group.detached()  # An orphan cannot be traced to the child.
        self._send(signals.SIGKILL, to_all=True)
        for each in detached:
            each.send(signals.SIGKILL)

    def _send(self, number: int, *, to_all: bool) -> None:
        others = self._group.attached() if to_all and not self._has_group else ()
        if self._has_group or self.poll() is None:
            processes.send_signal(self.pid, number, group=to_all and self._has_group)
        if to_all and self._group_id != self.pid:
            # The signal above reaches only a program that has started its own group.
            processes.send_signal(self._group_id, number, group=True)
        for each in others:
            if each.pid != self.pid:
                each.send(number)

    async def wait(self, grace_s: float = 0.0) -> int:
        """Wait for the exit, and return the status as ``poll`` does.

        After a stop signal, the remaining processes have ``grace_s`` seconds to exit.
        """
        import asyncio

        from pyconsul_support.platform.child_io import wait_for_exit

        while (status := self.poll()) is None:
            if not self._has_group:
                self._group.members()
            try:
                async with asyncio.timeout(None if self._has_group else TRACK_S):
                    await wait_for_exit(self.pid, lambda: self.poll() is not None)
            except TimeoutError:
                continue
        self._note_interrupt()
        if self._stop_signal:
            deadline = time.monotonic() + grace_s
            while self._has_stopping_orphans() and time.monotonic() < deadline:  # noqa: ASYNC110
                await asyncio.sleep(ORPHAN_POLL_S)
            await self.end()
        return status

    def _has_stopping_orphans(self) -> bool:
        if self._ending is not None:
            return False
        if self._target == "child":
            return bool(self._group.members())
        return self._group.stop_orphans(self._stop_signal)

    def _note_interrupt(self) -> None:
        """Treat Ctrl+C, which the terminal sends to every process, as a stop signal."""
        if self._status == -signal.SIGINT and not (
            self._has_group or self._stop_signal
        ):
            self._stop_signal = signal.SIGINT
            self._group.note_signalled(signal.SIGINT, to_all=True)

    def close(self) -> None:
        """Reap the child, and let any remaining processes outlive this process."""
        if self._popen is not None:
            self._popen.poll()
            processes.release(self.pid)


def fatal_signal_message(status: int) -> str:
    """Return a message if the exit status means an unexpected signal, or else ""."""
    if status >= 0 or -status == signal.SIGINT:  # Ctrl+C can reach the child first.
        return ""
    return f"a signal ended the child: {signals.describe(-status)}"
