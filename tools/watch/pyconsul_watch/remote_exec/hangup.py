"""Lets ``exec`` and ``lock`` outlive their terminal, so that they can clean up."""

from __future__ import annotations

import asyncio
import errno
import os
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any, TextIO, cast

from pyconsul_support.platform import signals

HUNG_UP = "Stopped after a hangup (SIGHUP)"


class _Output:
    """A stream that discards its data once a hangup has removed its reader."""

    def __init__(self, stream: Any, hangup: asyncio.Event, is_terminal: bool) -> None:
        self._stream = stream
        self._hangup = hangup
        self._is_terminal = is_terminal

    @property
    def buffer(self) -> _Output:
        return _Output(self._stream.buffer, self._hangup, self._is_terminal)

    def write(self, data: str | bytes) -> int:
        self._try(self._stream.write, data)
        return len(data)

    def flush(self) -> None:
        self._try(self._stream.flush)

    def _try(self, method: Callable[..., object], *arguments: object) -> None:
        try:
            method(*arguments)
        except OSError as error:
            # A terminal fails before the signal arrives. A pipe loses `tee` with it.
            is_closed = self._is_terminal and error.errno == errno.EIO
            if not (is_closed or self._hangup.is_set()):
                raise
            with open(os.devnull, "wb") as null:
                os.dup2(null.fileno(), self._stream.fileno())

    def __getattr__(self, name: str) -> object:
        return getattr(self._stream, name)


@contextmanager
def surviving_hangup(on_hangup: Callable[[], None]) -> Generator[None]:
    """Call ``on_hangup`` instead of dying. Under ``nohup``, SIGHUP stays ignored."""
    loop, hangup = asyncio.get_running_loop(), asyncio.Event()

    def handle() -> None:
        hangup.set()
        on_hangup()

    def wrap(stream: TextIO) -> TextIO:
        return cast("TextIO", _Output(stream, hangup, stream.isatty()))

    is_handled = signals.SIGHUP in signals.forwarded()
    if is_handled:
        signals.add_handler(loop, signals.SIGHUP, handle)
    try:
        with redirect_stdout(wrap(sys.stdout)), redirect_stderr(wrap(sys.stderr)):
            yield
    finally:
        if is_handled:
            signals.remove_handler(loop, signals.SIGHUP)
