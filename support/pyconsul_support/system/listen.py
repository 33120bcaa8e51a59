"""Listening socket helpers that make ``[::]`` accept both IPv4 and IPv6.

By default, asyncio binds ``[::]`` to IPv6 only, regardless of the system setting.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

MAPPED = "::ffff:"
"""The prefix of an IPv4 peer's address on a dual-stack socket (RFC 4291 2.5.5.2)."""
BACKLOG = 1024
"""The connections that can wait for a listener to accept them."""


class Listener(NamedTuple):
    """Identifies a listening socket. A Unix socket has its path as ``host``."""

    role: str
    """What the socket serves, such as ``https`` or ``dns-udp``."""
    host: str
    port: int

    def has_accepted(self, connection: socket.socket) -> bool:
        """Return whether a connection's local address belongs to this listener."""
        local: tuple[Any, ...] | str = connection.getsockname()
        if isinstance(local, str):
            return local == self.host
        return local[1] == self.port and self.host in (local[0], "0.0.0.0", "::")


class ListeningSockets:
    """The source of a process's listening sockets.

    With ``keeps``, each port stays open until ``close``, even while nothing accepts its
    connections. A server can then pause, and another process can inherit the sockets.
    """

    def __init__(
        self, *, keeps: bool = False, inherited: Mapping[Listener, int] | None = None
    ) -> None:
        self._keeps = keeps
        self._inherited = {
            key: socket.socket(fileno=number)
            for key, number in (inherited or {}).items()
        }
        self.kept: dict[Listener, socket.socket] = {}

    def open(self, key: Listener, bind: Callable[[], socket.socket]) -> socket.socket:
        """Return a socket that the caller must close; ``bind`` creates a new one."""
        if not self._keeps:
            return bind()
        if key not in self.kept:
            self.kept[key] = self._inherited.pop(key, None) or bind()
            # Otherwise ``dup`` would make the socket block in all processes.
            self.kept[key].setblocking(False)
        return self.kept[key].dup()

    def close_unused(self) -> None:
        """Close the inherited sockets that nothing has opened."""
        while self._inherited:
            self._inherited.popitem()[1].close()

    def close(self) -> None:
        """Stop keeping the ports open. This is idempotent."""
        self.close_unused()
        while self.kept:
            self.kept.popitem()[1].close()


def tcp_listener(host: str, port: int) -> socket.socket:
    """Return a listening TCP socket, dual-stack for ``::``; raises ``OSError``."""
    sock = socket.create_server(
        (host, port),
        family=socket.AF_INET6 if ":" in host else socket.AF_INET,
        backlog=BACKLOG,
        dualstack_ipv6=host == "::" and socket.has_dualstack_ipv6(),
    )
    # asyncio sets TCP_NODELAY only if the listener has this protocol number.
    return socket.socket(sock.family, sock.type, socket.IPPROTO_TCP, sock.detach())


def listen_arguments(host: str, port: int) -> dict[str, Any]:
    """Return the address arguments to pass to asyncio's ``create_server``.

    They are normally ``host`` and ``port``. For the host ``::``, this function binds a
    dual-stack socket and returns it as ``sock``. Raises ``OSError`` if binding fails.
    """
    if host != "::" or not socket.has_dualstack_ipv6():
        return {"host": host, "port": port}
    family = socket.AF_INET6
    return {
        "sock": socket.create_server((host, port), family=family, dualstack_ipv6=True)
    }


def peer_address(peer: tuple[Any, ...] | None) -> str:
    """Return a peer's IP address without the IPv4-mapped prefix, or ``""`` if none."""
    return str(peer[0]).removeprefix(MAPPED) if peer else ""
