"""A DNS client that sends one encoded query and returns the encoded response."""

from __future__ import annotations

import asyncio
import secrets
import struct

from pyconsul.dns.codec import NOERROR, NXDOMAIN, QR, TC
from pyconsul.lib.futures import fail, succeed
from pyconsul_support.keepalive import enable_keepalive
from pyconsul_support.runtime.udp import UdpEndpoint

_HEADER_BYTES = 12


class _Exchange(UdpEndpoint):
    def __init__(self, request: bytes) -> None:
        self._request = request
        self.reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def datagram_received(self, data: bytes, addr: object) -> None:
        if _matches(data, self._request):
            succeed(self.reply, data)

    def error_received(self, exc: Exception) -> None:
        fail(self.reply, exc)


def _matches(reply: bytes, request: bytes) -> bool:
    """Return whether a DNS reply has the same ID and question as the request.

    This check rejects forged replies. A server that rejects a query, such as Unbound,
    can omit the question. Such a reply is accepted only as an error.
    """
    if len(reply) >= _HEADER_BYTES and reply[:2] == request[:2]:
        flags, questions = struct.unpack_from("!HH", reply, 2)
        if not questions or len(reply) == _HEADER_BYTES:
            return flags & (QR | TC) == QR and flags & 0xF not in (NOERROR, NXDOMAIN)
    section = slice(_HEADER_BYTES, request.index(0, _HEADER_BYTES) + 5)
    return (
        reply[:2] == request[:2] and reply[section].lower() == request[section].lower()
    )


async def exchange(question: bytes, host: str, port: int, *, tcp: bool) -> bytes:
    """Send an encoded query to a DNS server and return the encoded response.

    The query is sent with a new random ID, and the original ID is restored in the
    response. Raises ``OSError`` or ``EOFError`` if the exchange fails. The caller must
    apply a timeout.
    """
    request = secrets.token_bytes(2) + question[2:]
    if tcp:
        reader, writer = await asyncio.open_connection(host, port)
        enable_keepalive(writer.get_extra_info("socket"))
        try:
            writer.write(struct.pack("!H", len(request)) + request)
            size = struct.unpack("!H", await reader.readexactly(2))[0]
            reply = await reader.readexactly(size)
        finally:
            writer.close()
        if not _matches(reply, request):
            raise OSError("the response does not match the query")
    else:
        waiting = _Exchange(request)
        transport = await waiting.open(remote_addr=(host, port))
        try:
            transport.sendto(request)
            reply = await waiting.reply
        finally:
            transport.close()
    return question[:2] + reply[2:]
