"""Incremental decompression of response bodies, in bounded pieces."""

from __future__ import annotations

import zlib
from collections.abc import Iterator

from ..errors import ProtocolError

_PIECE_BYTES = 256 * 1024
_GZIP_FORMAT = 16 + zlib.MAX_WBITS


class GzipDecoder:
    """Decompresses one body. Its methods raise ProtocolError if the body is invalid."""

    def __init__(self) -> None:
        self._member = zlib.decompressobj(_GZIP_FORMAT)
        self._is_empty = True

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the decompressed pieces, so that a caller can stop at its limit."""
        while data:
            self._is_empty = False
            if self._member.eof:  # RFC 1952, section 2.2 allows several members.
                self._member = zlib.decompressobj(_GZIP_FORMAT)
            try:
                piece = self._member.decompress(data, _PIECE_BYTES)
            except zlib.error as error:
                raise ProtocolError(f"malformed gzip response: {error}") from error
            member = self._member
            data = member.unused_data if member.eof else member.unconsumed_tail
            if piece:
                yield piece

    def finish(self) -> None:
        """Check that the body was not truncated."""
        if not (self._member.eof or self._is_empty):
            raise ProtocolError("malformed gzip response: unexpected EOF")


def take_decoder(headers: dict[str, str]) -> GzipDecoder | None:
    """Return a compressed response's decoder, and remove the headers it outdates."""
    if headers.get("content-encoding", "").lower() != "gzip":
        return None
    del headers["content-encoding"]
    headers.pop("content-length", None)
    return GzipDecoder()
