"""Send metric lines to statsd over UDP, several per datagram.

As with other statsd clients, data that cannot be sent is dropped without waiting.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from pyconsul_support.formats.host_port import split_host_port
from pyconsul_support.runtime.udp import UdpEndpoint

DATAGRAM_BYTES = 1400
"""Maximum datagram size in bytes, which fits a 1500-byte MTU."""
PORT = 8125


async def send(address: str, lines: Iterable[str]) -> None:
    """Send metric lines over UDP; raise OSError if the host name does not resolve."""
    transport = await UdpEndpoint().open(remote_addr=address_of(address))
    for data in datagrams(lines):
        transport.sendto(data)
    transport.close()


def datagrams(lines: Iterable[str]) -> Iterator[bytes]:
    """Yield the lines packed into datagrams of at most ``DATAGRAM_BYTES``."""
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
    """Parse a statsd address into host and port, defaulting to 127.0.0.1 and 8125."""
    host, port = split_host_port(text, PORT)
    return host or "127.0.0.1", port
