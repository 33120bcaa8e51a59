"""The bridge's standard error: first a pipe to the main process, and then the agent's.

The main process reads the pipe's last line to explain an exit or a timeout.
"""

from __future__ import annotations

import contextlib
import logging
import os
import stat
from collections.abc import Generator
from pathlib import Path

from pyconsul_support.platform.files import (
    NON_BLOCKING,
    is_writable_now,
    make_blocking,
    open_descriptor,
)

LINE_CHARS = 500


class _PipeHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        line = " ".join(record.getMessage().split())[:LINE_CHARS]
        with contextlib.suppress(OSError):
            if is_writable_now(2):  # Nothing reads the pipe until the restart fails.
                os.write(2, f"{line}\n".encode(errors="replace"))


@contextlib.contextmanager
def reporting_errors() -> Generator[None]:
    """Copy the errors of the log to the pipe."""
    handler = _PipeHandler(logging.ERROR)
    logging.getLogger().addHandler(handler)
    try:
        yield
    finally:
        logging.getLogger().removeHandler(handler)


def use_agent_stderr(passed: int | None, main_pid: int) -> None:
    """Replace the pipe, which closes when the main process executes the program."""
    descriptor = _reopen(main_pid) if passed is None else passed
    os.dup2(descriptor, 2)
    os.close(descriptor)


def _reopen(main_pid: int) -> int:
    """Return the stream of a release that does not pass it, or else standard output."""
    path = Path(f"/proc/{main_pid}/fd/2")
    with contextlib.suppress(OSError):
        # A socket cannot be opened, and a file would get a second offset.
        if stat.S_ISFIFO(os.stat(path).st_mode):
            descriptor = open_descriptor(path, os.O_WRONLY | NON_BLOCKING)
            make_blocking(descriptor)
            return descriptor
    return os.dup(1)
