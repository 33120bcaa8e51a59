"""Start a program, possibly as a Windows service, and query other services."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

HAS_WINDOWS_SERVICES = sys.platform == "win32"
"""Whether ``service_state`` works."""


def run_program(main: Callable[[], int]) -> int:
    """Call a program's ``main`` function in this thread, and return its exit status.

    If the Windows service control manager started the program, stdout and stderr go to
    a log file, and a stop request arrives as SIGINT. ``main`` must release its ports
    and locks before it returns, because a restart can follow immediately.
    """
    if sys.platform == "win32":
        from .windows_service import connect, use_utf8_streams

        if service := connect():
            return service.run(main)
        use_utf8_streams()
    restore_locale_variable()
    return main()


def restore_locale_variable() -> None:
    """Undo Python's change to ``LC_CTYPE``, so that children do not inherit it.

    In the C locale, Python sets it before any application code runs (PEP 538).
    """
    is_utf8 = os.environ.get("LC_CTYPE") in ("C.UTF-8", "C.utf8", "UTF-8")
    if not is_utf8 or os.environ.get("LC_ALL"):
        return
    try:
        with open("/proc/self/environ", "rb") as file:
            given = os.fsdecode(file.read()).split("\0")
    except OSError:
        return  # Without /proc, the original environment is unknown.
    del os.environ["LC_CTYPE"]
    for item in given:
        if item.startswith("LC_CTYPE="):
            os.environ["LC_CTYPE"] = item.partition("=")[2]


def service_state(name: str) -> str:
    """Return a Windows service's state, such as ``running`` or ``start pending``.

    This can block. Raises ``OSError``, also for an unknown service.
    """
    if sys.platform == "win32":
        from .windows_service import query_state

        return query_state(name)
    else:
        raise OSError("this system has no service control manager")
