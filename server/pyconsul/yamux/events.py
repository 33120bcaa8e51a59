"""The events that a yamux session returns, and its settings."""

from __future__ import annotations

import msgspec

from pyconsul.yamux.frames import INITIAL_WINDOW


class YamuxSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The limits and timeouts (in seconds) of a yamux session.

    The defaults match Consul's. ``max_streams`` and ``max_replies`` exist only in
    pyconsul. They limit the memory that a peer can make this side use.
    """

    accept_backlog: int = 256
    """Maximum number of opened but unaccepted streams in each direction."""
    max_streams: int = 8192
    """Maximum number of streams opened by the peer; additional streams are reset."""
    keepalive_s: float = 30.0
    keepalive_timeout_s: float = 10.0
    keepalive_round_trips: float = 0.0
    """The number of RTTs added to ``keepalive_timeout_s``, for high-latency links."""
    open_timeout_s: float = 75.0
    """The session fails if a new stream is not acknowledged within this time."""
    close_timeout_s: float = 300.0
    """A half-closed stream is reset if the peer does not close it within this time."""
    window: int = INITIAL_WINDOW
    max_replies: int = 65536
    """The session fails if more control frames than this are waiting to be sent."""


class StreamOpened(msgspec.Struct, frozen=True, gc=False):
    """The peer opened a stream; call ``accept`` or ``reset`` for it."""

    stream: int


class StreamData(msgspec.Struct, frozen=True, gc=False):
    """Data arrived on a stream; call ``consumed`` once it is processed."""

    stream: int
    data: bytes


class StreamEnded(msgspec.Struct, frozen=True, gc=False):
    """The peer will send no more on this stream (FIN)."""

    stream: int


class StreamReset(msgspec.Struct, frozen=True, gc=False):
    """A stream was reset.

    If ``acknowledged`` is false, the peer never accepted the stream and read none of
    its data.
    """

    stream: int
    acknowledged: bool


class StreamDrained(msgspec.Struct, frozen=True, gc=False):
    """All data that was waiting for a stream's flow control window has been sent."""

    stream: int


class WentAway(msgspec.Struct, frozen=True, gc=False):
    """The peer accepts no new streams (GoAway); open streams continue."""

    code: int


class SessionFailed(msgspec.Struct, frozen=True, gc=False):
    """The session has failed; write its remaining output and close the connection."""

    reason: str


Event = (
    StreamOpened
    | StreamData
    | StreamEnded
    | StreamReset
    | StreamDrained
    | WentAway
    | SessionFailed
)
