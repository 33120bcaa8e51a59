"""A gRPC server for one connection: server-streaming and bidirectional methods.

The h2 library implements HTTP/2. This module adds gRPC's framing: a five-byte prefix on
each message, and the status in the trailers. Messages that a client has not read are
buffered here, up to a limit.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Callable, Mapping
from typing import Protocol
from urllib.parse import quote

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    Event,
    RemoteSettingsChanged,
    RequestReceived,
    StreamEnded,
    StreamReset,
    WindowUpdated,
)
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes

from pyconsul.lib.grpc import Status, framed, messages, only_message
from pyconsul_client.limits import Limit

_log = logging.getLogger(__name__)

STREAMS_MAX = 10_000
"""Maximum streams per connection; a client agent opens one per watched service."""
IDLE_S = Limit(20, "grpc_idle_seconds")
"""Seconds that a connection to the xDS port can stay without an active call; it is then
closed.
"""
REQUEST_BYTES_MAX = 64 * 1024
MESSAGE_BYTES_MAX = 4 << 20
"""Maximum message size on a bidirectional stream, as in other gRPC servers."""
UNREAD_BYTES_MAX = Limit(16 << 20, "subscription_bytes")
"""Unread bytes buffered for a client agent's subscription; the subscription is closed
and the client resubscribes.
"""
_READ_BYTES = 64 * 1024
_RESPONSE_HEADERS = [(":status", "200"), ("content-type", "application/grpc")]


class StatusError(Exception):
    """Raised by a handler to end a call with a gRPC status and message."""

    def __init__(self, status: Status, text: str) -> None:
        super().__init__(text)
        self.status = status


Method = Callable[[bytes], AsyncGenerator[bytes, None]]


class BidiHandler(Protocol):
    """Handles a bidirectional stream and responds through the ``Call`` it was given."""

    def receive(self, message: bytes) -> None:
        """Handle a client message; raise ``StatusError`` to end the call."""
        ...

    def close(self) -> None:
        """Release resources after either side has ended the call."""
        ...


class Call:
    """The server's handle on an open bidirectional stream."""

    __slots__ = ("_connection", "_stream_id", "metadata")

    def __init__(
        self,
        connection: GrpcConnection,
        stream_id: int,
        metadata: Mapping[bytes, bytes],
    ) -> None:
        self._connection = connection
        self._stream_id = stream_id
        self.metadata = metadata

    def send(self, message: bytes) -> None:
        """Send a message, buffering it if the client is not ready to read."""
        self._connection.send_message(self._stream_id, message)

    def end(self, status: Status, text: str = "") -> None:
        """End the call with a gRPC status and an optional message."""
        self._connection.end(self._stream_id, status, text)


class _Stream:
    __slots__ = (
        "handler",
        "is_active",
        "path",
        "request",
        "task",
        "trailers",
        "unsent",
    )

    def __init__(self, path: str) -> None:
        self.path = path
        self.is_active = False
        self.request = bytearray()
        self.unsent = bytearray()
        self.trailers: list[tuple[str, str]] | None = None
        self.task: asyncio.Task[None] | None = None
        self.handler: BidiHandler | None = None


class GrpcConnection:
    """Serves gRPC on one connection until the client disconnects.

    ``methods`` maps request paths to the handlers of server-streaming methods.
    ``talks`` maps request paths to the handlers of bidirectional methods.
    """

    def __init__(
        self,
        methods: Mapping[str, Method],
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        talks: Mapping[str, Callable[[Call], BidiHandler]] | None = None,
        idle_s: float | None = None,
    ) -> None:
        """Create the gRPC server for one connection.

        If ``idle_s`` is set, the connection is closed after that many seconds without
        an active call. A call becomes active with its first complete message.
        """
        self._idle_s = idle_s
        self._idle_timer: asyncio.TimerHandle | None = None
        self._methods = methods
        self._bidi_methods = talks or {}
        self._reader = reader
        self._writer = writer
        self._streams: dict[int, _Stream] = {}
        self._http = H2Connection(H2Configuration(client_side=False))

    async def serve(self) -> None:
        """Serve requests until the connection closes; can raise ``OSError``."""
        self._http.initiate_connection()
        self._http.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: STREAMS_MAX})
        self._flush()
        self._close_if_idle(was_active=True)
        try:
            while data := await self._reader.read(_READ_BYTES):
                for event in self._http.receive_data(data):
                    if isinstance(event, ConnectionTerminated):
                        return
                    self._handle_event(event)
                self._flush()
                await self._writer.drain()
        except ProtocolError as error:
            _log.warning("rpc: gRPC: %s", error)
            self._flush()
        finally:
            if self._idle_timer is not None:
                self._idle_timer.cancel()
            for stream_id, stream in list(self._streams.items()):
                if stream.handler is not None:
                    self._forget(stream_id)
            tasks = [one.task for one in self._streams.values() if one.task is not None]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _close_if_idle(self, was_active: bool) -> None:
        """Close the connection if two consecutive idle checks found no active call.

        ``was_active`` says whether the previous check found an active call. If the
        connection stays open, the next check is scheduled.
        """
        if self._idle_s is None:
            return
        is_active = any(stream.is_active for stream in self._streams.values())
        if not is_active and not was_active:
            IDLE_S.reached()
            self._writer.transport.abort()
            return
        self._idle_timer = asyncio.get_running_loop().call_later(
            self._idle_s / 2, self._close_if_idle, is_active
        )

    def _handle_event(self, event: Event) -> None:
        if isinstance(event, RequestReceived):
            headers = dict(event.headers or ())
            path = headers.get(b":path", b"").decode("latin-1")
            stream = self._streams[event.stream_id] = _Stream(path)
            if path in self._bidi_methods:
                self._http.send_headers(event.stream_id, _RESPONSE_HEADERS)
                call = Call(self, event.stream_id, headers)
                stream.handler = self._bidi_methods[path](call)
            elif path not in self._methods:
                # A streaming client never ends its request, so do not wait for that.
                self._http.send_headers(event.stream_id, _RESPONSE_HEADERS)
                text = f"unknown method {path}"
                self.end(event.stream_id, Status.UNIMPLEMENTED, text)
        elif isinstance(event, DataReceived):
            size = event.flow_controlled_length
            self._http.acknowledge_received_data(size, event.stream_id)
            stream = self._streams.get(event.stream_id)
            if stream is None:
                return
            stream.request += event.data
            if stream.handler is not None:
                self._deliver(event.stream_id, stream, stream.handler)
            limit = REQUEST_BYTES_MAX if stream.handler is None else MESSAGE_BYTES_MAX
            if len(stream.request) > limit:
                self._reset(event.stream_id)
        elif isinstance(event, StreamEnded):
            stream = self._streams.get(event.stream_id)
            if stream is not None and stream.handler is not None:
                self.end(event.stream_id, Status.OK)
            elif stream is not None and stream.trailers is None:
                work = self._run_method(event.stream_id, stream)
                stream.task = asyncio.get_running_loop().create_task(work)
        elif isinstance(event, StreamReset):
            self._forget(event.stream_id)
        elif isinstance(event, WindowUpdated) and event.stream_id:
            self._send(event.stream_id)
        elif isinstance(event, WindowUpdated | RemoteSettingsChanged):
            # SETTINGS can enlarge the windows of all open streams (RFC 9113, 6.9.2).
            for stream_id in [*self._streams]:
                self._send(stream_id)

    def _deliver(self, stream_id: int, stream: _Stream, handler: BidiHandler) -> None:
        """Pass each complete buffered message to the stream's handler."""
        try:
            for message in messages(stream.request):
                stream.is_active = True
                handler.receive(message)
        except StatusError as error:
            self.end(stream_id, error.status, str(error))
        except ValueError as error:
            self.end(stream_id, Status.INVALID_ARGUMENT, str(error))
        except Exception:
            _log.exception("rpc: gRPC: call failed: path=%s", stream.path)
            self.end(stream_id, Status.UNKNOWN, "internal error")

    def send_message(self, stream_id: int, message: bytes) -> None:
        """Send a message on a bidirectional stream; drop it if the call has ended."""
        stream = self._streams.get(stream_id)
        if stream is None or stream.trailers is not None:
            return
        stream.unsent += framed(message)
        if UNREAD_BYTES_MAX.is_below(len(stream.unsent)):
            stream.unsent.clear()
            text = "the client reads too slowly"
            self.end(stream_id, Status.RESOURCE_EXHAUSTED, text)
            return
        self._send(stream_id)
        self._flush()

    def end(self, stream_id: int, status: Status, text: str = "") -> None:
        """End a call by sending its gRPC status in the trailers."""
        stream = self._streams.get(stream_id)
        if stream is None or stream.trailers is not None:
            return
        trailers = [("grpc-status", str(int(status)))]
        if text:
            trailers.append(("grpc-message", quote(text, safe=" :,;'()[]/")))
        stream.trailers = trailers
        if stream.handler is not None:
            stream.handler.close()
        self._send(stream_id)
        self._flush()

    async def _run_method(self, stream_id: int, stream: _Stream) -> None:
        status, text = Status.OK, ""
        self._http.send_headers(stream_id, _RESPONSE_HEADERS)
        self._flush()
        try:
            try:
                request = only_message(stream.request)
            except ValueError as error:
                raise StatusError(Status.INVALID_ARGUMENT, str(error)) from None
            responses = self._methods[stream.path](request)
            async with contextlib.aclosing(responses):
                async for message in responses:
                    stream.unsent += framed(message)
                    if UNREAD_BYTES_MAX.is_below(len(stream.unsent)):
                        text = "the client reads too slowly"
                        raise StatusError(Status.RESOURCE_EXHAUSTED, text)
                    self._send(stream_id)
                    self._flush()
        except StatusError as error:
            status, text = error.status, str(error)
            if status is Status.RESOURCE_EXHAUSTED:
                stream.unsent.clear()
        except Exception:
            _log.exception("rpc: gRPC: call failed: path=%s", stream.path)
            status, text = Status.UNKNOWN, "internal error"
        self.end(stream_id, status, text)

    def _send(self, stream_id: int) -> None:
        """Send as much buffered data as the flow control window allows."""
        stream = self._streams.get(stream_id)
        if stream is None:
            return
        http, unsent = self._http, stream.unsent
        try:
            while unsent:
                size = min(
                    http.local_flow_control_window(stream_id),
                    http.max_outbound_frame_size,
                    len(unsent),
                )
                if size <= 0:
                    return
                http.send_data(stream_id, bytes(unsent[:size]))
                del unsent[:size]
            if stream.trailers is not None:
                http.send_headers(stream_id, stream.trailers, end_stream=True)
                del self._streams[stream_id]
        except ProtocolError:  # The client has just reset the stream.
            self._forget(stream_id)

    def _reset(self, stream_id: int) -> None:
        self._http.reset_stream(stream_id, ErrorCodes.ENHANCE_YOUR_CALM)
        self._forget(stream_id)

    def _forget(self, stream_id: int) -> None:
        stream = self._streams.pop(stream_id, None)
        if stream is None:
            return
        if stream.task is not None:
            stream.task.cancel()
        if stream.handler is not None and stream.trailers is None:
            stream.handler.close()

    def _flush(self) -> None:
        data = self._http.data_to_send()
        if data and not self._writer.is_closing():
            self._writer.write(data)
