"""Replace the calls that abort or fail in Windows Python under Wine 8.

`wine.py` installs this file as `sitecustomize`.
"""

import _winapi
import os
import sys
from contextlib import suppress

# Without this module, `platform` reads the version of Windows in another way.
sys.modules["_wmi"] = None
# Without this function, `shutil` copies a file itself.
del _winapi.CopyFile2


def _getppid():
    import psutil

    return psutil.Process().ppid()


os.getppid = _getppid
# Wine gives services another directory than other programs.
os.environ["PROGRAMDATA"] = r"C:\ProgramData"


def _translate_ctrl_break():
    """Deliver Ctrl+Break as Ctrl+C, the only console event that Wine 8 has."""
    import win32api
    import win32console

    send = win32console.GenerateConsoleCtrlEvent

    def send_as_ctrl_c(event, group):
        import psutil

        assert event == win32console.CTRL_BREAK_EVENT
        # Wine also gives every process its own group.
        descendants = []
        with suppress(psutil.NoSuchProcess):
            descendants = psutil.Process(group).children(recursive=True)
        send(win32console.CTRL_C_EVENT, group)
        for process in descendants:
            with suppress(win32api.error):  # It has exited.
                send(win32console.CTRL_C_EVENT, process.pid)

    win32console.GenerateConsoleCtrlEvent = send_as_ctrl_c
    # A new process group starts with Ctrl+C disabled.
    win32api.SetConsoleCtrlHandler(None, False)
    # Without a terminal, Wine attaches a console that does not work. A process that
    # detaches from it is in the position of a service.
    if not win32console.GetConsoleCP():
        win32console.FreeConsole()
        _replace_closed_streams()


def _replace_closed_streams():
    """Open NUL in place of a console's handles, whose numbers will be reused."""
    closed = []
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:
            closed.append(descriptor)
            with suppress(OSError):
                os.close(descriptor)
    for _ in closed:
        os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)


_translate_ctrl_break()


def _show_services():
    """Let a process see that `services.exe` has started it.

    Wine 8 has no session 0, and lacks the call with which psutil reads a name.
    """
    import win32ts

    def name(process):
        import ctypes

        kernel = ctypes.windll.kernel32
        path, size = ctypes.create_unicode_buffer(1024), ctypes.c_uint32(1024)
        handle = kernel.OpenProcess(0x1000, False, process.pid)
        kernel.QueryFullProcessImageNameW(handle, 0, path, ctypes.byref(size))
        kernel.CloseHandle(handle)
        return os.path.basename(path.value)

    def session_of(_pid):
        import psutil

        psutil.Process.name = name
        return 0

    win32ts.ProcessIdToSessionId = session_of


_show_services()
