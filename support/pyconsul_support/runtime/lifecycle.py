"""The part of a tool's lifecycle that needs no event loop: PID file and systemd."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Self

from .exits import ERROR, ToolError
from .notify import Notifier, for_this_process


class PidFileError(ToolError):
    """The PID file cannot be written; ``reason`` is the system's message."""

    def __init__(self, path: str, reason: str) -> None:
        self.reason = reason
        super().__init__(ERROR, f"could not open pid file {path}: {reason.lower()}")


class Lifecycle:
    """A context manager for the time that a tool runs.

    It writes ``pid_file``, unless that is empty, and removes it on exit. Entering
    raises PidFileError. ``systemd`` defaults to the notifier of this process.
    """

    def __init__(self, pid_file: str = "", systemd: Notifier | None = None) -> None:
        self._pid_file = pid_file
        self.systemd = systemd or for_this_process()

    def __enter__(self) -> Self:
        if path := self._pid_file:
            try:
                with open(path, "w", encoding="ascii") as file:
                    file.write(f"{os.getpid()}\n")
            except OSError as error:
                raise PidFileError(path, error.strerror or str(error)) from error
        return self

    def __exit__(self, *_: object) -> None:
        # Do not remove a device such as /dev/null.
        if os.path.isfile(self._pid_file):
            with suppress(OSError):
                os.unlink(self._pid_file)
