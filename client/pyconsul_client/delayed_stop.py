"""Delays SIGTERM, so that a server accepts requests until its clients have left."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from typing import Any

from pyconsul_support.platform.processes import send_signal

from .arguments import warn_once


class DelayedStop:
    """Calls ``on_signal`` at SIGTERM, and the server's own handler after ``resume``.

    A second SIGTERM ends the delay. Create this object in the main thread.
    """

    def __init__(self, on_signal: Callable[[], object]) -> None:
        self._on_signal: Callable[[], object] | None = on_signal
        self._pid = os.getpid()
        self._is_pending = False
        self._previous: Any = signal.getsignal(signal.SIGTERM)
        try:
            if self._previous is None:
                raise ValueError("the server's handler is not written in Python")
            signal.signal(signal.SIGTERM, self._handle)
        except ValueError as error:
            # A framework's test client starts the application in another thread.
            warn_once(f"drain cannot delay SIGTERM: {error}")

    def _handle(self, number: int, frame: object) -> None:
        on_signal, self._on_signal = self._on_signal, None
        self._is_pending = on_signal is not None and self._pid == os.getpid()
        if on_signal is not None and self._is_pending:
            on_signal()
        elif callable(self._previous):
            self._previous(number, frame)
        else:
            signal.signal(number, self._previous)
            signal.raise_signal(number)

    def resume(self) -> None:
        """Restore the server's handler, and deliver a delayed signal to it."""
        self._on_signal = None
        is_pending, self._is_pending = self._is_pending, False
        is_pending &= self._pid == os.getpid()
        current = signal.getsignal(signal.SIGTERM)
        try:
            restored = self._previous if current == self._handle else current
            signal.signal(signal.SIGTERM, restored)
        except ValueError, TypeError:
            # Only a signal makes the main thread run a handler.
            if is_pending:
                send_signal(self._pid, signal.SIGTERM, group=False)
        else:
            if is_pending:
                self._handle(signal.SIGTERM, None)
