"""Name, receive and block signals.

Windows has only console events. Ctrl+C and a service's stop request arrive as SIGINT,
and Ctrl+Break arrives as SIGTERM. A handler for any other signal is never called there.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import contextmanager, suppress
from io import FileIO
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop
    from collections.abc import Callable, Generator, Iterable
    from typing import Any

HAS_RELOAD_SIGNALS = sys.platform != "win32"
"""Whether a process can get a signal that does not stop it."""

if sys.platform == "win32":
    SIGHUP, SIGKILL, SIGCHLD, SIGCONT = 1, 9, 17, 18
    ALWAYS_STOP: tuple[int, ...] = (signal.SIGINT,)
    _NUMBERS = {"SIGINT": 2, "SIGKILL": SIGKILL, "SIGTERM": 15}
else:
    SIGHUP, SIGKILL = signal.SIGHUP, signal.SIGKILL
    SIGCHLD, SIGCONT = signal.SIGCHLD, signal.SIGCONT
    ALWAYS_STOP: tuple[int, ...] = ()
    """The signals that stop a tool in addition to its configured kill signal."""
    _NUMBERS = {name: int(n) for name, n in signal.Signals.__members__.items()}

UNCATCHABLE = tuple(name for name in ("SIGKILL", "SIGSTOP") if name in _NUMBERS)
NOT_FORWARDED = frozenset(
    # Handled by the supervisor, harmless, or caused by a fault in this process.
    _NUMBERS[name]
    for name in (
        *("SIGCHLD", "SIGURG", "SIGPIPE", "SIGXFSZ", "SIGPROF", *UNCATCHABLE),
        *("SIGSEGV", "SIGBUS", "SIGFPE", "SIGILL", "SIGABRT", "SIGTRAP", "SIGSYS"),
    )
    if name in _NUMBERS
)
"""The signals that are never forwarded to the child."""
SIGNALS = tuple(
    signum.name
    for signum in signal.Signals
    if signum.name in _NUMBERS and signum not in NOT_FORWARDED
)
"""The signal names offered by shell completion."""


def parse_signal(text: str) -> int:
    """Return the number of a signal name such as ``SIGHUP`` or ``HUP``.

    An empty name gives 0. Raises ValueError for an unknown name.
    """
    name = text.upper()
    name = name if name.startswith("SIG") else f"SIG{name}"
    if not text or name == "SIGNULL":  # consul-template's name for no signal.
        return 0
    if name in _NUMBERS:
        return _NUMBERS[name]
    if sys.platform == "win32":
        raise ValueError(
            f'Windows has no signal "{text}"; use SIGINT, SIGTERM or SIGKILL'
        )
    else:
        raise ValueError(f'invalid signal "{text}"')


def name_of(number: int) -> str:
    """Return a signal's name, such as ``SIGTERM``."""
    if number == SIGKILL:
        return "SIGKILL"
    return signal.Signals(number).name if number in signal.Signals else f"SIG{number}"


def describe(number: int) -> str:
    """Return a signal's description in Go's words, such as ``killed``."""
    if number == SIGKILL and not HAS_RELOAD_SIGNALS:
        return "killed"
    return (signal.strsignal(number) or str(number)).lower()


def forwarded() -> list[int]:
    """Return the signals that a supervisor forwards to its child.

    SIGHUP is excluded if it was ignored at startup, as it is under ``nohup``. The
    signals of job control are excluded on a terminal, where Ctrl+Z must stop this
    process.
    """
    if sys.platform == "win32":
        return [signal.SIGINT, signal.SIGTERM]
    else:
        signals = {int(n) for n in signal.valid_signals()} - NOT_FORWARDED
        if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
            signals.remove(signal.SIGHUP)
        with suppress(OSError):
            os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
            signals -= {signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU}
        return sorted(signals)


def set_handler(number: int, handler: Any) -> Any:
    """Set a handler like ``signal.signal``, and return the previous one."""
    if sys.platform == "win32":
        if number not in (signal.SIGINT, signal.SIGTERM):
            return signal.SIG_DFL

        def as_terminate(_: int, frame: object) -> None:
            handler(number, frame)

        if number == signal.SIGTERM:
            is_function = not isinstance(handler, signal.Handlers)
            signal.signal(signal.SIGBREAK, as_terminate if is_function else handler)
    return signal.signal(number, handler)


@contextmanager
def handling(numbers: Iterable[int], handler: Any) -> Generator[None]:
    """Set the handler of these signals until the block ends."""
    before = {number: set_handler(number, handler) for number in set(numbers)}
    try:
        yield
    finally:
        for number, previous in before.items():
            set_handler(number, previous)


def add_handler(
    loop: AbstractEventLoop, number: int, callback: Callable[..., object], *args: object
) -> None:
    """Call ``callback(*args)`` in the event loop whenever a signal arrives."""
    if sys.platform == "win32":

        def schedule(*_: object) -> None:
            if not loop.is_closed():
                loop.call_soon_threadsafe(callback, *args)

        set_handler(number, schedule)
    else:
        loop.add_signal_handler(number, callback, *args)


def remove_handler(loop: AbstractEventLoop, number: int) -> None:
    """Undo ``add_handler``."""
    if sys.platform == "win32":
        is_interrupt = number == signal.SIGINT
        set_handler(
            number, signal.default_int_handler if is_interrupt else signal.SIG_DFL
        )
    else:
        loop.remove_signal_handler(number)


@contextmanager
def blocked(numbers: Iterable[int]) -> Generator[None]:
    """Delay signals until the block ends or ``unblock`` is called."""
    if sys.platform == "win32":
        yield
    else:
        before = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)


def unblock(numbers: Iterable[int]) -> None:
    """Deliver these signals again."""
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)


def die_of_sigpipe() -> None:
    """Terminate with SIGPIPE, as Unix programs do when their output is closed."""
    if sys.platform == "win32":
        raise SystemExit(1)
    else:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        unblock((signal.SIGPIPE,))
        os.kill(os.getpid(), signal.SIGPIPE)


class Wakeup:
    """Wakes a synchronous loop for a signal, or at the request of another thread.

    Pass ``fileno()`` to ``signal.set_wakeup_fd``.
    """

    def __init__(self) -> None:
        if sys.platform == "win32":
            import socket

            # Windows cannot wait for a pipe.
            self._reader, self._writer = socket.socketpair()
            self._reader.setblocking(False)
            self._writer.setblocking(False)
            self._read, self._write = self._reader.recv, self._writer.send
        else:
            reader, writer = os.pipe()
            os.set_blocking(reader, False)
            os.set_blocking(writer, False)
            self._reader, self._writer = FileIO(reader), FileIO(writer, "w")
            self._read, self._write = self._reader.read, self._writer.write

    def fileno(self) -> int:
        """Return the descriptor to which signal numbers are written."""
        return self._writer.fileno()

    def wake(self) -> None:
        """End the current or next ``wait``; this is thread-safe."""
        # If the buffer is full, the loop wakes up anyway; if closed, it has ended.
        with suppress(OSError, ValueError):
            self._write(b"\0")

    def wait(self, timeout_s: float | None) -> bytes:
        """Return the numbers of the signals that arrived, with 0 for each ``wake``."""
        import select

        if not select.select([self._reader], [], [], timeout_s)[0]:
            return b""
        numbers = self._read(4096)
        if sys.platform == "win32":
            return numbers.replace(bytes([signal.SIGBREAK]), bytes([signal.SIGTERM]))
        else:
            return numbers

    def close(self) -> None:
        """Close the descriptors."""
        self._reader.close()
        self._writer.close()
