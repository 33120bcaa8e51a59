"""The interfaces between the peering streams and the connections that carry them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from pyconsul.lib.grpc import Status
from pyconsul.types.peering.records import Peering


class Link(Protocol):
    """One side of a gRPC call between two clusters."""

    def admit(self) -> None:
        """Record that the peer is authenticated, and accept more of its input."""
        ...

    def charge(self, size: int) -> None:
        """Set the memory that the stream's input uses in the input budget."""
        ...

    def send_framed(self, data: bytes) -> None:
        """Send framed messages, buffering them if the peer is not reading."""
        ...

    def can_send(self, on_writable: Callable[[], None]) -> bool:
        """Return whether nothing is buffered; otherwise call ``on_writable`` later."""
        ...

    def end(self, status: Status, text: str = "") -> None:
        """End this side of the call. With ``OK``, buffered data is still delivered."""
        ...


class IncomingLink(Link, Protocol):
    """The acceptor's side of a call."""

    async def ping(self) -> None:
        """Send a PING, and wait until the dialer is active or the connection closes."""
        ...


class Receiver(Protocol):
    """Receives the peer's side of a call."""

    def receive(self, message: bytes) -> None:
        """Handle the next bytes, which need not be whole messages."""
        ...

    def on_end(self, status: Status, text: str) -> None:
        """Handle the end of the call."""
        ...


class Dial(Protocol):
    """Starts calls to a peer's servers; ``net/peering/dialer.py`` implements it."""

    async def __call__(
        self, address: str, peering: Peering, path: str, receiver: Receiver, /
    ) -> Link:
        """Connect with the peering's CA and server name; raises ``StreamError``."""
        ...
