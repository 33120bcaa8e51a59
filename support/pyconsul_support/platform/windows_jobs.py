"""Run each child in a job object, which also holds all of its descendants.

Windows terminates a job when its last handle closes, so a killed tool leaves no child
behind. A child starts suspended, so that it cannot start a process outside its job.
"""

# pyright: reportMissingModuleSource=false, reportUnknownMemberType=false
from __future__ import annotations

import sys

assert sys.platform == "win32"

import msvcrt
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import Any

import psutil
import pywintypes
import win32console
import win32job
import win32pipe

from .signals import SIGKILL
from .windows_command_lines import command_line, environment
from .windows_errors import os_errors

_CREATE_SUSPENDED = 0x4
_KILLED = 0xC000_0240
"""The exit code of a terminated job: STATUS_REQUEST_ABORTED."""
_SIGNALS = {_KILLED: SIGKILL, 0xC000_013A: signal.SIGTERM}  # STATUS_CONTROL_C_EXIT
_POWERSHELL = {"powershell.exe", "pwsh.exe"}
_WRAPPERS = {"cmd.exe", "conhost.exe"}
_POLL_S = 0.5
_jobs: dict[int, Job] = {}
"""The jobs by their first PID, which Windows cannot reuse while its handle is open."""
_lock = threading.RLock()
"""Guards ``_jobs`` and this process's attachment to a console."""
# The stubs have few types for these modules.
_win32job: Any = win32job
_console: Any = win32console


class Job:
    """A child process and its descendants."""

    def __init__(self, line: str, options: dict[str, Any]) -> None:
        self.name = f"pyconsul-{os.urandom(16).hex()}"
        self._is_released = False
        self._handle = _win32job.CreateJobObject(None, self.name)
        self._set_limits(win32job.JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE)
        flags = subprocess.CREATE_NEW_PROCESS_GROUP | _CREATE_SUSPENDED
        with _lock:
            if not _has_console():
                flags |= subprocess.CREATE_NO_WINDOW
                _inherit_streams(options)
            process: Any = subprocess.Popen(line, creationflags=flags, **options)
        self.process: subprocess.Popen[bytes] = process
        try:
            _win32job.AssignProcessToJobObject(self._handle, int(process._handle))
            psutil.Process(self.process.pid).resume()
        except BaseException:
            with self.process:
                self.process.kill()
            raise

    def send(self, number: int) -> None:
        """Send Ctrl+Break; terminate the job for SIGKILL, or if that is impossible."""
        if number in (signal.SIGINT, signal.SIGTERM):
            if self.process.poll() is not None:
                return
            if _send_break(self.process.pid):
                threading.Thread(target=self._stop_powershell, daemon=True).start()
                return
        elif number != SIGKILL:
            return
        _terminate(self._handle)

    def notify(self, exited: Callable[[], None]) -> None:
        """Call ``exited`` in a thread when the child exits."""

        def wait() -> None:
            self.process.wait()
            exited()

        threading.Thread(target=wait, daemon=True).start()

    def release(self) -> None:
        """Let the remaining processes outlive this process, as a daemon must."""
        if self.process.poll() is not None:
            self._set_limits(0)
        self._is_released = True

    @property
    def is_finished(self) -> bool:
        """Whether the job is released and has no processes."""
        kind = win32job.JobObjectBasicAccountingInformation
        query = _win32job.QueryInformationJobObject
        return self._is_released and not query(self._handle, kind)["ActiveProcesses"]

    def _stop_powershell(self) -> None:
        """Terminate the job once it has nothing but PowerShell to wait for.

        PowerShell opens its debugger on Ctrl+Break instead of exiting. An application
        that its script has started still gets the time to stop gracefully.
        """
        while (programs := self._programs()) & _POWERSHELL:
            time.sleep(_POLL_S)
            if programs | self._programs() <= _POWERSHELL | _WRAPPERS:
                _terminate(self._handle)
                return

    def _programs(self) -> set[str]:
        kind = win32job.JobObjectBasicProcessIdList
        pids = _win32job.QueryInformationJobObject(self._handle, kind)
        return {_program_name(pid) for pid in pids}

    def _set_limits(self, flags: int) -> None:
        kind = win32job.JobObjectExtendedLimitInformation
        limits = _win32job.QueryInformationJobObject(self._handle, kind)
        limits["BasicLimitInformation"]["LimitFlags"] = flags
        _win32job.SetInformationJobObject(self._handle, kind, limits)


def start(argv: Sequence[str], **options: Any) -> Job:
    """Start a child with the options of ``Popen``; raise OSError or ValueError."""
    if options.get("env") is not None:
        options["env"] = environment(options["env"])
    with os_errors():
        job = Job(command_line(argv), options)
        with _lock:
            for pid in [pid for pid, old in _jobs.items() if old.is_finished]:
                del _jobs[pid]
            _jobs[job.process.pid] = job
    return job


def job_of(pid: int) -> Job | None:
    """Return the job of a child, unless it has finished."""
    return _jobs.get(pid)


def status_of(process: subprocess.Popen[bytes]) -> int | None:
    """Return a child's exit status, which is -N if it was stopped as by signal N."""
    code = process.poll()
    return -_SIGNALS[code] if code in _SIGNALS else code


def terminate_by_name(name: str) -> None:
    """Terminate another process's job, if it still exists."""
    with suppress(pywintypes.error):
        _terminate(_win32job.OpenJobObject(win32job.JOB_OBJECT_TERMINATE, False, name))


def is_readable(descriptor: int) -> bool:
    """Return whether a read from a pipe would return immediately."""
    try:
        return win32pipe.PeekNamedPipe(msvcrt.get_osfhandle(descriptor), 0)[1] > 0
    except pywintypes.error:
        return True  # The pipe is broken, which a read reports as EOF.


def _program_name(pid: int) -> str:
    """Return the lower-case file name of a process's program, or "" if unknown."""
    try:
        return psutil.Process(pid).name().lower()
    except psutil.Error, OSError:
        return ""


def _terminate(handle: object) -> None:
    _win32job.TerminateJobObject(handle, _KILLED - (1 << 32))


def _inherit_streams(options: dict[str, Any]) -> None:
    """Pass the standard streams on, which the child's new console would replace."""
    for descriptor, name in enumerate(("stdin", "stdout", "stderr")):
        if options.get(name) is None:
            try:
                os.fstat(descriptor)
                options[name] = descriptor
            except OSError:
                options[name] = subprocess.DEVNULL


def _has_console() -> bool:
    try:
        return bool(_console.GetConsoleCP())
    except pywintypes.error:
        return False


def _send_break(group: int) -> bool:
    """Send Ctrl+Break to a child's process group; return whether that was possible.

    The event reaches only processes of the sender's console. A service has no console,
    so it attaches to the child's for a moment.
    """
    with _lock:
        try:
            with ExitStack() as detach:
                if not _has_console():
                    win32console.AttachConsole(group)
                    detach.callback(win32console.FreeConsole)
                _console.GenerateConsoleCtrlEvent(win32console.CTRL_BREAK_EVENT, group)
        except pywintypes.error:
            return False
    return True
