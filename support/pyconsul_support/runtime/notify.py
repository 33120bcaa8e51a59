"""Report readiness and liveness to systemd with the ``sd_notify(3)`` protocol."""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Callable, Mapping

from pyconsul_support.platform.sockets import unix_socket
from pyconsul_support.system.terminal import printable

NAMES = (b"NOTIFY_SOCKET", b"WATCHDOG_USEC", b"WATCHDOG_PID")
"""The environment variables that systemd sets for notifications and the watchdog.

They are meant for this process and not for its child.
"""
STATUS_S = 5.0
"""Maximum interval in seconds between status notifications."""

_hidden_socket: dict[str, str] = {}


class Notifier:
    """Sends status notifications to systemd if ``NOTIFY_SOCKET`` is set.

    Its methods never raise exceptions.
    """

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._address = environ.get("NOTIFY_SOCKET", "")
        pause = environ.get("WATCHDOG_USEC", "")
        # In a container, the process that systemd started can be our parent.
        pids = ("", str(os.getpid()), str(os.getppid()))
        is_for_us = environ.get("WATCHDOG_PID", "") in pids
        given = pause.isascii() and pause.isdecimal() and len(pause) < 16
        self._watchdog_s = int(pause) / 1e6 if given and is_for_us else 0.0
        self.is_ready = False
        """Whether readiness has been reported and no reload is in progress."""

    @property
    def active(self) -> bool:
        """Whether a notification socket is configured."""
        return bool(self._address)

    @property
    def interval_s(self) -> float:
        """Seconds between heartbeats: at most half of the watchdog timeout."""
        if self._watchdog_s:
            return max(0.01, min(STATUS_S, self._watchdog_s / 2))
        return STATUS_S

    def ready(self) -> None:
        """Notify systemd that the process is ready.

        The notification is sent only once after startup and once after each reload.
        """
        if not self.is_ready:
            self.is_ready = True
            self.send("READY=1")

    def reloading(self) -> None:
        """Report that a reload has started; call ``ready`` when it has finished."""
        self.is_ready = False
        self.send(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def stopping(self) -> None:
        """Report that the process is shutting down."""
        self.send("STOPPING=1")

    def alive(self, status: str) -> None:
        """Send a one-line status, and a heartbeat if the watchdog is enabled."""
        self.send(
            f"STATUS={printable(status)}" + ("\nWATCHDOG=1" if self._watchdog_s else "")
        )

    async def send_heartbeats(
        self, status: Callable[[], str], patience_s: float = float("inf")
    ) -> None:
        """Send a status line and a watchdog heartbeat periodically, until cancelled.

        ``status`` returns the line. This returns immediately if ``NOTIFY_SOCKET`` is
        not set. After ``patience_s`` seconds, the process is reported as ready even if
        its startup has not finished.
        """
        import asyncio  # envconsul starts without it.

        ready_deadline = time.monotonic() + patience_s
        while self._address:
            self.alive(status())
            if time.monotonic() >= ready_deadline:
                self.ready()
            await asyncio.sleep(self.interval_s)

    def send(self, text: str) -> None:
        """Send one notification datagram, ignoring any error."""
        address = self._address
        if not address or address[0] not in "/@":
            return
        with (
            contextlib.suppress(OSError, ValueError),
            unix_socket(socket.SOCK_DGRAM) as sender,
        ):
            sender.setblocking(False)
            # A leading @ means an abstract socket address.
            sender.connect("\0" + address[1:] if address[0] == "@" else address)
            sender.send(text.encode())


def for_this_process() -> Notifier:
    """Create a systemd notifier from this process's environment variables.

    The systemd variables are then hidden from child processes.
    """
    notifier = Notifier(os.environ)
    if address := os.environ.get("NOTIFY_SOCKET"):
        _hidden_socket["NOTIFY_SOCKET"] = address
    for name in NAMES:
        os.environ.pop(os.fsdecode(name), None)
    return notifier


def socket_variable() -> Mapping[str, str]:
    """Return the hidden ``NOTIFY_SOCKET``, for a command that runs systemd-notify."""
    return _hidden_socket
