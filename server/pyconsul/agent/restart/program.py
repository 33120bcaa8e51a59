"""The installed program: starting it as the bridge, and executing it in place."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from typing import NoReturn

from pyconsul.agent.restart.bridge_errors import LINE_CHARS
from pyconsul.agent.restart.channel import Channel, HandoverError, PeerEndedError
from pyconsul.agent.restart.held_signals import HeldSignals
from pyconsul.agent.restart.messages import FORMAT, Failed, Stopped
from pyconsul.types.errors import format_os_error
from pyconsul_support.platform import child_io, processes, signals
from pyconsul_support.runtime.startup import HANDOVER

FLAG = "handover-format"
"""The flag of a bridge. An older release rejects it, but would ignore a variable."""
VARIABLE = HANDOVER
"""The channel's descriptor. The bridge also gets the agent's standard error, and the
main process its signals and the bridge.
"""
RETRY_S = 5.0
"""Seconds after which a main process that could not start tries again."""
_ERRORS_BYTES = 1 << 16


class Program:
    """The command line and the environment with which this process was started."""

    def __init__(self) -> None:
        self._command = _installed_command()
        # The agent later hides systemd's variables.
        self._environ = processes.environment_bytes()

    def start_bridge(self) -> Bridge:
        """Start the installed program as a child; raises ``HandoverError``."""
        own, other = socket.socketpair()
        try:
            with other, open(os.dup(2 if sys.stderr else 1), "wb") as stderr:
                passed = other.fileno(), stderr.fileno()
                environ = {**self._environ, VARIABLE.encode(): b"%d,%d" % passed}
                environ.pop(b"NOTIFY_SOCKET", None)
                process = processes.popen(
                    [*self._command, f"-{FLAG}={FORMAT}"],
                    env=environ,
                    stdin=subprocess.DEVNULL,
                    stderr=subprocess.PIPE,
                    pass_fds=[*passed],
                )
        except OSError as error:
            own.close()
            raise HandoverError(format_os_error(error, "exec")) from None
        return Bridge(process, Channel(own))

    def execute(
        self, channel: Channel, bridge: int, held: HeldSignals, failure: str = ""
    ) -> NoReturn:
        """Replace this process with the installed program, while the bridge serves.

        After a ``failure``, the bridge must keep serving, so this process tries again
        instead of exiting.
        """
        while True:
            if failure:
                self._wait_to_retry(channel, bridge, held, failure)
            channel.socket.set_inheritable(True)
            try:
                with held.passed_on() as pipe:
                    value = b"%d,%d,%d" % (channel.socket.fileno(), pipe, bridge)
                    self._become({VARIABLE.encode(): value})
            except OSError as error:
                failure = f"exec {self._command[0]}: {error.strerror}"

    def _wait_to_retry(
        self, channel: Channel, bridge: int, held: HeldSignals, failure: str
    ) -> None:
        channel.notify(Failed(reason=failure))
        if held.stop:
            processes.send_signal(bridge, held.stop, group=False)
        try:
            status = channel.read(Stopped, None if held.stop else RETRY_S).exit_status
        except PeerEndedError:
            status = channel.peer_exit_status
        except HandoverError:
            if held.stop:
                self._wait_to_retry(channel, bridge, held, failure)
            return
        if status is None and not held.stop:  # The bridge has crashed.
            channel.socket.set_inheritable(False)
            with contextlib.suppress(OSError):
                self._become({})
        os._exit(1 if status is None else status)

    def _become(self, variables: dict[bytes, bytes]) -> NoReturn:
        processes.become(self._command[0], self._command, self._environ | variables)


class Bridge:
    """The main process's view of the bridge."""

    def __init__(self, process: processes.Process, channel: Channel) -> None:
        self._process = process
        self.channel = channel
        self.pid = process.pid

    async def explain_exit(self) -> str:
        """Return why a bridge has ended without a message."""
        for _ in range(100):  # Its last output can follow the end of the channel.
            if (status := processes.peek_status(self._process)) is not None:
                break
            await asyncio.sleep(0.01)
        else:
            return "the new program has closed the handover's connection"
        text = self._read_errors()
        if f"not defined: -{FLAG}" in text:
            return "the installed release is older than 0.10; stop and start the agent"
        how = f"status {status}" if status >= 0 else signals.name_of(-status)
        # The last line of a traceback has the error.
        last = _last_line(text)
        return f"the new program has exited with {how}" + (last and f": {last}")

    def last_error(self) -> str:
        """Return the latest error of a bridge that is still starting, or ``""``."""
        return _last_line(self._read_errors())

    def _read_errors(self) -> str:
        assert self._process.stderr is not None
        child_io.prepare(self._process.stderr)
        try:
            data = os.read(self._process.stderr.fileno(), _ERRORS_BYTES)
        except OSError:
            return ""
        return data.decode(errors="replace").strip()

    def kill(self) -> None:
        """End a bridge that has not taken over."""
        with self._process, self.channel.socket:
            processes.signal_child(self._process, signals.SIGKILL, group=True)


def _last_line(text: str) -> str:
    return text.rpartition("\n")[2][:LINE_CHARS]


def _installed_command() -> list[str]:
    """Return this process's command, by a path that leads to a later release too."""
    script, arguments = Path(sys.argv[0]).absolute(), sys.argv[1:]
    main = sys.modules["__main__"]
    if sys.executable == "/proc/self/exe":  # A single-file program
        started = shutil.which(sys.argv[0]) or ""
        return [_path_to(os.readlink(sys.executable), started), *arguments]
    if script.match("runtimes/*/scripts/*"):  # A package or an archive
        launcher = str(script.parents[3] / "bin" / script.name)
        return [_path_to(launcher, getattr(main, "LAUNCHER", "")), *arguments]
    if spec := getattr(main, "__spec__", None):
        return [sys.executable, "-m", spec.name, *arguments]
    if os.access(script, os.X_OK):
        return [str(script), *arguments]
    return [sys.executable, *sys.orig_argv[1:]]


def _path_to(program: str, started: str) -> str:
    """Return the path by which ``program`` was started, whose links can be switched.

    A parent can pass any name, or execute a descriptor. The result is then ``program``.
    """
    with contextlib.suppress(OSError):
        is_descriptor = started.startswith(("/dev/fd/", "/proc/"))
        if not is_descriptor and os.path.samefile(started, program):
            return str(Path(started).absolute())
    return program
