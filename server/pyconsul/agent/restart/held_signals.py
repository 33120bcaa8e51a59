"""Keeps the signals that arrive while no agent of the process can act on them."""

from __future__ import annotations

import contextlib
import io
import os
import signal
from collections.abc import Generator

from pyconsul_support.platform import child_io, signals

_NUMBERS = (signals.SIGHUP, signal.SIGINT, signal.SIGTERM)


class HeldSignals:
    """Records SIGHUP, SIGINT and SIGTERM from its creation, also across an ``exec``."""

    def __init__(self, inherited: int | None = None) -> None:
        """``inherited`` is the descriptor from the previous program's ``passed_on``."""
        self.numbers: set[int] = set()
        if inherited is not None:
            with open(inherited, "rb") as pipe:
                self.numbers.update(set(pipe.read()).intersection(_NUMBERS))
        self._handlers = {n: signals.set_handler(n, self._record) for n in _NUMBERS}
        self._wakeup = signal.set_wakeup_fd(-1)  # The event loop must not see them.
        signals.unblock(_NUMBERS)

    def _record(self, number: int, _: object) -> None:
        self.numbers.add(number)

    @property
    def stop(self) -> int:
        """The recorded signal that stops the agent, or 0."""
        return max(self.numbers - {signals.SIGHUP}, default=0)

    def release(self) -> None:
        """Restore the handlers that were set before, and call them."""
        signal.set_wakeup_fd(self._wakeup)
        for number, handler in self._handlers.items():
            signals.set_handler(number, handler)
        self.repeat()

    def repeat(self) -> None:
        """Raise the recorded signals again, for the handlers that are set now."""
        numbers, self.numbers = self.numbers, set()
        for number in sorted(numbers):
            signal.raise_signal(number)

    @contextlib.contextmanager
    def passed_on(self) -> Generator[int]:
        """Yield a descriptor with the signals, for an ``exec`` within the block.

        The mask keeps later signals pending, but only for this thread. The handler of
        another thread writes them to the pipe.
        """
        reader, writer = os.pipe()
        os.set_inheritable(reader, True)
        child_io.prepare(io.FileIO(writer, "w", closefd=False))
        signal.set_wakeup_fd(writer)
        try:
            with signals.blocked(_NUMBERS):
                os.write(writer, bytes(self.numbers))
                yield reader
        finally:
            signal.set_wakeup_fd(-1)
            os.close(reader)
            os.close(writer)
