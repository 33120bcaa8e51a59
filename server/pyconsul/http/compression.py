"""Compress responses with gzip, once for all clients that receive the same bytes.

Each block of a response is compressed on its own, and cached by its digest. Clients
therefore share the work even if they read at different speeds or have different tokens.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator
from hashlib import sha256

from pyconsul.http.routing import Request
from pyconsul_support.bounded import ENTRY_BYTES, BoundedDict
from pyconsul_support.limits import Limit

GZIP_MIN = 1400
"""Minimum body size in bytes that is compressed for clients that accept gzip."""

CACHE_BYTES = Limit(16 << 20, "http_gzip_cache_bytes")
"""Memory of the cache of compressed response blocks; the cache is emptied and fills
again.

That is enough for about 200 MB of catalog data.
"""
_BLOCK_BYTES = 128 << 10  # One block takes about a millisecond.
_CACHED_BLOCK_MIN = 8 << 10
_HEADER = b"\x1f\x8b\x08\0\0\0\0\0\x04\xff"  # RFC 1952: no name, no time
_LAST_BLOCK = b"\x03\0"  # RFC 1951: an empty block with BFINAL set
_cache = BoundedDict[bytes, bytes](CACHE_BYTES)


def accepts_gzip(request: Request) -> bool:
    """Return whether the request's ``Accept-Encoding`` header allows gzip.

    A quality value of ``q=0`` for gzip means that it is not allowed.
    """
    value = request.headers.get(b"accept-encoding")
    if value == b"gzip":  # This is what Go's HTTP client sends.
        return True
    if not value or b"gzip" not in (value := value.lower()):
        return False
    for part in value.split(b","):
        coding, _, quality = part.partition(b";")
        if coding.strip() == b"gzip":
            name, _, number = quality.strip().partition(b"=")
            return not (name == b"q" and number.strip(b"0.") == b"")
    return False


def gzip_chunks(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Compress a body in small steps. An empty piece gives an empty chunk."""
    header, checksum, size = _HEADER, 0, 0
    for piece in pieces:
        if not piece:
            yield b""
        for at in range(0, len(piece), _BLOCK_BYTES):
            block = piece[at : at + _BLOCK_BYTES]
            checksum, size = zlib.crc32(block, checksum), size + len(block)
            yield header + _shared_deflate(block)
            header = b""
    yield header + _LAST_BLOCK + struct.pack("<II", checksum, size & 0xFFFF_FFFF)


def _shared_deflate(block: bytes) -> bytes:
    if len(block) < _CACHED_BLOCK_MIN:
        return _deflate(block)
    digest = sha256(block).digest()
    packed = _cache.get(digest)
    if packed is None:
        packed = _deflate(block)
        _cache.put(digest, packed, 2 * ENTRY_BYTES + len(packed))
    return packed


def _deflate(block: bytes) -> bytes:
    """Return deflate blocks that end at a byte boundary, so that others can follow."""
    packer = zlib.compressobj(1, wbits=-zlib.MAX_WBITS)
    return packer.compress(block) + packer.flush(zlib.Z_SYNC_FLUSH)
