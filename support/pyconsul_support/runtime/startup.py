"""Prepares the process while a program imports its modules."""

from __future__ import annotations

import gc
import os
from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager

HANDOVER = "PYCONSUL_HANDOVER"
"""The variable of an agent that restarts in place, and therefore holds its signals."""


def starting() -> AbstractContextManager[None]:
    """Like ``loading``, for the first imports of a program."""
    if os.getpid() == 1 and HANDOVER not in os.environ:
        from pyconsul_support.platform.init_process import exit_at_terminate

        exit_at_terminate()
    from pyconsul_support.platform.host import bound_recursion

    bound_recursion()
    return loading()


@contextmanager
def loading() -> Generator[None]:
    """Exclude everything that exists at the end of the block from garbage collection.

    Imported modules last as long as the process, so scanning them would find nothing.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
        gc.freeze()
    finally:
        if was_enabled:
            gc.enable()
