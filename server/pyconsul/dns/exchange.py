"""Asking another DNS server: one packed question, one packed answer."""

from __future__ import annotations

import asyncio
import secrets
import struct

from pyconsul.lib.futures import fail, succeed

_HEADER_BYTES = 12


class _Exchange(asyncio.DatagramProtocol):
    def __init__(self, request: bytes) -> None:
        self._request = request
        self.reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def datagram_received(self, data: bytes, addr: object) -> None:
        if _answers(data, self._request):
            succeed(self.reply, data)

    def error_received(self, exc: Exception) -> None:
        fail(self.reply, exc)


def _answers(reply: bytes, request: bytes) -> bool:
    """Tell an answer from a stray or a forgery, by its ID and its question."""
    asked = slice(_HEADER_BYTES, request.index(0, _HEADER_BYTES) + 5)
    return reply[:2] == request[:2] and reply[asked].lower() == request[asked].lower()


async def exchange(question: bytes, host: str, port: int, *, tcp: bool) -> bytes:
    """Return the server's answer, under the question's ID.

    Towards the server a fresh one is drawn. Raises ``OSError`` or ``EOFError``; the
    caller limits the time.
    """
    request = secrets.token_bytes(2) + question[2:]
    if tcp:
        reader, writer = await asyncio.open_connection(host, port)
        try:
            writer.write(struct.pack("!H", len(request)) + request)
            size = struct.unpack("!H", await reader.readexactly(2))[0]
            reply = await reader.readexactly(size)
        finally:
            writer.close()
        if not _answers(reply, request):
            raise OSError("the server answered another question")
    else:
        transport, waiting = await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: _Exchange(request), remote_addr=(host, port)
        )
        try:
            transport.sendto(request)
            reply = await waiting.reply
        finally:
            transport.close()
    return question[:2] + reply[2:]
