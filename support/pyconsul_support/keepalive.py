"""TCP keepalives, which detect a vanished peer and keep a firewall's state alive.

Short commands import this module, so it imports only ``socket``.
"""

from __future__ import annotations

import socket

KEEPALIVE_S = 15
"""Seconds of silence before each probe. This and ``PROBES`` are Go's defaults."""
PROBES = 9
_SECONDS_MAX = 32767  # Linux rejects more.
# macOS has its own name for the idle time.
_IDLE = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"


def enable_keepalive(sock: socket.socket | None, seconds: float | None = None) -> None:
    """Enable keepalives on a TCP connection.

    As in Go, 0 ``seconds`` select the default, and a negative number sends no probes.

    Never pass a listener. Up to macOS 13, the kernel closes it when the idle time has
    passed, and later versions do not copy that time to the accepted sockets.
    """
    seconds = seconds or KEEPALIVE_S
    if sock is None or seconds < 0:
        return
    interval = max(1, round(min(seconds, _SECONDS_MAX)))
    options = (_IDLE, interval), ("TCP_KEEPINTVL", interval), ("TCP_KEEPCNT", PROBES)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in options:
            if hasattr(socket, name):
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    except OSError, ValueError:
        pass  # The socket does not use TCP, or is closed, which its next read reports.
