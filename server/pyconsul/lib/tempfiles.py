"""Files without a name, for what is too large for memory."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, cast


def temporary(folder: Path | None = None) -> BinaryIO:
    """Return such a file; end it by ``dispose``."""
    return cast("BinaryIO", tempfile.TemporaryFile(dir=folder))


def dispose(file: BinaryIO) -> None:
    """Close a file, in a thread: the system takes long to free a large one."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        file.close()
    else:
        loop.run_in_executor(None, file.close)


@contextmanager
def scratch(folder: Path | None = None) -> Generator[BinaryIO, None, None]:
    """Lend a temporary file."""
    file = temporary(folder)
    try:
        yield file
    finally:
        dispose(file)
