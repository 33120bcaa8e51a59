"""JSON objects on disk that know their own checksum.

The last member, ``"Checksum"``, is the CRC of all that stands before it. Readers
that do not know it, Consul among them, pass over it; objects without one are
taken as they are, since earlier versions wrote none.
"""

from __future__ import annotations

import re
from zlib import crc32

_SEAL = re.compile(rb',?"Checksum":"([0-9a-f]{8})"\}\s*\Z')


class ChecksumError(ValueError):
    """The object is not what was written."""


def add_checksum(text: bytes) -> bytes:
    """Return a JSON object with its checksum as the last member."""
    assert text[:1] == b"{"
    assert text[-1:] == b"}"
    body = text[:-1]
    comma = b"" if body == b"{" else b","
    return b'%s%s"Checksum":"%08x"}' % (body, comma, crc32(body))


def verify_checksum(text: bytes) -> bytes:
    """Return the text as it was read; raises ``ChecksumError`` for another one."""
    found = _SEAL.search(text)
    if found is None:
        if b'"Checksum"' in text:
            raise ChecksumError("its checksum is damaged")
        return text
    if crc32(text[: found.start()]) != int(found[1], 16):
        raise ChecksumError("its checksum is another one")
    return text
