"""A sans-IO session of yamux, which carries many byte streams on one connection.

The caller passes received bytes to ``Session.receive`` and calls ``Session.tick``
periodically. Both methods take the monotonic time in seconds and return events.
``Session.take_output`` returns the bytes to send.

Each stream has a flow control window in each direction. The session buffers outgoing
data that exceeds the peer's window.

A stream is opened with the SYN and ACK flags. It is removed once both sides have sent
FIN, or as soon as one side sends RST. Frames for a removed stream are discarded,
because the peer might have sent them before it saw the RST.
"""

from __future__ import annotations

from collections import deque

from pyconsul.types.errors import ConsulError
from pyconsul.yamux.events import (
    Event,
    SessionFailed,
    StreamData,
    StreamDrained,
    StreamEnded,
    StreamOpened,
    StreamReset,
    WentAway,
    YamuxSettings,
)
from pyconsul.yamux.frames import (
    ACK,
    DATA,
    FIN,
    GO_AWAY,
    GO_AWAY_NORMAL,
    GO_AWAY_PROTOCOL_ERROR,
    HEADER,
    HEADER_SIZE,
    INITIAL_WINDOW,
    MAX_STREAM_ID,
    MAX_WINDOW,
    PING,
    RST,
    SYN,
    WINDOW_UPDATE,
    frame,
)


class YamuxError(ConsulError):
    """A stream cannot be opened.

    Either too many streams are unacknowledged, or the session allows no new streams.
    """


class _Stream:
    """The flow control windows and half-close state of one stream."""

    __slots__ = (
        "acknowledged",
        "ended",
        "ending",
        "owed",
        "pending",
        "receive_window",
        "remote_ended",
        "send_window",
    )

    def __init__(self, window: int) -> None:
        self.send_window = INITIAL_WINDOW
        self.receive_window = window
        self.owed = 0  # Consumed bytes not yet returned to the peer's window.
        self.pending: deque[memoryview] | None = None
        self.acknowledged = False
        self.ending = False  # finish() was called
        self.ended = False  # our FIN is sent
        self.remote_ended = False


class Session:
    """One side of a yamux connection; ``client`` is true on the side that dialed."""

    def __init__(
        self, *, client: bool, now: float, settings: YamuxSettings | None = None
    ) -> None:
        self.settings = settings or YamuxSettings()
        self.failed = ""
        """The reason that the session failed, or "" while it is working."""
        self._client = client
        self._next_id = 1 if client else 2
        self._streams: dict[int, _Stream] = {}
        # The time at which each stream started waiting, by ID, oldest first.
        self._unacknowledged: dict[int, float] = {}
        self._half_closed: dict[int, float] = {}
        self._unaccepted: set[int] = set()
        self._incoming = 0
        self._now = now
        self._local_away = False
        self._remote_away = False
        self._ping_value = 0
        self._ping_sent: float | None = None
        self.round_trip_s = 0.0
        """The RTT of the last ping, or 0 before the first."""
        self._last_ping = now
        self._last_received = now
        self._out: list[bytes | memoryview] = []
        self._replies = 0
        # Parser state: a partial header, or the remainder of a frame body.
        self._head = b""
        self._body_stream = 0
        self._body_left = 0
        self._body_flags = 0

    # Opening streams and writing.

    @property
    def can_open(self) -> bool:
        """Whether ``open`` would succeed now."""
        return (
            len(self._unacknowledged) < self.settings.accept_backlog
            and not self._remote_away
            and not self._local_away
            and not self.failed
            and self._next_id <= MAX_STREAM_ID
        )

    @property
    def went_away(self) -> bool:
        """Whether a GoAway from either side or a session failure blocks new streams."""
        return self._remote_away or self._local_away or bool(self.failed)

    @property
    def stream_count(self) -> int:
        """The number of open streams, opened by either side."""
        return len(self._streams)

    def open(self, now: float) -> int:
        """Open a stream and return its ID.

        Raises ``YamuxError`` if too many streams are unacknowledged or the session
        allows no new streams.
        """
        if not self.can_open:
            raise YamuxError(self.failed or "streams exhausted")
        ident = self._next_id
        self._next_id += 2
        self._streams[ident] = _Stream(self.settings.window)
        self._unacknowledged[ident] = now
        # The initial window is implicit, so grant only the excess.
        extra = self.settings.window - INITIAL_WINDOW
        self._out.append(frame(WINDOW_UPDATE, SYN, ident, extra))
        return ident

    def accept(self, ident: int) -> None:
        """Accept a stream the peer opened."""
        stream = self._streams.get(ident)
        if stream is None or ident not in self._unaccepted:
            return
        self._unaccepted.discard(ident)
        stream.acknowledged = True
        extra = self.settings.window - INITIAL_WINDOW
        self._out.append(frame(WINDOW_UPDATE, ACK, ident, extra))

    def send(self, ident: int, data: bytes) -> None:
        """Send data on a stream, buffering any part that exceeds the peer's window.

        Data for a removed or finished stream is dropped.
        """
        stream = self._streams.get(ident)
        if stream is None or stream.ending or not data:
            return
        size = len(data)
        if stream.pending is None and size <= stream.send_window:
            stream.send_window -= size
            self._out.append(HEADER.pack(0, DATA, 0, ident, size))
            self._out.append(data)
            return
        if stream.pending is None:
            stream.pending = deque()
        stream.pending.append(memoryview(data))
        self._push(ident, stream)

    def pending(self, ident: int) -> bool:
        """Return whether a stream has unsent data that waits for a window update."""
        stream = self._streams.get(ident)
        return stream is not None and stream.pending is not None

    def finish(self, ident: int) -> None:
        """Half-close a stream (FIN) once its buffered data is sent."""
        stream = self._streams.get(ident)
        if stream is None or stream.ending:
            return
        stream.ending = True
        if stream.pending is None:
            self._send_fin(ident, stream)

    def reset(self, ident: int) -> None:
        """Abort a stream immediately on both sides (RST)."""
        if ident in self._streams:
            self._forget(ident)
            self._out.append(frame(WINDOW_UPDATE, RST, ident, 0))

    def consumed(self, ident: int, size: int) -> None:
        """Record that the application has processed ``size`` bytes received on a
        stream.

        Once half of the flow control window has been processed, a window update is
        queued so that the peer can send more data.
        """
        stream = self._streams.get(ident)
        if stream is None:
            return
        stream.owed += size
        # Wait for half a window to avoid sending one update per message.
        if stream.owed * 2 >= self.settings.window and not stream.remote_ended:
            stream.receive_window += stream.owed
            self._out.append(frame(WINDOW_UPDATE, 0, ident, stream.owed))
            stream.owed = 0

    def go_away(self, code: int = GO_AWAY_NORMAL) -> None:
        """Tell the peer to open no more streams."""
        if not self._local_away:
            self._local_away = True
            self._out.append(frame(GO_AWAY, 0, 0, code))

    def confirm_go_away(self, now: float) -> None:
        """Send GoAway and then a ping, unless GoAway has already been sent."""
        if not self._local_away:
            self.go_away()
            self._ping_sent = None  # The reply to an earlier ping would prove nothing.
            self.ping(now)

    @property
    def is_ping_pending(self) -> bool:
        """Whether the peer has not replied to the latest ping yet."""
        return self._ping_sent is not None

    def take_output(self) -> bytes:
        """Remove and return the bytes to write to the connection."""
        if not self._out:
            return b""
        data = b"".join(self._out)
        self._out.clear()
        self._replies = 0
        return data

    # Time.

    def tick(self, now: float) -> list[Event]:
        """Send keepalives and check timeouts; call this about once a second."""
        self._now = now
        events: list[Event] = []
        if self.failed:
            return events
        settings = self.settings
        if self._ping_sent is not None:
            more_s = settings.keepalive_round_trips * self.round_trip_s
            if self.ping_silence_s(now) >= settings.keepalive_timeout_s + more_s:
                self._fail("keepalive timeout", events)
                return events
        elif now - self._last_ping >= settings.keepalive_s:
            self.ping(now)
        for ident, since in self._unacknowledged.items():
            if now - since >= settings.open_timeout_s:
                self._fail(f"stream {ident} was not acknowledged", events)
                return events
            break
        expired: list[int] = []
        for ident, since in self._half_closed.items():
            if now - since < settings.close_timeout_s:
                break
            expired.append(ident)
        for ident in expired:
            acknowledged = self._streams[ident].acknowledged
            self.reset(ident)
            events.append(StreamReset(ident, acknowledged))
        return events

    def ping(self, now: float) -> None:
        """Send a ping, unless one is already outstanding.

        ``tick`` also calls this periodically as a keepalive.
        """
        if self._ping_sent is not None:
            return
        self._ping_value = (self._ping_value + 1) & 0xFFFFFFFF
        self._ping_sent = self._last_ping = now
        self._out.append(frame(PING, SYN, 0, self._ping_value))

    @property
    def last_received_at(self) -> float:
        """The time at which bytes were last received from the peer."""
        return self._last_received

    def ping_silence_s(self, now: float) -> float:
        """Return how many seconds the peer has been silent while a ping is unanswered.

        The time is measured from the ping or from the last received byte, whichever is
        later. Return 0 if no ping is unanswered.
        """
        if self._ping_sent is None:
            return 0.0
        # A long transfer can delay the reply, so any received byte counts.
        return now - max(self._ping_sent, self._last_received)

    # Reading.

    def receive(self, data: bytes, now: float) -> list[Event]:
        """Process received bytes and return the resulting events in order."""
        self._now = self._last_received = now
        events: list[Event] = []
        if self.failed:
            return events
        if self._head:
            data = self._head + data
            self._head = b""
        position, size = 0, len(data)
        while position < size:
            if self._body_left:
                part = data[position : position + self._body_left]
                position += len(part)
                self._body_left -= len(part)
                self._on_body(part, events)
                continue
            if size - position < HEADER_SIZE:
                self._head = data[position:]
                break
            version, kind, flags, ident, length = HEADER.unpack_from(data, position)
            position += HEADER_SIZE
            stream = None if version or kind or flags else self._streams.get(ident)
            if (
                stream is not None
                and 0 < length <= stream.receive_window
                and position + length <= size
                and not stream.remote_ended
            ):
                # Nearly every frame is a complete data frame without flags.
                stream.receive_window -= length
                events.append(StreamData(ident, data[position : position + length]))
                position += length
            elif version != 0 or kind > GO_AWAY:
                self._fail("invalid frame", events)
            elif kind <= WINDOW_UPDATE:
                self._on_stream_frame(kind, flags, ident, length, events)
            elif kind == PING:
                self._on_ping(flags, length, events)
            else:
                self._remote_away = True
                events.append(WentAway(length))
            if self.failed:
                break
        return events

    def _on_stream_frame(
        self, kind: int, flags: int, ident: int, length: int, events: list[Event]
    ) -> None:
        if flags & SYN and not self._on_syn(ident, events):
            return
        stream = self._streams.get(ident)
        if flags & ~SYN and stream is not None:
            if flags & ACK:
                stream.acknowledged = True
                self._unacknowledged.pop(ident, None)
            if flags & RST:
                self._forget(ident)
                events.append(StreamReset(ident, stream.acknowledged))
                stream = None
        if kind == DATA and length:
            if length > self.settings.window or (
                stream is not None and length > stream.receive_window
            ):
                self._fail("receive window exceeded", events)
                return
            self._body_stream = ident
            self._body_left = length
            self._body_flags = flags & FIN
            if stream is not None:
                stream.receive_window -= length
            return
        if stream is None:
            return
        if kind == WINDOW_UPDATE and length:
            stream.send_window += length
            if stream.send_window > MAX_WINDOW:
                self._fail("send window overflow", events)
                return
            if stream.pending is not None and self._push(ident, stream):
                events.append(StreamDrained(ident))
        if flags & FIN:
            self._on_fin(ident, stream, events)

    def _on_syn(self, ident: int, events: list[Event]) -> bool:
        """Handle the peer's request (SYN) to open the stream with the ID ``ident``.

        Resulting events are appended to ``events``. Return ``False`` if the request
        made the session fail, for example because the ID is already in use.
        """
        ours = ident % 2 == (1 if self._client else 0)
        if ours or ident == 0 or ident in self._streams:
            self._fail("duplicate stream initiated", events)
            return False
        settings = self.settings
        if (
            self._local_away
            or len(self._unaccepted) >= settings.accept_backlog
            or self._incoming >= settings.max_streams
        ):
            self._reply(frame(WINDOW_UPDATE, RST, ident, 0), events)
            return not self.failed
        self._streams[ident] = _Stream(settings.window)
        self._unaccepted.add(ident)
        self._incoming += 1
        events.append(StreamOpened(ident))
        return True

    def _on_body(self, part: bytes, events: list[Event]) -> None:
        ident = self._body_stream
        stream = self._streams.get(ident)
        if stream is None or stream.remote_ended:
            return
        events.append(StreamData(ident, part))
        if not self._body_left and self._body_flags:
            self._on_fin(ident, stream, events)

    def _on_fin(self, ident: int, stream: _Stream, events: list[Event]) -> None:
        if stream.remote_ended:
            return
        stream.remote_ended = True
        events.append(StreamEnded(ident))
        if stream.ended:
            self._forget(ident)

    def _on_ping(self, flags: int, value: int, events: list[Event]) -> None:
        if flags & SYN:
            self._reply(frame(PING, ACK, 0, value), events)
        elif flags & ACK and value == self._ping_value and self._ping_sent is not None:
            self.round_trip_s = self._now - self._ping_sent
            self._ping_sent = None

    # Internals.

    def _reply(self, data: bytes, events: list[Event]) -> None:
        self._replies += 1
        if self._replies > self.settings.max_replies:
            self._fail("the peer is not reading", events)
        else:
            self._out.append(data)

    def _push(self, ident: int, stream: _Stream) -> bool:
        """Send as much buffered data as the send window allows.

        Return whether all of it was sent.
        """
        pending = stream.pending
        while pending and stream.send_window:
            first = pending[0]
            size = min(len(first), stream.send_window)
            if size == len(first):
                pending.popleft()
            else:
                pending[0] = first[size:]
            stream.send_window -= size
            self._out.append(HEADER.pack(0, DATA, 0, ident, size))
            self._out.append(first[:size])
        if pending:
            return False
        stream.pending = None
        if stream.ending and not stream.ended:
            self._send_fin(ident, stream)
        return True

    def _send_fin(self, ident: int, stream: _Stream) -> None:
        self._out.append(frame(WINDOW_UPDATE, FIN, ident, 0))
        stream.ended = True
        if stream.remote_ended:
            self._forget(ident)
        else:
            self._half_closed[ident] = self._now

    def _forget(self, ident: int) -> None:
        del self._streams[ident]
        self._unacknowledged.pop(ident, None)
        self._half_closed.pop(ident, None)
        self._unaccepted.discard(ident)
        if ident % 2 == (0 if self._client else 1):
            self._incoming -= 1

    def _fail(self, reason: str, events: list[Event]) -> None:
        self.failed = reason
        self._body_left = 0
        if reason != "keepalive timeout":
            self.go_away(GO_AWAY_PROTOCOL_ERROR)
        events.append(SessionFailed(reason))
