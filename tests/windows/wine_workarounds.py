"""Replace the calls that abort or fail in Windows Python under Wine 8.

`wine.py` installs this file as `sitecustomize`.
"""

import os
import sys
from contextlib import suppress

# Without this module, `platform` reads the version of Windows in another way.
sys.modules["_wmi"] = None


def _getppid():
    import psutil

    return psutil.Process().ppid()


os.getppid = _getppid


def _translate_ctrl_break():
    """Deliver Ctrl+Break as Ctrl+C, the only console event that Wine 8 has."""
    import win32api
    import win32console

    send = win32console.GenerateConsoleCtrlEvent

    def send_as_ctrl_c(event, group):
        import psutil

        assert event == win32console.CTRL_BREAK_EVENT
        # Wine also gives every process its own group.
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


_translate_ctrl_break()
