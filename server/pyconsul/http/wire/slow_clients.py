"""What slow clients have not read: all together it has a limit."""

from __future__ import annotations

from typing import Protocol

from pyconsul_client.limits import Limit

UNREAD = Limit(256 << 20, "http_unread_bytes")
"""Bytes of answers that wait for slow clients, shared ones counted once; who has read
nothing for the longest is disconnected."""


class SlowClient(Protocol):
    """A connection that takes no more at present."""

    def abort(self) -> None:
        """Drop the connection."""
        ...


class WriteBacklog:
    """The answers that clients hold back, longest first."""

    def __init__(self, limit: int = UNREAD) -> None:
        self._limit = limit
        self._clients: dict[SlowClient, tuple[int, object]] = {}
        self._sharing: dict[int, int] = {}
        self.size = 0
        """Bytes held for all of them."""

    def __len__(self) -> int:
        return len(self._clients)

    def add(self, client: SlowClient, size: int, shared: bytes = b"") -> None:
        """Count a client's unsent bytes; over the limit, abort the oldest client."""
        self.remove(client)
        size, held = (len(shared), shared) if shared else (size, client)
        self._clients[client] = size, held
        sharing = self._sharing.get(id(held), 0)
        self._sharing[id(held)] = sharing + 1
        if not sharing:
            self.size += size
        while self.size > self._limit:
            UNREAD.reached()
            slowest = next(iter(self._clients))
            self.remove(slowest)
            slowest.abort()

    def remove(self, client: SlowClient) -> None:
        """A client has caught up, or has gone."""
        if client not in self._clients:
            return
        size, held = self._clients.pop(client)
        sharing = self._sharing.pop(id(held)) - 1
        if sharing:
            self._sharing[id(held)] = sharing
        else:
            self.size -= size
