"""A sans-IO HTTP/2 connection (RFC 9113), for clients and servers.

The caller passes received bytes to ``feed``, calls ``process``, and writes whatever
``data_to_send`` returns. ``process`` reports received headers, data and trailers to a
``Handler``, which can send from within the callback.

* Flow control of outgoing data is handled here. Data that does not fit the peer's
  windows is queued without being copied, and streams send in round-robin order.
* Incoming data counts as consumed when the handler returns, so the handler must limit
  its buffers.
* Sending on a closed stream does nothing, because the peer can reset a stream at any
  time.
* Server push is disabled and priorities are ignored.

The ``h2`` package is not used because it needs about 400 µs for a request and its
response, about ten times the cost of a whole cached read on the agent. The tests use
``h2`` as the reference implementation.
"""

from __future__ import annotations

from collections import deque
from typing import Protocol

from ..limits import Limit
from . import frames, hpack, messages
from .errors import ErrorCode, RemoteProtocolError
from .frames import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEAD,
    HEAD_BYTES,
    HEADERS,
    MAX_31_BITS,
    PAYLOAD_BYTES,
    frame,
)
from .messages import Headers

STREAMS_MAX = Limit(500, "http2_streams")
"""Concurrent requests on one HTTP/2 connection; an additional request is refused, and
the client can retry it."""
RESETS_MAX = Limit(200, "http2_resets_per_second")
"""Streams that an HTTP/2 client resets or has reset, after a burst of four times the
stream limit; the connection is closed."""
CONTROL_FRAMES_MAX = Limit(1000, "http2_control_frames_per_second")
"""PING, SETTINGS, PRIORITY, empty and unknown HTTP/2 frames, after a burst of ten
seconds' worth; the connection is closed."""
CONTINUATIONS_MAX = Limit(16, "http2_continuation_frames")
"""CONTINUATION frames of one HTTP/2 message beyond those that its size requires; the
connection is closed."""
WINDOW_BYTES = 1 << 20
"""The receive window of the connection and of each stream."""
BATCH_BYTES = 1 << 18
"""The number of body bytes at which one ``data_to_send`` call stops adding frames.

The remaining data stays queued for the next call.
"""

_pack_head = HEAD.pack
_unpack_head = HEAD.unpack_from


class Handler(Protocol):
    """The callbacks through which an HTTP/2 connection reports its events."""

    def on_headers(self, stream_id: int, headers: Headers, is_last: bool) -> None:
        """Handle the validated headers of a request or of a final response."""
        ...

    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None:
        """Handle a part of a body, which can be empty."""
        ...

    def on_trailers(self, stream_id: int, headers: Headers) -> None:
        """Handle the trailers, which end a message."""
        ...

    def on_reset(self, stream_id: int, code: int) -> None:
        """Handle the reset of a stream; ``code`` is the HTTP/2 error code.

        Either the peer reset the stream, or this side did because the peer violated the
        protocol.
        """
        ...

    def on_drained(self, stream_id: int) -> None:
        """Handle the event that all queued data of a stream has been sent.

        This is called from within ``data_to_send``.
        """
        ...


class _Stream:
    __slots__ = (
        "expected_bytes",
        "has_headers",
        "is_held",
        "is_receiving",
        "is_sending",
        "queue",
        "queued_bytes",
        "trailers",
        "unacknowledged",
        "window",
    )

    def __init__(self, window: int, has_headers: bool, is_receiving: bool) -> None:
        self.window = window
        self.has_headers = has_headers
        self.is_held = False  # Whether the peer gets no window updates.
        self.is_receiving = is_receiving
        self.is_sending = True  # False once the caller has sent its last part.
        self.expected_bytes = -1  # The rest of Content-Length, if there is one.
        self.unacknowledged = 0
        self.queue: deque[memoryview] | None = None
        self.queued_bytes = 0
        self.trailers: bytes | None = None


class _RateLimit:
    """A token-bucket rate limit. Exceeding it closes the connection."""

    __slots__ = ("_burst", "_rate", "_text", "_tokens", "_updated")

    def __init__(self, rate: Limit, burst: int, text: str) -> None:
        self._rate = rate
        self._burst = self._tokens = float(burst)
        self._text = text
        self._updated = 0.0

    def spend(self, now: float) -> None:
        earned = max(now - self._updated, 0.0) * self._rate
        self._tokens = min(self._tokens + earned, self._burst) - 1
        self._updated = now
        if self._tokens < 0:
            self._rate.reached()
            raise RemoteProtocolError(self._text, ErrorCode.ENHANCE_YOUR_CALM)


class Connection:
    """The protocol state of one HTTP/2 connection, on the client or the server side.

    A new instance already has its connection preface queued for ``data_to_send``.
    If a server sets ``held_bytes``, a client can send only that much of each request
    until ``open_window`` is called. ``ignored_headers`` are removed from responses.
    """

    def __init__(
        self,
        handler: Handler,
        *,
        is_client: bool,
        max_streams: int = STREAMS_MAX,
        max_header_bytes: int = hpack.HEADER_BYTES_MAX,
        held_bytes: int = 0,
        ignored_headers: frozenset[bytes] = frozenset(),
        is_optional: bool = False,
    ) -> None:
        self.is_optional = is_optional
        """Whether the client has declared that it can do without this connection."""
        self.is_established = False
        """Whether the peer's first SETTINGS frame has arrived."""
        self.is_closing = False
        """Whether either side has sent GOAWAY, so that no stream can be opened."""
        self.is_ping_acknowledged = False
        """Whether the peer has acknowledged a PING."""
        self.peer_max_streams = MAX_31_BITS
        self.queued_bytes = 0
        """The number of body bytes, over all streams, that are queued but not yet sent.

        They wait for a flow-control window or for the socket.
        """
        self.unfinished_bytes = 1
        """The size of the incomplete frame and header block that ``process`` has left.

        It is at least 1 while ``is_reading_headers`` is true.
        """
        self._handler = handler
        self._is_client = is_client
        self._held_bytes = held_bytes
        self._ignored_headers = ignored_headers
        self._max_streams = max_streams
        self._max_header_bytes = max_header_bytes
        self._streams: dict[int, _Stream] = {}
        self._last_stream_id = -1
        self._now = 0.0
        self._resets = _RateLimit(RESETS_MAX, 4 * max_streams, "too many resets")
        self._control_frames = _RateLimit(
            CONTROL_FRAMES_MAX, 10 * CONTROL_FRAMES_MAX, "too many control frames"
        )
        # Receiving
        self._input = b""
        self._offset = 0
        self._is_reading = True
        self._needs_preface = not is_client
        self._decoder = hpack.Decoder(max_header_bytes)
        self._unacknowledged = 0
        self._partial: tuple[int, int, bytearray] | None = None
        """The stream ID, flags and bytes of an unfinished header block."""
        self._continuations = 0
        # Sending
        self._output: list[bytes | memoryview] = [frames.PREFACE] if is_client else []
        self._window = self._initial_window = frames.DEFAULT_WINDOW
        self._room = BATCH_BYTES
        self._ready: dict[int, _Stream] = {}
        """The streams that have queued data and might be able to send it, in sending
        order.
        """
        self._block_prefix = b""
        self._send_settings()

    def __len__(self) -> int:
        """Return the number of streams that are not closed."""
        return len(self._streams)

    @property
    def can_open(self) -> bool:
        """Whether a new stream can be opened on this connection.

        This is false if the connection is closing or has run out of stream IDs. The
        caller must check the peer's limit of concurrent streams separately.
        """
        return not self.is_closing and self._last_stream_id < MAX_31_BITS

    @property
    def has_output(self) -> bool:
        """Whether ``data_to_send`` might return something."""
        return bool(self._output or self._ready)

    @property
    def has_partial_frame(self) -> bool:
        """Whether ``process`` has left received bytes in the buffer."""
        return self._offset < len(self._input)

    @property
    def is_reading_headers(self) -> bool:
        """Whether the peer's connection preface or a header block is incomplete."""
        return self._partial is not None or not self.is_established

    @property
    def header_bytes(self) -> int:
        """The decoded size of the headers that the handler was last called with."""
        return self._decoder.decoded_bytes

    def queued_bytes_of(self, stream_id: int) -> int:
        """Return the number of body bytes that are queued on a stream."""
        stream = self._streams.get(stream_id)
        return 0 if stream is None else stream.queued_bytes

    # --- Sending

    def open_stream(self, block: bytes, *, is_last: bool) -> int:
        """Send a request's header block on a new stream and return the stream ID."""
        assert self._is_client
        assert self.can_open
        stream_id = self._last_stream_id = self._last_stream_id + 2
        self._streams[stream_id] = _Stream(self._initial_window, False, True)
        self.send_headers(stream_id, block, is_last=is_last)
        return stream_id

    def send_headers(self, stream_id: int, block: bytes, *, is_last: bool) -> None:
        """Send a header block, as encoded by ``hpack.encode``, on a stream.

        If body data is still queued on the stream, the block is treated as trailers and
        is sent after that data.
        """
        stream = self._streams.get(stream_id)
        if stream is None or not stream.is_sending:
            return
        stream.is_sending = not is_last
        if stream.queue:
            assert is_last
            stream.trailers = block
            return
        self._write_block(stream_id, block, is_last)
        if is_last and not stream.is_receiving:
            del self._streams[stream_id]

    def send_data(
        self, stream_id: int, data: bytes | memoryview, *, is_last: bool
    ) -> None:
        """Send a part of a body. ``data`` must not change afterwards."""
        stream = self._streams.get(stream_id)
        if stream is None or not stream.is_sending:
            return
        stream.is_sending = not is_last
        size = len(data)
        fits = (
            size <= PAYLOAD_BYTES
            and size <= stream.window
            and size <= self._window
            and size <= self._room
        )
        if (fits or not size) and not stream.queue:
            self._write_data(stream_id, stream, data, is_last)
        elif size:
            if stream.queue is None:
                stream.queue = deque()
            stream.queue.append(memoryview(data))
            stream.queued_bytes += size
            self.queued_bytes += size
            self._ready[stream_id] = stream

    def reset(self, stream_id: int, code: ErrorCode) -> None:
        """Close a stream immediately and discard its queued data."""
        if self._discard(stream_id):
            self._write_reset(stream_id, code)

    def open_window(self, stream_id: int) -> None:
        """Let the client send more than ``held_bytes`` of a request."""
        stream = self._streams.get(stream_id)
        if stream is not None and stream.is_held and stream.is_receiving:
            size = WINDOW_BYTES - self._held_bytes + stream.unacknowledged
            stream.is_held, stream.unacknowledged = False, 0
            self._write_window_update(stream_id, size)

    def ping(self) -> None:
        """Send a PING frame, to which a live peer responds."""
        self._output.append(frame(frames.PING, 0, 0, bytes(8)))

    @property
    def has_had_request(self) -> bool:
        """Whether the client has opened a stream."""
        return self._last_stream_id > 0

    def go_away(self) -> None:
        """Ask the client to open no more streams, but accept those on their way.

        ``close`` later sends the GOAWAY that names the last stream (RFC 9113 §6.8).
        """
        if self._is_reading:
            payload = MAX_31_BITS.to_bytes(4) + bytes(4)
            self._output.append(frame(frames.GOAWAY, 0, 0, payload))

    def close(self, code: ErrorCode = ErrorCode.NO_ERROR, text: str = "") -> None:
        """Send GOAWAY and discard all streams, without calling the handler."""
        if not self._is_reading:
            return
        last = 0 if self._is_client else max(self._last_stream_id, 0)
        payload = last.to_bytes(4) + code.to_bytes(4) + text.encode()
        self._output.append(frame(frames.GOAWAY, 0, 0, payload))
        self.is_closing, self._is_reading = True, False
        self._input, self._offset, self._partial = b"", 0, None
        for stream_id in list(self._streams):
            self._discard(stream_id)

    def data_to_send(self, *, is_paused: bool = False) -> bytes:
        """Return the next bytes to write to the socket. Call this until the result is
        empty.

        ``is_paused`` means that the socket's write buffer is full. Body data then stays
        queued until a call in which ``is_paused`` is false.
        """
        if is_paused:
            self._room = 0
        elif self._ready:
            self._room = BATCH_BYTES
            self._write_queued()
        output = b"".join(self._output)
        self._output.clear()
        self._room = 0 if is_paused else BATCH_BYTES
        return output

    def _write_queued(self) -> None:
        ready = self._ready
        while ready and self._window > 0 and self._room > 0:
            stream_id = next(iter(ready))
            stream = ready.pop(stream_id)
            size = min(PAYLOAD_BYTES, stream.window, self._window)
            if size <= 0:
                continue  # A WINDOW_UPDATE frame makes the stream ready again.
            queue = stream.queue
            assert queue
            part = queue.popleft()
            if len(part) > size:
                queue.appendleft(part[size:])
                part = part[:size]
            stream.queued_bytes -= len(part)
            self.queued_bytes -= len(part)
            is_last = not (queue or stream.is_sending) and stream.trailers is None
            self._write_data(stream_id, stream, part, is_last)
            if queue:
                ready[stream_id] = stream
                continue
            if stream.trailers is not None:
                self._write_block(stream_id, stream.trailers, True)
                if not stream.is_receiving:
                    del self._streams[stream_id]
            self._handler.on_drained(stream_id)

    def _write_data(
        self, stream_id: int, stream: _Stream, data: bytes | memoryview, is_last: bool
    ) -> None:
        size = len(data)
        stream.window -= size
        self._window -= size
        self._room -= size
        self._output += (_pack_head(size << 8 | DATA, is_last, stream_id), data)
        if is_last and not stream.is_receiving:
            del self._streams[stream_id]

    def _write_block(self, stream_id: int, block: bytes, is_last: bool) -> None:
        if self._block_prefix:
            block, self._block_prefix = self._block_prefix + block, b""
        kind, flags = HEADERS, END_STREAM if is_last else 0
        while len(block) > PAYLOAD_BYTES:
            self._output.append(frame(kind, flags, stream_id, block[:PAYLOAD_BYTES]))
            kind, flags, block = CONTINUATION, 0, block[PAYLOAD_BYTES:]
        head = _pack_head(len(block) << 8 | kind, flags | END_HEADERS, stream_id)
        self._output += (head, block)

    def _write_reset(self, stream_id: int, code: ErrorCode) -> None:
        self._output.append(frame(frames.RST_STREAM, 0, stream_id, code.to_bytes(4)))

    def _write_window_update(self, stream_id: int, size: int) -> None:
        self._output.append(frame(frames.WINDOW_UPDATE, 0, stream_id, size.to_bytes(4)))

    def _send_settings(self) -> None:
        settings = {
            frames.INITIAL_WINDOW_SIZE: self._held_bytes or WINDOW_BYTES,
            frames.MAX_HEADER_LIST_SIZE: min(self._max_header_bytes, MAX_31_BITS),
        }
        if self._is_client:
            settings[frames.ENABLE_PUSH] = 0
            if self.is_optional:
                settings[frames.OPTIONAL_CONNECTION] = 1
        else:
            settings[frames.MAX_CONCURRENT_STREAMS] = self._max_streams
        payload = b"".join(frames.SETTING.pack(*item) for item in settings.items())
        self._output.append(frame(frames.SETTINGS, 0, 0, payload))
        self._write_window_update(0, WINDOW_BYTES - frames.DEFAULT_WINDOW)

    def _discard(self, stream_id: int) -> bool:
        """Forget a stream, and return whether it was open."""
        stream = self._streams.pop(stream_id, None)
        if stream is None:
            return False
        self._ready.pop(stream_id, None)
        self.queued_bytes -= stream.queued_bytes
        return True

    # --- Receiving

    def feed(self, data: bytes) -> None:
        """Buffer received bytes for ``process``."""
        if self._is_reading:
            self._input = self._input[self._offset :] + data
            self._offset = 0

    def process(self, now: float, max_frames: int = MAX_31_BITS) -> bool:
        """Process up to ``max_frames`` buffered frames; return whether more can remain.

        ``now`` is monotonic time in seconds. After a ``RemoteProtocolError``, the
        caller must write the remaining output, which ends with GOAWAY, and disconnect.
        """
        self._now = now
        try:
            if self._needs_preface and not self._read_preface():
                return False
            return self._read_frames(max_frames)
        except RemoteProtocolError as error:
            self.close(error.code, str(error))
            raise

    def _read_preface(self) -> bool:
        start = self._input[: len(frames.PREFACE)]
        if not frames.PREFACE.startswith(start):
            raise RemoteProtocolError("invalid connection preface")
        if start == frames.PREFACE:
            self._needs_preface, self._offset = False, len(start)
        return not self._needs_preface

    def _read_frames(self, max_frames: int) -> bool:
        data, at = self._input, self._offset
        for _ in range(max_frames):
            start = at + HEAD_BYTES
            if start > len(data) or not self._is_reading:
                break
            word, flags, stream_id = _unpack_head(data, at)
            size, kind = word >> 8, word & 0xFF
            if size > PAYLOAD_BYTES:
                raise RemoteProtocolError("frame too large", ErrorCode.FRAME_SIZE_ERROR)
            if start + size > len(data):
                break
            at = self._offset = start + size
            stream_id &= MAX_31_BITS
            payload = data[start:at]
            if self._partial is not None:
                self._on_continuation(kind, flags, stream_id, payload)
            elif not self.is_established and kind != frames.SETTINGS:
                raise RemoteProtocolError("the first frame is not SETTINGS")
            elif kind == HEADERS:
                self._on_headers(flags, stream_id, payload)
                if (
                    self._decoder.decoded_bytes > PAYLOAD_BYTES
                    and max_frames < MAX_31_BITS
                ):
                    return True  # Such headers take as long as many frames.
            elif kind == DATA:
                self._on_data(flags, stream_id, payload)
            else:
                self._on_control(kind, flags, stream_id, payload)
        else:
            return True
        self._input, self._offset = data[at:], 0
        self.unfinished_bytes = len(data) - at
        if self._partial is not None:
            self.unfinished_bytes += HEAD_BYTES + len(self._partial[2])
        elif not self.is_established:
            self.unfinished_bytes += 1
        return False

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if flags & frames.PADDED:
            payload = _without_padding(payload)
        if flags & frames.HAS_PRIORITY:
            _check_size(len(payload) >= 5)
            payload = payload[5:]
        if flags & END_HEADERS:
            self._on_block(flags, stream_id, payload)
        else:
            self._partial = (stream_id, flags, bytearray(payload))
            self._continuations = 0

    def _on_continuation(
        self, kind: int, flags: int, stream_id: int, payload: bytes
    ) -> None:
        assert self._partial is not None
        expected_id, first_flags, block = self._partial
        if kind != CONTINUATION or stream_id != expected_id:
            raise RemoteProtocolError("a header block was interrupted")
        block += payload
        if len(block) > self._max_header_bytes:
            raise hpack.headers_too_large(self._max_header_bytes)
        self._continuations += 1
        needed = len(block) // PAYLOAD_BYTES
        if CONTINUATIONS_MAX.is_below(self._continuations - needed):
            text = "too many CONTINUATION frames"
            raise RemoteProtocolError(text, ErrorCode.ENHANCE_YOUR_CALM)
        if flags & END_HEADERS:
            self._partial = None
            self._on_block(first_flags, stream_id, bytes(block))

    def _on_block(self, flags: int, stream_id: int, block: bytes) -> None:
        # Even the block of a closed stream changes the dynamic table.
        fields = self._decoder.decode(block)
        is_last = flags & END_STREAM != 0
        if stream_id > self._last_stream_id and stream_id & 1 and not self._is_client:
            self._on_request(stream_id, fields, is_last)
            return
        # Trailers, unlike a request, can arrive on a stream that this side has reset.
        is_request = not self._is_client and fields and fields[0][0].startswith(b":")
        if is_request and stream_id not in self._streams:
            raise RemoteProtocolError("a request has an invalid stream ID")
        stream = self._receiving_stream(stream_id)
        if stream is None:
            return
        if ignored := self._ignored_headers:
            fields = [field for field in fields if field[0] not in ignored]
        if stream.has_headers:
            headers = messages.trailers(fields)
            if headers is None or not is_last or stream.expected_bytes > 0:
                self._fail_stream(stream_id, ErrorCode.PROTOCOL_ERROR)
            else:
                self._end_receiving(stream_id, stream)
                self._handler.on_trailers(stream_id, headers)
            return
        headers = messages.response_headers(fields)
        if headers is None or (is_last and headers[b":status"] < b"200"):
            self._fail_stream(stream_id, ErrorCode.PROTOCOL_ERROR)
        elif headers[b":status"] < b"200":
            self._control_frames.spend(self._now)
        else:
            stream.has_headers = True
            if is_last:
                self._end_receiving(stream_id, stream)
            self._handler.on_headers(stream_id, headers, is_last)

    def _on_request(
        self, stream_id: int, fields: list[hpack.Field], is_last: bool
    ) -> None:
        self._last_stream_id = stream_id
        if len(self._streams) >= self._max_streams:
            STREAMS_MAX.reached()
            self._fail_stream(stream_id, ErrorCode.REFUSED_STREAM)
            return
        headers = messages.request_headers(fields)
        if headers is None:
            self._fail_stream(stream_id, ErrorCode.PROTOCOL_ERROR)
            return
        stream = _Stream(self._initial_window, True, not is_last)
        stream.is_held = self._held_bytes > 0
        length = headers.get(b"content-length")
        if length is not None:
            if not length.isdigit() or len(length) > 18 or (is_last and int(length)):
                self._fail_stream(stream_id, ErrorCode.PROTOCOL_ERROR)
                return
            stream.expected_bytes = int(length)
        self._streams[stream_id] = stream
        self._handler.on_headers(stream_id, headers, is_last)

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        size = len(payload)
        is_last = flags & END_STREAM != 0
        if flags & frames.PADDED:
            payload = _without_padding(payload)
        if not (payload or is_last):
            self._control_frames.spend(self._now)
        self._unacknowledged += size
        if self._unacknowledged >= WINDOW_BYTES // 2:
            self._write_window_update(0, self._unacknowledged)
            self._unacknowledged = 0
        stream = self._receiving_stream(stream_id)
        if stream is None:
            return
        is_valid = stream.has_headers
        if stream.expected_bytes >= 0:
            rest = stream.expected_bytes = stream.expected_bytes - len(payload)
            is_valid = rest == 0 if is_last else rest >= 0
        if not is_valid:
            self._fail_stream(stream_id, ErrorCode.PROTOCOL_ERROR)
            return
        stream.unacknowledged += size
        if is_last:
            self._end_receiving(stream_id, stream)
        elif stream.unacknowledged >= WINDOW_BYTES // 2 and not stream.is_held:
            self._write_window_update(stream_id, stream.unacknowledged)
            stream.unacknowledged = 0
        self._handler.on_data(stream_id, payload, is_last)

    def _on_control(
        self, kind: int, flags: int, stream_id: int, payload: bytes
    ) -> None:
        if kind == frames.WINDOW_UPDATE:
            _check_size(len(payload) == 4)
            self._on_window_update(stream_id, int.from_bytes(payload) & MAX_31_BITS)
            return
        if kind == frames.RST_STREAM:
            _check_size(len(payload) == 4)
            if self._find_stream(stream_id) is not None:
                self._on_reset(stream_id, int.from_bytes(payload))
            return
        self._control_frames.spend(self._now)
        if kind in (frames.PUSH_PROMISE, CONTINUATION):
            raise RemoteProtocolError(f"unexpected frame of type {kind}")
        if stream_id and kind in (frames.SETTINGS, frames.PING, frames.GOAWAY):
            raise RemoteProtocolError(f"a frame of type {kind} has a stream ID")
        if kind == frames.SETTINGS:
            _check_size(not (payload if flags & frames.ACK else len(payload) % 6))
            if not flags & frames.ACK:
                self._on_settings(payload)
        elif kind == frames.PING:
            _check_size(len(payload) == 8)
            if flags & frames.ACK:
                self.is_ping_acknowledged = True
            else:
                self._output.append(frame(frames.PING, frames.ACK, 0, payload))
        elif kind == frames.GOAWAY:
            _check_size(len(payload) >= 8)
            self._on_goaway(int.from_bytes(payload[:4]) & MAX_31_BITS)
        elif kind == frames.PRIORITY:
            if not stream_id:
                raise RemoteProtocolError("a PRIORITY frame has no stream ID")
            _check_size(len(payload) == 5)

    def _on_settings(self, payload: bytes) -> None:
        window = self._initial_window
        for key, value in frames.SETTING.iter_unpack(payload):
            if key == frames.INITIAL_WINDOW_SIZE:
                window = _checked_window(value)
            elif key == frames.MAX_CONCURRENT_STREAMS:
                self.peer_max_streams = value
            elif key == frames.OPTIONAL_CONNECTION:
                self.is_optional = value == 1
            elif key == frames.HEADER_TABLE_SIZE:
                # The peer expects a confirmation, although we never use its table.
                self._block_prefix = hpack.EMPTY_TABLE
            elif (key == frames.ENABLE_PUSH and value > 1) or (
                key == frames.MAX_FRAME_SIZE and not PAYLOAD_BYTES <= value < 1 << 24
            ):
                raise RemoteProtocolError(f"invalid value of setting {key}")
        change, self._initial_window = window - self._initial_window, window
        if change:
            for stream_id, stream in self._streams.items():
                stream.window = _checked_window(stream.window + change)
                if stream.queue:
                    self._ready[stream_id] = stream
        self.is_established = True
        self._output.append(frame(frames.SETTINGS, frames.ACK, 0))

    def _on_window_update(self, stream_id: int, size: int) -> None:
        if not size:
            raise RemoteProtocolError("WINDOW_UPDATE without an increment")
        if not stream_id:
            self._window = _checked_window(self._window + size)
        elif (stream := self._find_stream(stream_id)) is not None:
            stream.window = _checked_window(stream.window + size)
            if stream.queue:
                self._ready[stream_id] = stream

    def _on_goaway(self, last_stream_id: int) -> None:
        self.is_closing = True
        if self._is_client:
            for stream_id in [
                open_id for open_id in self._streams if open_id > last_stream_id
            ]:
                self._on_reset(stream_id, ErrorCode.REFUSED_STREAM)

    def _on_reset(self, stream_id: int, code: int) -> None:
        # Resets let a client start more work than the stream limit allows
        # (CVE-2023-44487). A server cannot start any work on a client.
        if not self._is_client:
            self._resets.spend(self._now)
        if self._discard(stream_id):
            self._handler.on_reset(stream_id, code)

    def _fail_stream(self, stream_id: int, code: ErrorCode) -> None:
        """Reset a stream because of the peer's error."""
        self._write_reset(stream_id, code)
        self._on_reset(stream_id, code)

    def _find_stream(self, stream_id: int) -> _Stream | None:
        """Return the stream with this ID, or ``None`` if it has been closed."""
        stream = self._streams.get(stream_id)
        if stream is None and (stream_id > self._last_stream_id or not stream_id & 1):
            raise RemoteProtocolError("a frame refers to a stream that was not opened")
        return stream

    def _receiving_stream(self, stream_id: int) -> _Stream | None:
        """Return the stream with this ID if the peer can still send on it.

        The result is ``None`` if the stream is closed or the peer has already ended it.
        In the second case, this method also resets the stream.
        """
        stream = self._find_stream(stream_id)
        if stream is None or stream.is_receiving:
            return stream
        self._fail_stream(stream_id, ErrorCode.STREAM_CLOSED)
        return None

    def _end_receiving(self, stream_id: int, stream: _Stream) -> None:
        stream.is_receiving = False
        if not (stream.is_sending or stream.queue):
            del self._streams[stream_id]


def _without_padding(payload: bytes) -> bytes:
    if not payload or payload[0] >= len(payload):
        raise RemoteProtocolError("padding exceeds the frame")
    return payload[1 : len(payload) - payload[0]]


def _check_size(is_valid: bool) -> None:
    if not is_valid:
        raise RemoteProtocolError("invalid frame size", ErrorCode.FRAME_SIZE_ERROR)


def _checked_window(size: int) -> int:
    if size > MAX_31_BITS:
        raise RemoteProtocolError("window too large", ErrorCode.FLOW_CONTROL_ERROR)
    return size
