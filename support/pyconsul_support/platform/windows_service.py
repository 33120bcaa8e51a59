"""The connection to the Windows service control manager (SCM).

Python runs signal handlers only in the main thread, so the program stays there, and
the SCM's dispatcher runs in another thread.
"""

# pyright: reportMissingModuleSource=false
from __future__ import annotations

import sys

assert sys.platform == "win32"

import io
import os
import signal
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

import pywintypes
import win32service
import win32ts

from .windows_errors import os_errors

_api: Any = win32service  # Its stubs leave most types unknown.
_STATES = {
    win32service.SERVICE_STOPPED: "stopped",
    win32service.SERVICE_START_PENDING: "start pending",
    win32service.SERVICE_STOP_PENDING: "stop pending",
    win32service.SERVICE_RUNNING: "running",
    win32service.SERVICE_CONTINUE_PENDING: "continue pending",
    win32service.SERVICE_PAUSE_PENDING: "pause pending",
    win32service.SERVICE_PAUSED: "paused",
}
_STOPS = (win32service.SERVICE_CONTROL_STOP, win32service.SERVICE_CONTROL_SHUTDOWN)
_ACCEPTED = win32service.SERVICE_ACCEPT_STOP | win32service.SERVICE_ACCEPT_SHUTDOWN
_ERROR_SERVICE_SPECIFIC = 1066
_STOP_HINT_MS = 10_000
_PROGRESS_S = 1.0
_LAUNCHERS_MAX = 2
"""The script's launcher and a virtual environment's ``python.exe`` precede Python."""


class Service:
    """Reports this process's state to the SCM, and turns a stop request into SIGINT."""

    def __init__(self, name: str) -> None:
        import servicemanager

        self._manager: Any = servicemanager
        self._name = name
        self._lock = threading.Lock()
        self._stop_requested = threading.Event()
        self._has_finished = False
        self._handle = self._manager.RegisterServiceCtrlHandler(name, self._control)

    def run(self, main: Callable[[], int]) -> int:
        """Run ``main``, and report the service as stopped only after it has ended."""
        from .windows_service_log import ServiceLog

        status = 1
        try:
            with closing(ServiceLog(self._name)):
                use_utf8_streams()
                status = self._status_of(main)
        except OSError as error:
            self._manager.LogErrorMsg(f"{self._name}: cannot open its log: {error}")
        finally:
            # The SCM would run its recovery actions after a requested stop.
            status = 0 if self._stop_requested.is_set() else status
            with self._lock:
                self._report(win32service.SERVICE_STOPPED, status)
                self._has_finished = True
        return status

    def forward_stop(self) -> None:
        """Wait for a stop request, interrupt the program, and report its progress."""
        self._stop_requested.wait()
        with self._lock:
            if not self._has_finished:
                signal.raise_signal(signal.SIGINT)
        # This never returns, because pywin32 would then report a second stop.
        for checkpoint in range(1, sys.maxsize):
            with self._lock:
                self._report(win32service.SERVICE_STOP_PENDING, checkpoint=checkpoint)
            threading.Event().wait(_PROGRESS_S)

    def _status_of(self, main: Callable[[], int]) -> int:
        try:
            with self._lock:
                self._report(win32service.SERVICE_RUNNING)
            return main()
        except KeyboardInterrupt:
            return 1
        except SystemExit as exiting:
            if isinstance(exiting.code, int | None):
                return exiting.code or 0
            print(exiting.code, file=sys.stderr)
            return 1
        except Exception:
            import traceback

            traceback.print_exc()
            return 1
        finally:
            signal.signal(signal.SIGINT, signal.SIG_IGN)

    def _control(self, control: int) -> None:
        if control in _STOPS:
            self._stop_requested.set()
            with self._lock:
                self._report(win32service.SERVICE_STOP_PENDING)

    def _report(self, state: int, status: int = 0, checkpoint: int = 0) -> None:
        if self._has_finished:
            return
        accepted = _ACCEPTED if state == win32service.SERVICE_RUNNING else 0
        hint = _STOP_HINT_MS if state == win32service.SERVICE_STOP_PENDING else 0
        signed = (status + 2**31) % 2**32 - 2**31  # pywin32 takes a 32-bit C long.
        codes = (_ERROR_SERVICE_SPECIFIC, signed) if status else (0, 0)
        kind = win32service.SERVICE_WIN32_OWN_PROCESS
        with suppress(pywintypes.error):  # The SCM is gone during a shutdown.
            _api.SetServiceStatus(
                self._handle, (kind, state, accepted, *codes, checkpoint, hint)
            )


def connect() -> Service | None:
    """Connect to the SCM if it started this process, and otherwise return ``None``."""
    if not _was_started_by_manager():
        return None
    import queue

    import servicemanager

    manager: Any = servicemanager
    connected = queue.SimpleQueue[Service | None]()

    class Hosted:
        """The service class that pywin32 creates in the SCM's service thread."""

        def __init__(self, arguments: tuple[str, ...]) -> None:
            self._service = Service(arguments[0])

        def SvcRun(self) -> None:
            connected.put(self._service)
            self._service.forward_stop()

    def dispatch() -> None:
        try:
            with suppress(pywintypes.error):  # This process is a service's child.
                manager.Initialize("pyconsul", None)
                manager.PrepareToHostSingle(Hosted)
                manager.StartServiceCtrlDispatcher()
        finally:
            connected.put(None)

    threading.Thread(target=dispatch, name="service", daemon=True).start()
    return connected.get()


def _was_started_by_manager() -> bool:
    sessions: Any = win32ts
    with suppress(pywintypes.error):
        if sessions.ProcessIdToSessionId(os.getpid()) != 0:
            return False  # This saves interactive commands the import of psutil.
    import psutil

    script = os.path.splitext(os.path.basename(sys.argv[0]))[0].lower()
    launchers = {f"{script}.exe", os.path.basename(sys.executable).lower()}
    with suppress(psutil.Error, OSError):
        process = psutil.Process()
        for _ in range(_LAUNCHERS_MAX + 1):
            process = psutil.Process(process.ppid())
            name = process.name().lower()
            if name not in launchers:
                return name == "services.exe"
    return False


def use_utf8_streams() -> None:
    """Make stdout and stderr write the same bytes as on Linux: UTF-8 with LF."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and not stream.isatty():
            stream.reconfigure(encoding="utf-8", errors=stream.errors, newline="\n")


def query_state(name: str) -> str:
    """Return a service's state, with only the access that every account has."""
    with os_errors():
        manager = _api.OpenSCManager(None, None, win32service.SC_MANAGER_CONNECT)
        try:
            service = _api.OpenService(manager, name, win32service.SERVICE_QUERY_STATUS)
            try:
                return _STATES[_api.QueryServiceStatus(service)[1]]
            finally:
                _api.CloseServiceHandle(service)
        finally:
            _api.CloseServiceHandle(manager)
