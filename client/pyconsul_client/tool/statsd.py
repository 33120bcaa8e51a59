"""Lines of metrics to statsd, in datagrams of many.

What cannot be sent is lost, as statsd's own clients do: nobody waits for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator

from ..formats.host_port import split_host_port

DATAGRAM_BYTES = 1400
"""Bytes of a datagram, for networks of 1500."""
PORT = 8125


async def send(address: str, lines: Iterable[str]) -> None:
    """Send lines by UDP; raises OSError when the name does not resolve."""
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(
        asyncio.DatagramProtocol, remote_addr=address_of(address)
    )
    for data in datagrams(lines):
        transport.sendto(data)
    transport.close()


def datagrams(lines: Iterable[str]) -> Iterator[bytes]:
    """Return the lines in datagrams of at most ``DATAGRAM_BYTES``."""
    batch = b""
    for line in lines:
        data = line.encode("utf-8", "replace") + b"\n"
        if batch and len(batch) + len(data) > DATAGRAM_BYTES:
            yield batch
            batch = b""
        batch += data
    if batch:
        yield batch


def address_of(text: str) -> tuple[str, int]:
    """Return host and port; the port is statsd's when it is not given."""
    host, port = split_host_port(text, PORT)
    return host or "127.0.0.1", port
