"""The undecoded body of an RPC message, and its conversion to plain values."""

from __future__ import annotations

from typing import Any

from pyconsul.types.gomsgpack import MsgpackError, msgpack

Body = bytes | memoryview
"""The msgpack of a message's body. Only a large body is a ``memoryview``."""

MAX_ITEMS = 1 << 22  # Per array or map, because a declared length allocates memory.

# TypeError is raised for an unhashable map key, such as a list.
MALFORMED: tuple[type[Exception], ...] = (
    ValueError,
    TypeError,
    OverflowError,
    msgpack.exceptions.UnpackException,
)


def decode_value(body: Body) -> Any:
    """Decode a body to plain values; raises ``MsgpackError``."""
    try:
        return msgpack.unpackb(
            body,
            unicode_errors="surrogateescape",
            strict_map_key=False,
            max_array_len=MAX_ITEMS,
            max_map_len=MAX_ITEMS,
        )
    except MALFORMED as error:
        raise MsgpackError(f"msgpack decode error: {error}") from error
