"""The yamux frame format: the 12-byte header and its constants.

The header holds the version, type, flags, stream ID and length, big-endian. Only data
frames have a body.
"""

from __future__ import annotations

import struct

HEADER = struct.Struct(">BBHII")
HEADER_SIZE = HEADER.size

DATA = 0
WINDOW_UPDATE = 1
PING = 2
GO_AWAY = 3

SYN = 1
ACK = 2
FIN = 4
RST = 8

GO_AWAY_NORMAL = 0
GO_AWAY_PROTOCOL_ERROR = 1
GO_AWAY_INTERNAL_ERROR = 2

INITIAL_WINDOW = 256 * 1024
"""The bytes that a side can send on a new stream before a window update."""

MAX_WINDOW = (1 << 32) - 1
MAX_STREAM_ID = (1 << 32) - 1


def frame(kind: int, flags: int, stream: int, length: int) -> bytes:
    """Return the encoded 12-byte header of a yamux frame of the type ``kind``.

    ``length`` is the body size in a data frame, the window increment in a window
    update, an opaque value in a ping, and the error code in a GoAway.
    """
    return HEADER.pack(0, kind, flags, stream, length)
