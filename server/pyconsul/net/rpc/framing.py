"""The framing of net/rpc over msgpack, shared by clients and servers.

Each request and response is two msgpack values, a header and a body, with no length
prefix. ``PairReader`` splits a stream into such pairs and ``encode_pair`` encodes them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol, cast

from pyconsul.types.errors import ConsulError
from pyconsul.types.gomsgpack import msgpack
from pyconsul.types.messages import Reply

MIB = 1 << 20
MAX_ITEMS = 1 << 22  # Per array or map, because a declared length allocates memory.
_KEEP = MIB  # The encoder's buffer is released after a larger message.


class RpcMethod(Protocol):
    """The codec of an RPC method, implemented in ``net/rpc/codec/methods.py``."""

    @property
    def many(self) -> str:
        """The name of the reply field that holds a possibly large list, or ``""``."""
        ...

    def args_to_plain(self, args: Any, /) -> Any:
        """Convert the request arguments to plain msgpack values."""
        ...

    def args_from_plain(self, plain: Any, /) -> Any:
        """Decode the request arguments; raise ``ConsulError`` if they are malformed."""
        ...

    def reply_to_plain(self, reply: Reply, args: Any, /) -> Any:
        """Convert a reply to plain msgpack values."""
        ...

    def reply_from_plain(self, plain: Any, args: Any, /) -> Reply:
        """Decode a reply; raise ``ConsulError`` if it is malformed."""
        ...

    def absent_reply(self, error: str, /) -> Reply | None:
        """Convert a "Query not found" error message to an empty reply.

        Return ``None`` for any other error, or if this method has no empty reply.
        """
        ...


Methods = Mapping[str, RpcMethod]


class FramingError(ConsulError):
    """The stream is not valid net/rpc, or a message exceeds the size limit."""


def known_methods() -> Methods:
    """Return the table of all RPC methods, importing it on first use."""
    from pyconsul.net.rpc.codec.methods import METHODS

    return METHODS


def new_unpacker(limit: int) -> Any:
    """Return a streaming decoder for Go's msgpack format.

    The decoder accepts values of at most ``limit`` bytes.
    """
    return msgpack.Unpacker(
        raw=False,
        unicode_errors="surrogateescape",
        strict_map_key=False,
        max_buffer_size=limit,
        read_size=min(limit, 4096),
        max_array_len=MAX_ITEMS,
        max_map_len=MAX_ITEMS,
    )


_OutOfData: type[Exception] = msgpack.OutOfData
# TypeError is raised for an unhashable map key, such as a list.
MALFORMED: tuple[type[Exception], ...] = (
    ValueError,
    TypeError,
    OverflowError,
    msgpack.exceptions.UnpackException,
)


class PairReader:
    """Splits an RPC stream into (header, body) pairs of at most ``limit`` bytes each.

    A msgpack decoder uses 44 kB but takes only a microsecond to create. The reader
    therefore keeps a decoder only while a pair is incomplete, so that thousands of
    waiting streams use little memory.
    """

    __slots__ = ("_fed", "_header", "_limit", "_seen", "_unpacker")

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._unpacker: Any = None
        self._header: dict[str, Any] | None = None
        self._fed: int = 0
        self._seen: int = 0  # The offset in _fed where the last pair ended.

    @property
    def buffered(self) -> int:
        """The number of buffered bytes that are not part of a returned message yet."""
        return self._fed - self._seen

    def feed(self, data: bytes) -> tuple[dict[str, Any], Any] | None:
        """Buffer received bytes and return the first complete ``(header, body)`` pair.

        Return ``None`` if no message is complete. Raises ``FramingError``.
        """
        self._fed += len(data)
        if self._fed - self._seen > self._limit:
            raise FramingError(f"message exceeds {self._limit} bytes")
        if self._unpacker is None:
            self._unpacker = new_unpacker(self._limit)
        try:
            self._unpacker.feed(data)
        except MALFORMED as error:
            raise FramingError(f"cannot buffer the message: {error}") from error
        return self.next()

    def next(self) -> tuple[dict[str, Any], Any] | None:
        """Return the next complete ``(header, body)`` pair, or ``None``."""
        if self._fed == self._seen:
            return None
        unpack = self._unpacker.unpack
        try:
            header = self._header
            if header is None:
                header = unpack()
                if header.__class__ is not dict:
                    raise FramingError("header is not a map")
                self._header = cast(dict[str, Any], header)
            body = unpack()
        except _OutOfData:
            return None
        except MALFORMED as error:
            raise FramingError(f"malformed message: {error}") from error
        self._header = None
        end = cast(int, self._unpacker.tell())
        if end == self._fed:
            self._unpacker = None
            self._fed = self._seen = 0
        else:
            self._seen = end
        return cast(dict[str, Any], header), body


class _Encoder:
    """Holds one msgpack packer that all RPC streams share.

    Creating a packer takes longer than encoding a typical message.
    """

    __slots__ = ("pack",)

    def __init__(self) -> None:
        self.renew()

    def renew(self) -> None:
        """Replace the packer to release its grown buffer."""
        self.pack = msgpack.Packer(
            use_bin_type=False, unicode_errors="surrogateescape", buf_size=64 * 1024
        ).pack


_encoder = _Encoder()


def encode_pair(header: Mapping[str, Any], body: Any) -> bytes:
    """Encode a header and a body as msgpack.

    Raises ``ConsulError`` for values that msgpack cannot represent.
    """
    try:
        encoded = cast(bytes, _encoder.pack(header) + _encoder.pack(body))
    except (TypeError, ValueError, OverflowError) as error:
        raise ConsulError(f"msgpack encode error: {error}") from error
    if len(encoded) > _KEEP:
        _encoder.renew()
    return encoded
