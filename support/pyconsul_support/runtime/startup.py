"""Keeps the garbage collector from slowing down the start of a tool."""

from __future__ import annotations

import gc
from collections.abc import Generator
from contextlib import contextmanager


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
