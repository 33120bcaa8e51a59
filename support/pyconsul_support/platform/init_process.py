"""A minimal init process that reaps orphaned processes and forwards signals.

It is used when the tool is PID 1, which inherits all orphans, or when ``-reap`` is
given. The tool runs as a child of the init process, so that reaping does not interfere
with the subprocesses that asyncio waits for.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading

from .signals import forwarded, unblock

_PR_SET_CHILD_SUBREAPER = 36
"""Source: prctl(2)."""
_SI_KERNEL = 0x80
"""The origin of a terminal's signals. Source: sigaction(2)."""


def exit_at_terminate() -> None:
    """Let SIGTERM end PID 1, for which the kernel drops a signal without a handler.

    The image's entrypoint blocks the signal, so that it stays pending until now.
    """

    def terminate(number: int, _: object) -> None:
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)  # This ends a forked child.
        os._exit(128 + number)

    is_main = threading.current_thread() is threading.main_thread()
    if is_main and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, terminate)
    unblock([signal.SIGTERM])


def fork_under_init() -> None:
    """Fork and return in the child; the parent becomes the init process.

    The parent reaps orphans until the child exits. It then exits with the child's
    status, or 128 plus the number of the signal that killed the child. Only Linux has
    subreapers and PID namespaces, so this function does nothing elsewhere.
    """
    if sys.platform != "linux" or not hasattr(signal, "sigwaitinfo"):
        return
    if os.getpid() != 1:
        _become_subreaper()
    numbers = {*forwarded(), signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
    numbers.add(signal.SIGCHLD)
    before = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    child = os.fork()
    if not child:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        return
    while True:
        info = signal.sigwaitinfo(numbers)
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == child:
                status = os.waitstatus_to_exitcode(ended[1])
                os._exit(status if status >= 0 else 128 - status)
        # A terminal sends Ctrl+C to the child too, but a hangup only to this process.
        is_shared = info.si_code == _SI_KERNEL and info.si_signo != signal.SIGHUP
        if not is_shared and info.si_signo != signal.SIGCHLD:
            os.kill(child, info.si_signo)


def _become_subreaper() -> None:
    """Become a subreaper, which inherits orphaned descendants as PID 1 does."""
    import ctypes

    # Without ``prctl``, the system's init process reaps the orphans.
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
