"""Anonymous temporary files for data that is too large for memory."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, cast


def temporary(folder: Path | None = None) -> BinaryIO:
    """Create an anonymous temporary file, to be closed with ``dispose``."""
    return cast("BinaryIO", tempfile.TemporaryFile(dir=folder))


def dispose(file: BinaryIO) -> None:
    """Close a file in a worker thread, because freeing a large file is slow."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        file.close()
    else:
        loop.run_in_executor(None, file.close)


@contextmanager
def scratch(folder: Path | None = None) -> Generator[BinaryIO]:
    """Context manager that provides an anonymous temporary file and then closes it."""
    file = temporary(folder)
    try:
        yield file
    finally:
        dispose(file)
