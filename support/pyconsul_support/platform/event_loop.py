"""Create the event loop: uvloop, or its port winloop on Windows.

Both support ``add_reader``. On Windows, asyncio's default loop does not, and its
selector loop is limited to 512 sockets and cannot start child processes.
"""

# pyright: reportMissingImports=false, reportUnknownVariableType=false
from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable


def loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    """Import this system's event loop library, and return its loop factory."""
    if sys.platform == "win32":
        from winloop import new_event_loop
    else:
        try:
            from uvloop import new_event_loop
        except ImportError:  # uvloop has no wheel for some systems.
            return asyncio.new_event_loop
    return new_event_loop


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop, for ``asyncio.Runner(loop_factory=new_event_loop)``."""
    return loop_factory()()
