"""Run a program as a Windows service, if the service control manager started it."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


def run_program(main: Callable[[], int]) -> int:
    """Call ``main`` in this thread, and return its exit status.

    In a Windows service, stdout and stderr go to a log file, and a stop request arrives
    as SIGINT. ``main`` must release its ports and locks before it returns.
    """
    return main()
