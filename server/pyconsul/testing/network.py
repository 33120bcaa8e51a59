"""Cut an agent's process off from the ports of other agents.

A real partition needs a firewall and root privileges. Instead, the event loop of each
side stops connecting to the other side's ports and drops the datagrams from them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any


class Firewall:
    """Filters the connections and datagrams of one event loop by remote port."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.blocked = frozenset[int]()
        self._changed = asyncio.Event()
        self._open: dict[asyncio.Transport, int] = {}
        self._connect: Callable[..., Any] = loop.create_connection
        self._bind: Callable[..., Any] = loop.create_datagram_endpoint
        vars(loop).update(
            create_connection=self._create_connection,
            create_datagram_endpoint=self._create_datagram_endpoint,
        )

    def block(self, ports: Iterable[int]) -> None:
        """Block exactly these ports, and close the open connections to them."""
        self.blocked = frozenset(ports)
        self._changed.set()
        self._changed.clear()
        for transport, port in list(self._open.items()):
            if port in self.blocked and not transport.is_closing():
                transport.abort()

    async def _create_connection(
        self, factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        # As with lost packets, the attempt hangs until the caller's timeout.
        while port in self.blocked:
            await self._changed.wait()
        transport, protocol = await self._connect(factory, host, port, **options)
        self._open = {old: to for old, to in self._open.items() if not old.is_closing()}
        self._open[transport] = port
        if port in self.blocked:
            transport.abort()
        return transport, protocol

    async def _create_datagram_endpoint(
        self, factory: Callable[[], asyncio.DatagramProtocol], **options: Any
    ) -> Any:
        protocol = factory()
        transport, _ = await self._bind(lambda: _Filtered(protocol, self), **options)
        return transport, protocol


class _Filtered(asyncio.DatagramProtocol):
    """Passes everything to another protocol, except datagrams from blocked ports."""

    def __init__(self, inner: asyncio.DatagramProtocol, firewall: Firewall) -> None:
        self._inner = inner
        self._firewall = firewall

    def connection_made(self, transport: Any) -> None:
        self._inner.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._inner.connection_lost(exc)

    def error_received(self, exc: Exception) -> None:
        self._inner.error_received(exc)

    def datagram_received(self, data: bytes, addr: tuple[str | Any, int]) -> None:
        if addr[1] not in self._firewall.blocked:
            self._inner.datagram_received(data, addr)
