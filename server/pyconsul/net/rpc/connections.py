"""The protocols for inbound RPC connections, selected by a connection's first byte.

The protocols serve RPCs on yamux streams or on a plain connection, and provide the byte
streams for Raft and snapshots. When a connection closes, its protocol removes it from
the server's connection count.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from pyconsul.lib.input_accounts import close_refused, open_account
from pyconsul.lib.input_budget import Refusal
from pyconsul.net.rpc.codec.bodies import MALFORMED, decode_value
from pyconsul.net.rpc.dispatch import RpcDispatcher, Service
from pyconsul.net.rpc.framing import FramingError, new_unpacker
from pyconsul.net.rpc.yamux import YamuxLink
from pyconsul.types.gomsgpack import MsgpackError, msgpack
from pyconsul.yamux.events import (
    Event,
    StreamData,
    StreamDrained,
    StreamEnded,
    StreamOpened,
    StreamReset,
)

if TYPE_CHECKING:
    from pyconsul.net.rpc.server import RpcServer

_log = logging.getLogger(__name__)

READER_LIMIT = 256 * 1024
_MAX_SNAPSHOT_REQUEST = 64 * 1024
_UNCOUNTED_STREAMS = 128  # Streams of an anonymous connection that the budget ignores.
_STREAM_BYTES = 2048

SnapshotHook = Callable[
    [asyncio.StreamReader, asyncio.StreamWriter, Any], Coroutine[Any, Any, None]
]
"""Serves a snapshot stream, given its reader, writer and decoded request map."""


class ServerLink(YamuxLink):
    """An inbound yamux connection, with one ``RpcDispatcher`` per stream."""

    def __init__(self, server: RpcServer, transport: asyncio.Transport) -> None:
        super().__init__(server.loop, client=False, settings=server.limits.yamux)
        self.account = open_account(transport, self._on_refused)
        self._has_counted_streams = False
        self._server = server
        self._accepted = transport
        self._dispatchers: dict[int, RpcDispatcher] = {}
        self.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """Unregister the closed connection from the server."""
        self._server.forget(self._accepted)
        super().connection_lost(exc)

    def go_away(self) -> bool:
        """Tell the client to send no more calls; return whether it has confirmed that.

        Until then, a write might be in transit. If the connection closed, the client
        could not tell that the write was not applied.
        """
        self.session.confirm_go_away(self.loop.time())
        self.schedule_flush()
        return not self.session.is_ping_pending

    def on_event(self, event: Event) -> None:
        """Dispatch a yamux event to its stream's ``RpcDispatcher``."""
        dispatchers = self._dispatchers
        if type(event) is StreamData:  # A class pattern costs ten times as much.
            dispatcher = dispatchers.get(event.stream)
            if dispatcher is None:
                self.session.consumed(event.stream, len(event.data))
                return
            try:
                dispatcher.receive(event.data)
            except FramingError as error:
                self._malformed(event.stream, dispatcher, error)
            return
        match event:
            case StreamOpened(stream):
                self.session.accept(stream)
                dispatchers[stream] = RpcDispatcher(self._server.service, self, stream)
            case StreamEnded(stream):
                dispatcher = dispatchers.pop(stream, None)
                if dispatcher is not None and dispatcher.busy:
                    # The client no longer waits for the response.
                    dispatcher.cancel()
                    self.session.reset(stream)
                else:
                    if dispatcher is not None:
                        dispatcher.cancel()
                    self.session.finish(stream)
            case StreamReset(stream):
                dispatcher = dispatchers.pop(stream, None)
                if dispatcher is not None:
                    dispatcher.cancel()
            case StreamDrained(stream):
                dispatcher = dispatchers.get(stream)
                if dispatcher is not None:
                    try:
                        dispatcher.resume()
                    except FramingError as error:
                        self._malformed(stream, dispatcher, error)
            case _:
                pass

    def after_events(self) -> None:
        """Count the streams of an anonymous connection, as one frame opens each."""
        account = self.account
        if account.is_authenticated and not self._has_counted_streams:
            return
        excess = self.session.stream_count - _UNCOUNTED_STREAMS
        self._has_counted_streams = excess > 0 and not account.is_authenticated
        if self._has_counted_streams:
            account.hold(self, excess * _STREAM_BYTES, is_unfinished=False)
        else:
            account.release(self)

    def _on_refused(self, refusal: Refusal) -> None:
        self.drop(refusal.value)

    def on_closed(self, reason: str) -> None:
        """Cancel the running calls of a client that has disconnected."""
        if reason != "EOF":
            _log.warning("rpc: multiplexed connection dropped: %s", reason)
        self._server.forget_link(self)
        self.account.close()
        dispatchers, self._dispatchers = self._dispatchers, {}
        for dispatcher in dispatchers.values():
            dispatcher.cancel()

    # The Channel interface used by RpcDispatcher.

    def write(self, stream: int, data: bytes) -> bool:
        """Send response bytes; return whether more can be written without waiting."""
        self.session.send(stream, data)
        self.schedule_flush()
        return not self.session.pending(stream)

    def consumed(self, stream: int, size: int) -> None:
        """Let the client send ``size`` more bytes on a yamux stream (flow control)."""
        self.session.consumed(stream, size)

    def finish(self, stream: int) -> None:
        """Close the stream after its pending data is sent."""
        self.session.finish(stream)
        self.schedule_flush()

    def _malformed(
        self, stream: int, dispatcher: RpcDispatcher, error: FramingError
    ) -> None:
        _log.warning("rpc: stream dropped: %s", error)
        self._dispatchers.pop(stream, None)
        dispatcher.cancel()
        self.session.reset(stream)


class SingleLink(asyncio.Protocol):
    """An inbound RPC connection without multiplexing."""

    def __init__(
        self, server: RpcServer, transport: asyncio.Transport, service: Service
    ) -> None:
        self.account = open_account(transport, self._on_refused)
        self._server = server
        self._transport = transport
        self._dispatcher = RpcDispatcher(service, self)
        self._full = False
        self._held = 0
        self._paused = False

    def data_received(self, data: bytes) -> None:
        """Pass received bytes to the ``RpcDispatcher``, which serves the requests in
        them.

        Reading from the socket pauses if a call is running and the unprocessed bytes
        exceed the server's ``max_held`` limit.
        """
        self._held += len(data)
        try:
            self._dispatcher.receive(data)
        except FramingError as error:
            self._malformed(error)
        if self._held > self._server.limits.max_held and self._dispatcher.busy:
            self._paused = True
            self._transport.pause_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        """Unregister the closed connection and cancel its running call."""
        self._server.forget(self._transport)
        self.account.close()
        self._dispatcher.cancel()

    def pause_writing(self) -> None:
        """Record that the write buffer is full."""
        self._full = True

    def resume_writing(self) -> None:
        """Resume serving calls once the write buffer has drained."""
        self._full = False
        try:
            self._dispatcher.resume()
        except FramingError as error:
            self._malformed(error)

    # The Channel interface used by RpcDispatcher.

    def write(self, stream: int, data: bytes) -> bool:
        """Send response bytes; return whether more can be written without waiting."""
        self._transport.write(data)
        return not self._full

    def flush(self) -> None:
        """Do nothing, because ``write`` does not buffer."""

    def consumed(self, stream: int, size: int) -> None:
        """Record that ``size`` bytes were processed, and resume reading if paused."""
        self._held -= size
        if self._paused:
            self._paused = False
            self._transport.resume_reading()

    def finish(self, stream: int) -> None:
        """Close the connection after its pending data is sent."""
        self._transport.close()

    def _malformed(self, error: FramingError) -> None:
        _log.warning("rpc: connection dropped: %s", error)
        self._dispatcher.cancel()
        self._transport.abort()

    def _on_refused(self, refusal: Refusal) -> None:
        _log.warning("rpc: connection dropped: %s", refusal.value)
        self._dispatcher.cancel()
        close_refused(self._transport)


class CountedStreams(asyncio.StreamReaderProtocol):
    """An asyncio stream protocol that updates the RPC server's connection count.

    It unregisters its connection from the server when the connection closes.
    """

    def __init__(
        self,
        server: RpcServer,
        transport: asyncio.Transport,
        reader: asyncio.StreamReader,
    ) -> None:
        super().__init__(reader, loop=server.loop)
        self._server = server
        self._counted = transport

    def connection_lost(self, exc: Exception | None) -> None:
        """Unregister the closed connection from the server."""
        self._server.forget(self._counted)
        super().connection_lost(exc)


class SnapshotStart(asyncio.Protocol):
    """Reads the request on a snapshot connection, then starts the snapshot handler."""

    def __init__(
        self, server: RpcServer, transport: asyncio.Transport, hook: SnapshotHook
    ) -> None:
        self._server = server
        self._transport = transport
        self._hook = hook
        self._data = b""
        self._account = open_account(transport, lambda _: transport.abort())
        self._timer = server.loop.call_later(
            server.limits.handshake_timeout_s, transport.abort
        )

    def data_received(self, data: bytes) -> None:
        """Buffer bytes until the request is complete, then start its handler."""
        self._data += data
        unpacker = new_unpacker(2 * READER_LIMIT + _MAX_SNAPSHOT_REQUEST)
        try:
            unpacker.feed(self._data)
            unpacker.skip()  # Unlike decoding, this does not trust any length.
            request = decode_value(
                self._data[: min(unpacker.tell(), _MAX_SNAPSHOT_REQUEST)]
            )
        except msgpack.OutOfData:
            if len(self._data) > _MAX_SNAPSHOT_REQUEST:
                self._transport.abort()
            self._account.hold(self, len(self._data), is_unfinished=True)
            return
        except (*MALFORMED, MsgpackError):
            self._transport.abort()
            return
        self._timer.cancel()
        self._account.close()
        rest = self._data[unpacker.tell() :]
        reader, writer = self._server.open_streams(self._transport, rest)
        self._server.run("snapshot", writer, self._hook(reader, writer, request))

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the handshake timeout and unregister the closed connection."""
        self._timer.cancel()
        self._account.close()
        self._server.forget(self._transport)
