"""Streaming answers: pieces written as they come (agent/monitor, snapshots)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Protocol

from pyconsul.lib.futures import succeed
from pyconsul_client.limits import Limit

_MAX_STREAM_BUFFER = Limit(16 << 20, "http_stream_bytes")
"""What a client has not read of a stream; it is disconnected."""


class Outlet(Protocol):
    """What a stream needs of a connection."""

    def write(self, data: bytes) -> None:
        """Send a piece."""
        ...

    def writelines(self, list_of_data: Iterable[bytes]) -> None:
        """Send several pieces."""
        ...

    def get_write_buffer_size(self) -> int:
        """Return how much the client has not taken."""
        ...

    def abort(self) -> None:
        """Break the connection, or the answer, off."""
        ...


class Stream:
    """The ``StreamSink`` of a connection: chunked, or until close for 1.0."""

    def __init__(
        self, transport: Outlet, chunked: bool, ended: Callable[[], None]
    ) -> None:
        self._transport = transport
        self._chunked = chunked
        self._ended = ended
        self._open = True
        self._resumed: asyncio.Future[None] | None = None
        self._callbacks: list[Callable[[], None]] = []

    def write(self, data: bytes) -> None:
        """Send a piece; a client that reads too slowly is disconnected."""
        if not self._open or not data:
            return
        if _MAX_STREAM_BUFFER.is_below(self._transport.get_write_buffer_size()):
            self._transport.abort()
            return
        if self._chunked:
            self._transport.writelines([b"%x\r\n" % len(data), data, b"\r\n"])
        else:
            self._transport.write(data)

    def close(self) -> None:
        """End the answer."""
        if self._open:
            if self._chunked:
                self._transport.write(b"0\r\n\r\n")
            self.lost()
            self._ended()

    def abort(self) -> None:
        """Break the connection off: what was sent is not whole."""
        if self._open:
            self._transport.abort()

    async def drain(self) -> None:
        """Wait until the client has read enough, or has gone."""
        if self._resumed is not None:
            await asyncio.shield(self._resumed)

    def pause(self) -> None:
        """The client reads slowly."""
        if self._resumed is None and self._open:
            self._resumed = asyncio.get_running_loop().create_future()

    def resume(self) -> None:
        """The client has caught up."""
        waiting, self._resumed = self._resumed, None
        if waiting is not None:
            succeed(waiting, None)

    def on_close(self, callback: Callable[[], None]) -> None:
        """Call back once the answer has ended."""
        if self._open:
            self._callbacks.append(callback)
        else:
            callback()

    def lost(self) -> None:
        """The client has gone, or the answer is complete."""
        if self._open:
            self._open = False
            self.resume()
            for callback in self._callbacks:
                callback()
