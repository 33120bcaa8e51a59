"""The unanswered DNS queries, which a restart in place passes to the next process.

Resolving a query twice is harmless, so a restart never waits for a slow recursor.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any, SupportsIndex, cast

import msgspec

from pyconsul.dns.udp import ReplyAddress


class DnsState(msgspec.Struct, kw_only=True):
    """What the server of one address has received but not answered."""

    queries: list[tuple[bytes, Any]] = []
    """The UDP queries, each with its reply address."""
    connections: list[tuple[int, bytes]] = []
    """The descriptors of the TCP connections, each with its unanswered input."""


class TcpInput(asyncio.StreamReader):
    """A reader that keeps its input until the session has answered it."""

    def __init__(self) -> None:
        super().__init__()
        self.unanswered = bytearray()

    def feed_data(self, data: Iterable[SupportsIndex]) -> None:
        """Add received bytes."""
        self.unanswered.extend(data)
        super().feed_data(data)


def reply_address(decoded: Any) -> ReplyAddress:
    """Restore the tuples of a reply address, which were encoded as lists."""
    return tuple(
        reply_address(part) if isinstance(part, list) else part
        for part in cast("list[Any]", decoded)
    )
