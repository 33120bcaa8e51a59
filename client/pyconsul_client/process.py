"""Run child processes in their own process groups, with time and output limits.

No shell is involved unless the caller uses :func:`shell_argv`. An exited child is not
reaped until its group has been signalled, so that its PID cannot be reused in between.
Cancelling a task stops the child that it is running. This works on asyncio, including
native asyncio cancellation, and on trio.
"""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial
from typing import IO

import anyio
import msgspec

from pyconsul_support.platform import child_io, processes, shell, signals
from pyconsul_support.platform.watchdog import ChildTree

GRACE = 2.0
"""Seconds between SIGTERM and SIGKILL."""
OUTPUT_LINGER_S = 0.5
"""Seconds to keep reading after a command exits, if its descendants hold the pipe."""
KILL_WAIT_S = 1.0
"""Seconds to wait for a killed child to exit; after that, a thread reaps it."""
POLL_S = child_io.POLL_S
OUTPUT_MAX = 4096
CHUNK = 65536
SLOW_AFTER = 1 << 20
"""The number of output bytes after which a child's output is read more slowly.

The pipe then fills up, which slows down the child.
"""
SLOW_S = 0.02
"""Seconds between reads while the output is throttled."""


class Outcome(msgspec.Struct, frozen=True):
    """The result of running a child process: exit status, timeout or start failure."""

    code: int | None
    """The exit status, negative for a signal; ``None`` if the child did not start."""
    timed_out: bool = False
    reason: str = ""
    """The reason why the child could not be started."""

    @property
    def ok(self) -> bool:
        """Whether the child exited with status 0 before the timeout."""
        return self.code == 0 and not self.timed_out

    @property
    def started(self) -> bool:
        """Whether the child process was started."""
        return self.code is not None or self.timed_out

    def __str__(self) -> str:
        if self.timed_out:
            return "timed out"
        if self.code is None:
            return self.reason
        if self.code < 0:
            return f"signal: {signals.describe(-self.code)}"
        return f"exit status {self.code}"


class StartError(Exception):
    """The program could not be started."""


class Tail:
    """A buffer that keeps only the last ``limit`` bytes of a process's output."""

    def __init__(self, limit: int = OUTPUT_MAX) -> None:
        self._limit = limit
        self.data = b""
        self.total = 0
        """The total number of bytes added, including discarded bytes."""

    def add(self, data: bytes) -> None:
        """Append output, discarding the oldest bytes beyond the limit."""
        self.total += len(data)
        self.data = (self.data + data)[-self._limit :]

    def text(self) -> str:
        """Return the buffered output as text, after a note if it was truncated."""
        shown = self.data.decode(errors="replace")
        if self.total > len(self.data):
            return f"Captured {len(self.data)} of {self.total} bytes\n...\n{shown}"
        return shown


class Child:
    """A running child process, its process group, and the groups of its commands.

    Leaving an ``async with`` block kills the child if it is still running. If the child
    has already exited, other processes in its group keep running unless ``stop`` is
    called.
    """

    _other_groups: frozenset[int] = frozenset()
    """The groups that its commands, such as ``timeout``, had at the last signal."""
    _is_released = False

    def __init__(
        self,
        argv: Sequence[str],
        *,
        env: Mapping[str, str] | None = None,
        pristine: bool = False,
        cwd: str | None = None,
        group: bool = True,
        stdin: int | None = subprocess.DEVNULL,
        stdout: int | None = None,
        stderr: int | None = None,
    ) -> None:
        """Start the process; raise StartError on failure.

        ``env`` extends this process's environment, or replaces it if ``pristine`` is
        set. With ``group=False``, the child stays in this process's group, which it
        needs to read from a terminal. ``stdin``, ``stdout`` and ``stderr`` are passed
        to ``subprocess.Popen``.
        """
        if not argv:
            raise StartError("no command given")
        try:
            self._popen = processes.popen(
                argv,
                stdin=stdin,
                stdout=stdout,
                stderr=stderr,
                env=dict(env or {}) if pristine else os.environ | dict(env or {}),
                cwd=cwd,
                group=group,
                bufsize=0,
            )
        except (OSError, ValueError) as error:
            raise StartError(start_failure(argv[0], error)) from error
        self._has_group = group
        for pipe in self._pipes():
            child_io.prepare(pipe)

    @classmethod
    async def start(
        cls,
        argv: Sequence[str],
        *,
        env: Mapping[str, str] | None = None,
        stdin: bool = False,
        inherit_stdin: bool = False,
        cwd: str | None = None,
    ) -> Child:
        """Start a program that inherits stdout and stderr; return its ``Child``.

        By default, the program's stdin is empty. If ``stdin`` is true, its stdin is a
        pipe. If ``inherit_stdin`` is true, it inherits this process's stdin.
        """
        feed = subprocess.PIPE if stdin else subprocess.DEVNULL
        return cls(argv, env=env, cwd=cwd, stdin=None if inherit_stdin else feed)

    @classmethod
    def adopt(cls, pid: int, stdout: int, status: int | None) -> Child:
        """Return a child that this process has started before it replaced its program.

        ``stdout`` and ``status`` are what the child's properties were at that time.
        """
        child = cls.__new__(cls)
        child._popen = processes.adopt(pid, os.fdopen(stdout, "rb", 0), status)
        child._has_group = True
        return child

    @property
    def stdout(self) -> int:
        """The descriptor of the pipe from which ``read`` reads."""
        assert self._popen.stdout is not None
        return self._popen.stdout.fileno()

    def _pipes(self) -> list[IO[bytes]]:
        process = self._popen
        return [
            pipe for pipe in (process.stdin, process.stdout, process.stderr) if pipe
        ]

    @property
    def pid(self) -> int:
        """The child's process ID, which is also the ID of its process group."""
        return self._popen.pid

    @property
    def running(self) -> bool:
        """Whether the child is still running."""
        return self.status is None

    def send_signal(self, number: int, *, whole: bool = True) -> None:
        """Signal the child's groups, or only the child if ``whole`` is false.

        This does nothing once the child has been reaped.
        """
        whole = whole and self._has_group
        others = self._find_other_groups() if whole and not self._is_released else ()
        processes.signal_child(self._popen, number, group=whole)
        if others:
            self._tree.send(set(others), number)

    @cached_property
    def _tree(self) -> ChildTree:
        return ChildTree(self.pid)

    def _find_other_groups(self) -> frozenset[int]:
        # An exited child's commands are daemons, unless they have had its signal.
        if self.running or self._other_groups:
            self._other_groups = frozenset(self._tree.scan().values()) - {self.pid}
        return self._other_groups

    async def _wait_for_other_groups(self) -> None:
        while self._find_other_groups():  # noqa: ASYNC110 - there is no event
            await anyio.sleep(POLL_S)

    async def feed(self, data: bytes) -> None:
        """Write ``data`` to the child's stdin and close it, ignoring a broken pipe."""
        if self._popen.stdin is not None:
            await child_io.write_and_close(self._popen.stdin, data)

    async def read(self, size: int = CHUNK, *, errors: bool = False) -> bytes:
        """Read up to ``size`` bytes from the child's stdout; return ``b""`` at EOF.

        If ``errors`` is true, read from its stderr instead.
        """
        pipe = self._popen.stderr if errors else self._popen.stdout
        assert pipe is not None
        return await child_io.read(pipe, size)

    async def wait(self) -> int:
        """Wait for the child to exit and return its exit status.

        The status is -N if signal N killed the child.
        """
        while (status := self.status) is None:
            await child_io.wait_for_exit(self.pid, lambda: not self.running)
        return status

    @property
    def status(self) -> int | None:
        """The exit status, or ``None`` while the child runs. This does not reap it."""
        return processes.peek_status(self._popen)

    async def finish(
        self,
        stdin: bytes | None = None,
        *,
        output: Tail | None = None,
        errors: Tail | None = None,
        within: float | None = None,
    ) -> int | None:
        """Write ``stdin`` to the child process, wait for it to exit and return its exit
        status.

        The buffers ``output`` and ``errors`` collect its stdout and stderr. If the
        child does not exit in ``within`` seconds, return ``None`` and leave it running.
        """
        code: int | None = None
        with anyio.move_on_after(within):
            async with anyio.create_task_group() as feeding:
                if stdin is not None:
                    feeding.start_soon(self.feed, stdin)
                async with anyio.create_task_group() as reading:
                    if output is not None:
                        reading.start_soon(self._drain, output, False)
                    if errors is not None:
                        reading.start_soon(self._drain, errors, True)
                    code = await self.wait()
                    # The child's descendants might keep the output pipe open.
                    reading.cancel_scope.deadline = (
                        anyio.current_time() + OUTPUT_LINGER_S
                    )
                # They might also keep the input pipe open without reading it.
                feeding.cancel_scope.cancel()
        return code

    async def _drain(self, tail: Tail, errors: bool) -> None:
        while data := await self.read(errors=errors):
            tail.add(data)
            if tail.total > SLOW_AFTER:
                await anyio.sleep(SLOW_S)

    async def stop(self, number: int = signal.SIGTERM, grace: float = GRACE) -> int:
        """Stop the child's process group, and return the child's exit status.

        The group first gets the signal ``number``. It is killed once the child and its
        commands in other groups, as under ``timeout`` or ``su``, have exited, or after
        ``grace`` seconds. This method completes even if the task is cancelled, so that
        no child is left running.
        """
        status = -signals.SIGKILL
        try:
            with anyio.CancelScope(shield=True):
                if grace > 0 and self.running:
                    self.send_signal(number)
                    with anyio.move_on_after(grace):
                        await self.wait()
                        # The group stays, because su must still forward the signal.
                        await self._wait_for_other_groups()
                # Other processes in the group might have outlived the child.
                self.send_signal(signals.SIGKILL)
                with anyio.move_on_after(KILL_WAIT_S):
                    status = await self.wait()
        finally:
            self.send_signal(signals.SIGKILL)
            self._release()
        return status

    async def wait_for_subprocesses(self) -> None:
        """Wait for what a signalled child has left, and kill it if cancelled.

        A shell exits at a stop signal, but its commands might still be cleaning up.
        """
        try:
            while processes.has_group_members(self.pid):  # noqa: ASYNC110
                await anyio.sleep(POLL_S)
            await self._wait_for_other_groups()
        except anyio.get_cancelled_exc_class():
            for group in (*self._find_other_groups(), self.pid):
                processes.send_signal(group, signals.SIGKILL, group=True)
            raise

    async def close(self) -> None:
        """Close the pipes to an exited child and reap it."""
        self._release()

    def detach(self) -> None:
        """Let the child and its descendants continue, and discard their output."""
        for pipe in (self._popen.stdout, self._popen.stderr):
            if pipe is not None and not pipe.closed:
                child_io.discard_until_eof(pipe)
        self._release()

    def _release(self) -> None:
        self._is_released = True
        for pipe in self._pipes():
            pipe.close()
        if self._popen.poll() is None:
            threading.Thread(target=self._popen.wait, daemon=True).start()
        processes.release(self.pid)

    async def __aenter__(self) -> Child:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self.running:
            await self.stop(grace=0.0)
        else:
            self._release()

    def __del__(self) -> None:
        if (popen := getattr(self, "_popen", None)) is not None:
            popen.poll()  # Reap a child that was waited for but never closed.


async def run(
    argv: Sequence[str],
    *,
    stdin: bytes | None = None,
    env: Mapping[str, str] | None = None,
    within: float | None = None,
    grace: float = 0.0,
    output: Tail | None = None,
    errors: Tail | None = None,
    sweep: bool = True,
    started: Callable[[Child], None] | None = None,
) -> Outcome:
    """Run a command to completion, with a timeout of ``within`` seconds.

    The buffer ``output`` captures stdout, and also stderr unless the buffer ``errors``
    is given. Streams that are not captured are inherited. After a timeout or
    cancellation, the command has ``grace`` seconds between SIGTERM and SIGKILL. If
    ``sweep`` is true, any processes that remain in the command's process group after it
    exits are killed. ``started`` is called with the child process once it is running.

    A failure of the command is reported in the result and is never raised.
    """
    merged = subprocess.STDOUT if output is not None else None
    try:
        child = Child(
            argv,
            env=env,
            stdin=subprocess.DEVNULL if stdin is None else subprocess.PIPE,
            stdout=None if output is None else subprocess.PIPE,
            stderr=merged if errors is None else subprocess.PIPE,
        )
    except StartError as error:
        return Outcome(None, reason=str(error))
    if started is not None:
        started(child)
    code: int | None = None
    try:
        code = await child.finish(stdin, output=output, errors=errors, within=within)
    finally:
        if code is None or sweep:
            await child.stop(grace=grace)
        else:
            child.detach()
    if code is None:
        return Outcome(-signals.SIGKILL, timed_out=True)
    return Outcome(code)


def run_blocking(
    argv: Sequence[str], *, within: float, output: Tail, errors: Tail
) -> Outcome:
    """Run a command like ``run``, but block until it has finished.

    The command is managed from a separate thread, so this also works while an event
    loop is running.
    """
    command = partial(run, argv, within=within, output=output, errors=errors)
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(anyio.run, command).result()


class Runner:
    """Runs commands one at a time and forwards signals to the current command."""

    def __init__(self) -> None:
        self._child: Child | None = None
        self._idle: anyio.Event | None = None

    @property
    def busy(self) -> bool:
        """Whether a child is running."""
        return self._idle is not None

    def send_signal(self, number: int) -> None:
        """Send a signal to the running child's group, if there is one."""
        if self._child is not None:
            self._child.send_signal(number)

    async def wait_idle(self) -> None:
        """Wait until no child is running."""
        if self._idle is not None:
            await self._idle.wait()

    async def run(
        self,
        argv: Sequence[str],
        *,
        stdin: bytes | None = None,
        env: Mapping[str, str] | None = None,
        timeout: float | None = None,  # noqa: ASYNC109 - the child is stopped, too
        grace: float = GRACE,
        output: Tail | None = None,
        sweep: bool = True,
        started: Callable[[Child], None] | None = None,
    ) -> Outcome:
        """Run a command to completion; ``timeout`` and ``grace`` are in seconds.

        ``grace`` is the time between SIGTERM and SIGKILL. If the buffer ``output`` is
        given, it captures the command's output, and any processes that the command
        leaves behind are killed unless ``sweep`` is false. A failure of the command is
        reported in the result and is never raised. ``started`` is called with the child
        process once it is running.
        """
        assert not self.busy, "one command at a time"
        self._idle = anyio.Event()

        def on_start(child: Child) -> None:
            self._child = child
            if started is not None:
                started(child)

        try:
            return await run(
                argv,
                stdin=stdin,
                env=env,
                within=timeout,
                grace=grace,
                output=output,
                sweep=sweep and output is not None,
                started=on_start,
            )
        finally:
            self._child = None
            self._idle.set()
            self._idle = None


def shell_argv(command: str) -> list[str]:
    """Return the argument list that runs ``command`` in the user's shell."""
    return shell.user_argv(command)


def start_failure(program: str, error: OSError | ValueError) -> str:
    """Return the message that Go gives when a program cannot be started."""
    is_name = not os.path.dirname(program)
    if is_name and isinstance(error, FileNotFoundError | PermissionError):
        return f'exec: "{program}": executable file not found in $PATH'
    reason = getattr(error, "strerror", None) or str(error)
    return f"fork/exec {program}: {reason.lower()}"
