"""Relaying of one connection between a plaintext socket and a TLS socket.

asyncio's transports deliver each TLS record separately. This module instead decrypts
all received data together and sends it in one call. On one core, its throughput is
several times that of asyncio's transports.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import cast

from pyconsul.lib.handshake_pool import advance_handshake, offload

READ = 1 << 18
"""The maximum number of bytes to read before yielding to the event loop."""
RECORD = 1 << 14
# Sharing is safe: there is one event loop, and no data stays here between calls.
_received = memoryview(bytearray(READ))
# This is larger because a partial record can remain from the previous read.
_decrypted = memoryview(bytearray(READ + 2 * RECORD))


class TlsSocket:
    """A socket with its TLS state; create it with ``handshake``."""

    __slots__ = ("incoming", "outgoing", "sock", "tls")

    def __init__(
        self,
        sock: socket.socket,
        context: ssl.SSLContext,
        *,
        is_server: bool,
        sni: str = "",
    ) -> None:
        self.sock = sock
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(
            self.incoming,
            self.outgoing,
            server_side=is_server,
            server_hostname=sni or None,
        )


async def handshake(
    sock: socket.socket, context: ssl.SSLContext, *, is_server: bool, sni: str = ""
) -> TlsSocket:
    """Perform a TLS handshake on a non-blocking socket; raises ``OSError``."""
    loop = asyncio.get_running_loop()
    secured_socket = TlsSocket(sock, context, is_server=is_server, sni=sni)

    async def receive() -> None:
        if not (data := await loop.sock_recv(sock, RECORD)):
            raise ConnectionResetError("EOF in the handshake")
        secured_socket.incoming.write(data)

    if is_server:
        await receive()
    while True:
        try:
            is_complete = await offload(partial(advance_handshake, secured_socket.tls))
        except ssl.SSLError:
            if secured_socket.outgoing.pending:  # send the alert that gives the reason
                with suppress(OSError):
                    sock.send(secured_socket.outgoing.read())
            raise
        if secured_socket.outgoing.pending:
            await loop.sock_sendall(sock, secured_socket.outgoing.read())
        if is_complete:
            return secured_socket
        await receive()


class Tunnel:
    """Relays bytes in both directions until both sides close or ``abort`` is called.

    ``sent`` and ``received`` count the bytes to and from the plaintext side.
    """

    __slots__ = (
        "_ended",
        "_is_plain_done",
        "_is_secured_done",
        "_loop",
        "_on_end",
        "_plain",
        "_secured",
        "_to_plain",
        "_to_secured",
        "received",
        "sent",
    )

    def __init__(
        self, plain: socket.socket, secured: TlsSocket, on_end: Callable[[Tunnel], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._plain = plain
        self._secured = secured
        self._on_end = on_end
        self._to_plain = self._to_secured = b""
        self._is_plain_done = self._is_secured_done = self._ended = False
        self.sent = self.received = 0
        self._loop.add_reader(plain, self._from_plain)
        self._loop.add_reader(secured.sock, self._from_secured)
        # Data might have arrived together with the end of the handshake.
        self._decrypt()

    def abort(self) -> None:
        """Close both sockets immediately."""
        if self._ended:
            return
        self._ended = True
        for sock in (self._plain, self._secured.sock):
            self._loop.remove_reader(sock)
            self._loop.remove_writer(sock)
            sock.close()
        self._on_end(self)

    # -- from the mesh to the service

    def _from_secured(self) -> None:
        try:
            size = self._secured.sock.recv_into(_received)
        except BlockingIOError, InterruptedError:
            return
        except OSError:
            self.abort()
            return
        if not size:
            self._end_of_secured()
            return
        self._secured.incoming.write(_received[:size])
        self._decrypt()

    def _decrypt(self) -> None:
        # With a buffer, read() returns a count, which its type stub does not reflect.
        read = cast("Callable[[int, memoryview], int]", self._secured.tls.read)
        at, is_end = 0, False
        try:
            while size := read(RECORD, _decrypted[at:]):
                at += size
            is_end = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            is_end = True
        except ssl.SSLError:
            self.abort()
            return
        if self._secured.outgoing.pending:  # a TLS protocol message
            self._send_secured(self._secured.outgoing.read())
        if at and not self._ended:
            self.sent += at
            self._send_plain(_decrypted[:at])
        if is_end:
            self._end_of_secured()

    def _send_plain(self, data: memoryview | bytes) -> None:
        """Send decrypted data to the plaintext socket.

        If the socket cannot take all of the data, reading from the TLS socket pauses
        until the rest is sent.
        """
        if self._to_plain:
            self._to_plain += data
            return
        try:
            sent = self._plain.send(data)
        except BlockingIOError, InterruptedError:
            sent = 0
        except OSError:
            self.abort()
            return
        if sent < len(data):
            self._to_plain = bytes(data[sent:])
            self._loop.remove_reader(self._secured.sock)
            self._loop.add_writer(self._plain, self._on_plain_writable)

    def _on_plain_writable(self) -> None:
        data, self._to_plain = self._to_plain, b""
        self._loop.remove_writer(self._plain)
        self._send_plain(data)
        if self._to_plain or self._ended:
            return
        if self._is_secured_done:
            self._finish_plain()
        else:
            self._loop.add_reader(self._secured.sock, self._from_secured)

    def _end_of_secured(self) -> None:
        if self._ended or self._is_secured_done:
            return
        self._is_secured_done = True
        self._loop.remove_reader(self._secured.sock)
        if not self._to_plain:
            self._finish_plain()

    def _finish_plain(self) -> None:
        with suppress(OSError):
            self._plain.shutdown(socket.SHUT_WR)
        self._end_if_done()

    # -- from the service to the mesh

    def _from_plain(self) -> None:
        try:
            size = self._plain.recv_into(_received)
        except BlockingIOError, InterruptedError:
            return
        except OSError:
            self.abort()
            return
        if not size:
            self._end_of_plain()
            return
        self.received += size
        write, at = self._secured.tls.write, 0
        try:
            while at < size:
                at += write(_received[at : min(at + RECORD, size)])
        except ssl.SSLError:
            self.abort()
            return
        self._send_secured(self._secured.outgoing.read())

    def _send_secured(self, data: bytes) -> None:
        if self._to_secured:
            self._to_secured += data
            return
        try:
            sent = self._secured.sock.send(data)
        except BlockingIOError, InterruptedError:
            sent = 0
        except OSError:
            self.abort()
            return
        if sent < len(data):
            self._to_secured = data[sent:]
            self._loop.remove_reader(self._plain)
            self._loop.add_writer(self._secured.sock, self._on_secured_writable)

    def _on_secured_writable(self) -> None:
        data, self._to_secured = self._to_secured, b""
        self._loop.remove_writer(self._secured.sock)
        self._send_secured(data)
        if self._to_secured or self._ended:
            return
        if self._is_plain_done:
            self._end_if_done()
        else:
            self._loop.add_reader(self._plain, self._from_plain)

    def _end_of_plain(self) -> None:
        """Send a TLS close_notify after the plaintext socket has reached EOF.

        The TLS peer can continue to send data.
        """
        self._is_plain_done = True
        self._loop.remove_reader(self._plain)
        with suppress(ssl.SSLError):  # do not wait for the peer's close_notify
            self._secured.tls.unwrap()
        if self._secured.outgoing.pending:
            self._send_secured(self._secured.outgoing.read())
        self._end_if_done()

    def _end_if_done(self) -> None:
        is_sent = not (self._to_plain or self._to_secured)
        if self._is_plain_done and self._is_secured_done and is_sent:
            self.abort()
