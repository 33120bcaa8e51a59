"""A non-blocking syslog (RFC 3164) client that survives restarts of the syslog daemon.

Messages go to ``/dev/log`` or, if that is unavailable, to UDP port 514 on this host.
Messages that cannot be sent are dropped, and a broken socket is reopened. For fast
startup, this module does not import ``logging``.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Sequence

from pyconsul_support.platform.sockets import unix_socket

SOCKETS = ("/dev/log", "/var/run/syslog", "/var/run/log")
UDP = ("127.0.0.1", 514)
MESSAGE_BYTES = 8192
"""Maximum message size in bytes; longer messages are truncated."""
RECONNECT_S = 5.0
"""Seconds between attempts to open the socket."""

CRITICAL, ERROR, WARNING, NOTICE, INFO, DEBUG = range(2, 8)
_NAMED = (
    *("KERN", "USER", "MAIL", "DAEMON", "AUTH", "SYSLOG"),
    *("LPR", "NEWS", "UUCP", "CRON", "AUTHPRIV", "FTP"),
)
FACILITIES = {name: number for number, name in enumerate(_NAMED)} | {
    f"LOCAL{number}": 16 + number for number in range(8)
}


class Syslog:
    """Sends syslog messages tagged with a program name and a facility.

    The constructor raises ValueError for an unknown facility.
    """

    def __init__(
        self,
        name: str,
        facility: str = "LOCAL0",
        *,
        sockets: Sequence[str] = SOCKETS,
        udp: tuple[str, int] = UDP,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        number = FACILITIES.get(facility.upper())
        if number is None:
            raise ValueError(f"invalid syslog facility: {facility}")
        self._facility = number
        self._name = f"{name}[{os.getpid()}]"
        self._paths = sockets
        self._udp = udp
        self._clock = clock
        self._socket: socket.socket | None = None
        self._retry_at = 0.0
        self.lost = 0
        """The number of messages that could not be sent."""

    def send(self, severity: int, text: str) -> None:
        """Send a message with the given syslog severity; drop it on failure."""
        when = time.strftime("%b %e %H:%M:%S")
        head = f"<{self._facility * 8 + severity}>{when} {self._name}: "
        data = (head + text.replace("\0", "\\0")).encode("utf-8", "replace")
        if not self._try_send(data[:MESSAGE_BYTES]):
            self.lost += 1

    def _try_send(self, data: bytes) -> bool:
        for _ in range(2):
            sock = self._socket or self._open()
            if sock is None:
                return False
            if sock.type == socket.SOCK_STREAM and data[-1]:
                data += b"\0"
            try:
                if sock.send(data) == len(data):
                    return True
                self.close()  # A partial message cannot be completed later.
                return False
            except BlockingIOError:
                return False
            except OSError:
                # The daemon has restarted, so retry once on a new socket.
                self.close()
        return False

    def _open(self) -> socket.socket | None:
        now = self._clock()
        if now < self._retry_at:
            return None
        kinds = (socket.SOCK_DGRAM, socket.SOCK_STREAM)
        unix = [(kind, path) for path in self._paths for kind in kinds]
        for kind, address in (*unix, (socket.SOCK_DGRAM, self._udp)):
            is_path = isinstance(address, str)
            sock = unix_socket(kind) if is_path else socket.socket(socket.AF_INET, kind)
            sock.setblocking(False)
            try:
                sock.connect(address)
            except OSError:
                sock.close()
                continue
            self._socket = sock
            return sock
        self._retry_at = now + RECONNECT_S
        return None

    def close(self) -> None:
        """Close the socket; the next message opens it again."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None
