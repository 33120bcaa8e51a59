"""Streaming responses, such as ``agent/monitor`` and snapshots."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Protocol

from pyconsul.lib.futures import succeed
from pyconsul_support.limits import Limit

_MAX_STREAM_BUFFER = Limit(16 << 20, "http_stream_bytes")
"""Unread bytes of a streaming response; above this, the client is disconnected."""


class StreamTransport(Protocol):
    """The transport methods that a ``Stream`` uses."""

    def write(self, data: bytes) -> None:
        """Send a chunk."""
        ...

    def writelines(self, list_of_data: Iterable[bytes]) -> None:
        """Send several chunks."""
        ...

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes that have not been sent yet."""
        ...

    def abort(self) -> None:
        """Abort the connection, or only the response on HTTP/2."""
        ...


class Stream:
    """A ``StreamSink`` that writes to a connection, with optional chunked encoding."""

    def __init__(
        self, transport: StreamTransport, chunked: bool, ended: Callable[[], None]
    ) -> None:
        self.is_endless = False
        """Whether the response continues until the client disconnects."""
        self._transport = transport
        self._chunked = chunked
        self._ended = ended
        self._open = True
        self._resumed: asyncio.Future[None] | None = None
        self._callbacks: list[Callable[[], None]] = []

    def write(self, data: bytes) -> None:
        """Send a chunk, or disconnect the client if too much data is unread."""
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
        """Finish the response normally."""
        if self._open:
            if self._chunked:
                self._transport.write(b"0\r\n\r\n")
            self.lost()
            self._ended()

    def abort(self) -> None:
        """Abort the transport, so the client sees that the response is incomplete."""
        if self._open:
            self._transport.abort()

    async def drain(self) -> None:
        """Wait until the write buffer has drained or the client has disconnected."""
        if self._resumed is not None:
            await asyncio.shield(self._resumed)

    def pause(self) -> None:
        """Make ``drain`` block because the client is reading slowly."""
        if self._resumed is None and self._open:
            self._resumed = asyncio.get_running_loop().create_future()

    def resume(self) -> None:
        """Wake up ``drain`` because the client has caught up."""
        waiting, self._resumed = self._resumed, None
        if waiting is not None:
            succeed(waiting, None)

    def on_close(self, callback: Callable[[], None]) -> None:
        """Register a callback for when the response ends."""
        if self._open:
            self._callbacks.append(callback)
        else:
            callback()

    def lost(self) -> None:
        """Mark the stream as closed and run its close callbacks."""
        if self._open:
            self._open = False
            self.resume()
            for callback in self._callbacks:
                callback()
