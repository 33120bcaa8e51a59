"""Convert pywin32's exceptions to ``OSError``, which portable callers handle."""

# pyright: reportMissingModuleSource=false
from __future__ import annotations

import sys

assert sys.platform == "win32"

from collections.abc import Generator
from contextlib import contextmanager

import pywintypes


@contextmanager
def os_errors(path: str | None = None) -> Generator[None]:
    """Raise a failed pywin32 call as the matching subclass of ``OSError``."""
    try:
        yield
    except pywintypes.error as error:
        text = error.strerror.rstrip(".")
        raise OSError(0, text, path, error.winerror) from None
