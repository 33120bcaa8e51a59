"""A sans-IO implementation of yamux, which multiplexes streams on one connection."""

from __future__ import annotations

from pyconsul.yamux.core import Session, YamuxError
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

__all__ = [
    "Event",
    "Session",
    "SessionFailed",
    "StreamData",
    "StreamDrained",
    "StreamEnded",
    "StreamOpened",
    "StreamReset",
    "WentAway",
    "YamuxError",
    "YamuxSettings",
]
