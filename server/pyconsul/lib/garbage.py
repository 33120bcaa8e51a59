"""Control of the garbage collector during startup."""

from __future__ import annotations

import gc
from collections.abc import Generator
from contextlib import contextmanager


@contextmanager
def collection_paused() -> Generator[None]:
    """Disable garbage collection during a block that mostly imports modules.

    Imports create many objects and almost no garbage, so collecting only delays them.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
