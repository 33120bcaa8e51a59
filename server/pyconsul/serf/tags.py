"""Serf tags as memberlist node metadata: the byte 255 followed by a msgpack map."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, cast

from pyconsul.lib.shared_strings import shared
from pyconsul.serf.codec import check_size
from pyconsul.serf.settings import META_BYTES_MAX
from pyconsul.types import gomsgpack
from pyconsul.types.errors import TooLargeError

MAGIC: Final = 255


def pack_tags(tags: Mapping[str, str]) -> bytes:
    """Encode tags as node metadata of any size."""
    return bytes((MAGIC,)) + gomsgpack.pack(dict(sorted(tags.items())))


def encode_tags(tags: Mapping[str, str]) -> bytes:
    """Encode tags as node metadata; raise ``TooLargeError`` above 512 bytes."""
    meta = pack_tags(tags)
    if len(meta) > META_BYTES_MAX:
        raise TooLargeError(
            f"Encoded length of tags exceeds limit of {META_BYTES_MAX} bytes: "
            f"there are {len(meta)}"
        )
    return meta


def decode_tags(meta: bytes) -> Mapping[str, str]:
    """Decode memberlist node metadata into a map of Serf tags.

    Metadata that does not start with the byte 255 is returned whole as the ``role``
    tag. Malformed metadata yields no tags. Equal keys and values reuse one string
    object across members, which saves 1 kB per member.
    """
    if not meta or meta[0] != MAGIC:
        return {"role": meta.decode("utf-8", "surrogateescape")}
    try:
        check_size(meta)
        plain: Any = gomsgpack.unpack(meta[1:])
    except gomsgpack.MsgpackError:
        return {}
    if not isinstance(plain, dict):
        return {}
    return {
        shared(key): shared(value)
        for key, value in cast(dict[Any, Any], plain).items()
        if isinstance(key, str) and isinstance(value, str)
    }
