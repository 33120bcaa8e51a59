"""One connection by TLS: the protocol of the outside, the transport of the inside.

asyncio's own way costs two times what the handling of a small request does. Here an
answer is one record and one write, and nothing is read when nothing is there.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Iterable
from typing import Any, cast

from pyconsul.lib.futures import fail, succeed

RECORD = 1 << 14
"""What a record of TLS holds."""


class TlsConnection(asyncio.Transport, asyncio.Protocol):
    """Makes the protocol of what is inside once the handshake is done."""

    __slots__ = (
        "_inside",
        "_loop",
        "_make",
        "_paused",
        "_raw",
        "_received",
        "_tls",
        "_to_send",
        "ready",
    )

    def __init__(
        self, context: ssl.SSLContext, make: Callable[[], asyncio.Protocol]
    ) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._received, self._to_send = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._received, self._to_send, server_side=True)
        self._make = make
        self._raw: asyncio.Transport = cast("asyncio.Transport", None)
        self._inside: asyncio.Protocol | None = None
        self._paused = False
        self.ready: asyncio.Future[None] = self._loop.create_future()
        """Done after the handshake; fails with ``OSError``."""

    # -- the protocol of the outside

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take the connection."""
        self._raw = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Take records, or a part of one."""
        self._received.write(data)
        if self._inside is None and not self._greet():
            return
        self._read(len(data))

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell the inside, or who waits for the handshake."""
        if self._inside is not None:
            self._inside.connection_lost(exc)
        fail(self.ready, exc or ConnectionResetError("EOF in the handshake"))

    def pause_writing(self) -> None:
        """Tell the inside that the client takes too little."""
        if self._inside is not None:
            self._inside.pause_writing()

    def resume_writing(self) -> None:
        """Tell the inside that the client takes more again."""
        if self._inside is not None:
            self._inside.resume_writing()

    def _greet(self) -> bool:
        """Go on with the handshake; return whether it is done."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            return False
        except ssl.SSLError as error:
            self._flush()  # the alert, which says why
            self._raw.close()
            fail(self.ready, error)
            return False
        self._flush()
        self._inside = self._make()
        succeed(self.ready, None)
        self._inside.connection_made(self)
        return True

    def _read(self, size: int = RECORD) -> None:
        """Give the inside what has come, in parts of ``size`` bytes at most, until it
        wants no more.
        """
        tls, received, inside = self._tls, self._received, self._inside
        assert inside is not None
        while not (self._paused or self._raw.is_closing()):
            try:
                data = tls.read(size)
            except ssl.SSLWantReadError:
                break
            except ssl.SSLError:
                self._raw.abort()
                return
            if not data:
                self.close()
                return
            inside.data_received(data)
            if len(data) < size and not received.pending:
                return  # else a record may have more
        if self._to_send.pending:  # an answer of TLS itself
            self._flush()

    def _flush(self) -> None:
        if self._to_send.pending:
            self._raw.write(self._to_send.read())

    # -- the transport of the inside

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Have another protocol take what comes."""
        self._inside = cast("asyncio.Protocol", protocol)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send, record by record: a ``MemoryBIO`` copies what it holds
        whenever it grows.
        """
        if self._raw.is_closing():
            return
        tls, to_send, raw = self._tls, self._to_send, self._raw
        try:
            sent = tls.write(data)
            raw.write(to_send.read())
            if sent < len(data):
                rest = memoryview(data)[sent:]
                while rest:
                    rest = rest[tls.write(rest) :]
                    raw.write(to_send.read())
        except ssl.SSLError:
            raw.abort()

    def writelines(
        self, list_of_data: Iterable[bytes | bytearray | memoryview]
    ) -> None:
        """Send parts, in one record if they fit."""
        parts = list(list_of_data)
        if sum(map(len, parts)) <= RECORD:
            self.write(b"".join(parts))
            return
        for part in parts:
            if part:
                self.write(part)

    def pause_reading(self) -> None:
        """Give no more data for now."""
        if not self._paused:
            self._paused = True
            self._raw.pause_reading()

    def resume_reading(self) -> None:
        """Give data again, first what has come already."""
        if self._paused:
            self._paused = False
            self._raw.resume_reading()
            self._loop.call_soon(self._read)

    def is_reading(self) -> bool:
        """Tell whether data is given."""
        return not self._paused

    def can_write_eof(self) -> bool:
        """Tell that only the whole connection ends: many clients of TLS take the end
        of one direction for the end of both.
        """
        return False

    def close(self) -> None:
        """End it in order, once all is sent."""
        if self._raw.is_closing():
            return
        try:
            self._tls.unwrap()
        except ssl.SSLError:  # the client's farewell is not waited for
            pass
        self._flush()
        self._raw.close()

    def abort(self) -> None:
        """End it at once."""
        self._raw.abort()

    def is_closing(self) -> bool:
        """Tell whether it ends."""
        return self._raw.is_closing()

    def get_write_buffer_size(self) -> int:
        """Return how many bytes are still to be sent."""
        return self._raw.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return what is known of the connection."""
        if name == "ssl_object":
            return self._tls
        return self._raw.get_extra_info(name, default)
