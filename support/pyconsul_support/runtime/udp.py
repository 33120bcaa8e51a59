"""Open a UDP transport that a cancellation cannot leak."""

from __future__ import annotations

import asyncio
from typing import Any


class UdpEndpoint(asyncio.DatagramProtocol):
    """A datagram protocol that opens its own transport."""

    _transport: asyncio.BaseTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Remember the transport."""
        self._transport = transport

    async def open(self, **options: Any) -> asyncio.DatagramTransport:
        """Return the transport of ``create_datagram_endpoint`` with these options."""
        loop = asyncio.get_running_loop()
        try:
            return (await loop.create_datagram_endpoint(lambda: self, **options))[0]
        except asyncio.CancelledError:
            # uvloop leaves the transport open, and can then hang in loop.close().
            if self._transport is not None:
                self._transport.close()
            raise
