"""The constants and binary layouts of HTTP/2 frames (RFC 9113, sections 4 and 6)."""

from __future__ import annotations

from struct import Struct

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

# Frame types. These are plain integers because enum members are slow to look up.
DATA = 0
HEADERS = 1
PRIORITY = 2
RST_STREAM = 3
SETTINGS = 4
PUSH_PROMISE = 5
PING = 6
GOAWAY = 7
WINDOW_UPDATE = 8
CONTINUATION = 9

# Flags
END_STREAM = 0x01
ACK = 0x01
END_HEADERS = 0x04
PADDED = 0x08
HAS_PRIORITY = 0x20

# Settings
HEADER_TABLE_SIZE = 1
ENABLE_PUSH = 2
MAX_CONCURRENT_STREAMS = 3
INITIAL_WINDOW_SIZE = 4
MAX_FRAME_SIZE = 5
MAX_HEADER_LIST_SIZE = 6
OPTIONAL_CONNECTION = 0xF0C5
"""pyconsul's own setting, which other servers ignore (RFC 9113, section 6.5.2)."""

DEFAULT_WINDOW = 65_535
MAX_31_BITS = (1 << 31) - 1
"""The largest stream ID and the largest flow-control window."""
PAYLOAD_BYTES = 1 << 14
"""The largest payload that every peer accepts, and the largest that we accept."""

HEAD = Struct(">IBI")
"""A frame header: ``length << 8 | type``, the flags and the stream ID."""
HEAD_BYTES = HEAD.size
SETTING = Struct(">HI")


def frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    """Return a complete frame."""
    return HEAD.pack(len(payload) << 8 | kind, flags, stream_id) + payload
