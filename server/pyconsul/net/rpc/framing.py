"""The framing of net/rpc over msgpack, shared by clients and servers.

Each request and response is two msgpack values, a header and a body, with no length
prefix. ``MessageReader`` splits a stream into such pairs without decoding the bodies,
so that a body can be a cache key or be decoded directly into its type.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

import msgspec

from pyconsul.net.rpc.codec.bodies import MALFORMED, MAX_ITEMS, Body, decode_value
from pyconsul.net.rpc.codec.methods import RpcMethod
from pyconsul.types.errors import ConsulError
from pyconsul.types.gomsgpack import MsgpackError, msgpack, reusable_packer
from pyconsul_support.limits import Limit

MIB = 1 << 20
_SMALL = 64 << 10  # Messages up to this size are copied freely.
_UNPACKER_BYTES = 44 << 10


Methods = Mapping[str, RpcMethod]


class FramingError(ConsulError):
    """The stream is not valid net/rpc, or a message exceeds the size limit."""


def known_methods() -> Methods:
    """Return the table of all RPC methods, importing it on first use."""
    from pyconsul.net.rpc.codec.methods import METHODS

    return METHODS


def new_unpacker(
    limit: int, source: object = None, array_items: int = MAX_ITEMS
) -> Any:
    """Return a streaming decoder for Go's msgpack format.

    The decoder accepts values of at most ``limit`` bytes. It reads from the file-like
    object ``source``. Without ``source``, the caller passes data to its ``feed``
    method. ``array_items`` is the maximum length of a decoded array; it does not apply
    to arrays that the caller skips.
    """
    return msgpack.Unpacker(
        source,
        raw=False,
        unicode_errors="surrogateescape",
        strict_map_key=False,
        max_buffer_size=limit,
        read_size=min(limit, 4096 if source is None else _SMALL),
        max_array_len=array_items,
        max_map_len=MAX_ITEMS,
    )


_OutOfData: type[Exception] = msgpack.OutOfData


# A header has no arrays. Decoding one would allocate memory for its declared length.
_split_pair = msgspec.msgpack.Decoder(tuple[dict[str, str | int], msgspec.Raw]).decode


class MessageReader:
    """Splits an RPC stream into messages of at most ``limit`` bytes each.

    A msgpack decoder uses 44 kB but takes only a microsecond to create. The reader
    therefore keeps a decoder only while a message is incomplete, so that thousands of
    waiting streams use little memory.

    A header of more than ``max_header`` bytes is rejected before the decoder, which
    would allocate many times its size, reads it.
    """

    __slots__ = (
        "_body_at",
        "_buffer",
        "_header",
        "_limit",
        "_max_header",
        "_offset",
        "_unpacker",
    )

    def __init__(self, limit: int, max_header: int = 0) -> None:
        self._limit = limit
        self._max_header = max_header or limit
        self._unpacker: Any = None
        self._header: dict[str, Any] | None = None
        self._buffer = bytearray()
        self._offset = 0  # The unpacker's position at the start of the buffer.
        self._body_at = 0

    @property
    def buffered(self) -> int:
        """The number of buffered bytes that are not part of a returned message yet."""
        return len(self._buffer)

    @property
    def memory_bytes(self) -> int:
        """The memory for the buffered bytes, of which the decoder can hold a copy."""
        return 2 * len(self._buffer) + _UNPACKER_BYTES if self._buffer else 0

    def feed(self, data: bytes) -> tuple[dict[str, Any], Body] | None:
        """Buffer received bytes and return the first complete ``(header, body)`` pair.

        Return ``None`` if no message is complete. Raises ``FramingError``.
        """
        if len(self._buffer) + len(data) > self._limit:
            if isinstance(self._limit, Limit):
                self._limit.reached()
            raise FramingError(f"message exceeds {self._limit} bytes")
        if self._unpacker is None:
            if len(data) <= _SMALL:
                # The data is usually one whole message, which is a two-item array.
                try:
                    header, body = _split_pair(b"\x92" + data)
                    if len(data) - len(body) <= self._max_header:
                        return header, bytes(body)
                except ValueError, RecursionError, msgspec.MsgspecError:
                    pass
            self._unpacker, self._offset = new_unpacker(self._limit, array_items=0), 0
        try:
            self._unpacker.feed(data)
        except MALFORMED as error:
            raise FramingError(f"cannot buffer the message: {error}") from error
        self._buffer += data
        return self.next()

    def next(self) -> tuple[dict[str, Any], Body] | None:
        """Return the next complete ``(header, body)`` pair, or ``None``."""
        buffer, unpacker = self._buffer, self._unpacker
        if not buffer:
            return None
        try:
            header = self._header
            if header is None:
                if len(buffer) > self._max_header:
                    self._check_header_size()
                header = unpacker.unpack()
                if header.__class__ is not dict:
                    raise FramingError("header is not a map")
                self._header = cast(dict[str, Any], header)
                self._body_at = unpacker.tell() - self._offset
            unpacker.skip()
        except _OutOfData:
            return None
        except MALFORMED as error:
            raise FramingError(f"malformed message: {error}") from error
        end = cast(int, unpacker.tell()) - self._offset
        self._header = None
        self._offset += end
        if end == len(buffer):
            self._unpacker = None
        if end <= _SMALL:
            body = bytes(buffer[self._body_at : end])
            del buffer[:end]
        else:
            body = memoryview(buffer)[self._body_at : end]
            self._buffer = buffer[end:]
        return cast(dict[str, Any], header), body

    def _check_header_size(self) -> None:
        unpacker = new_unpacker(self._max_header)
        unpacker.feed(self._buffer[: self._max_header])
        try:
            unpacker.skip()
        except _OutOfData:
            raise FramingError(f"header exceeds {self._max_header} bytes") from None


class PairReader:
    """A ``MessageReader`` that also decodes each body to plain values."""

    def __init__(self, limit: int) -> None:
        self._reader = MessageReader(limit)

    @property
    def buffered(self) -> int:
        """The number of buffered bytes that are not part of a returned message yet."""
        return self._reader.buffered

    def feed(self, data: bytes) -> tuple[dict[str, Any], Any] | None:
        """Buffer received bytes and return the first complete pair, or ``None``."""
        return _decoded(self._reader.feed(data))

    def next(self) -> tuple[dict[str, Any], Any] | None:
        """Return the next complete pair, or ``None``."""
        return _decoded(self._reader.next())


def _decoded(
    pair: tuple[dict[str, Any], Body] | None,
) -> tuple[dict[str, Any], Any] | None:
    try:
        return pair and (pair[0], decode_value(pair[1]))
    except MsgpackError as error:
        raise FramingError(f"malformed message: {error}") from error


_pack = reusable_packer()


def encode_value(value: Any) -> bytes:
    """Encode a header or a body as msgpack.

    Raises ``ConsulError`` for values that msgpack cannot represent.
    """
    try:
        return _pack(value)
    except (TypeError, ValueError, OverflowError) as error:
        raise ConsulError(f"msgpack encode error: {error}") from error


def encode_pair(header: Mapping[str, Any], body: Any) -> bytes:
    """Encode a header and a body as msgpack; raises ``ConsulError``."""
    return encode_value((header, body))[1:]  # One call, minus the array's header.


def array_header(count: int) -> bytes:
    """Return the msgpack that precedes the items of an array."""
    if count < 16:
        return bytes((0x90 | count,))
    return (
        b"\xdc" + count.to_bytes(2) if count < 1 << 16 else b"\xdd" + count.to_bytes(4)
    )
