"""Serf tags as memberlist node metadata: the byte 255 followed by a msgpack map."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final, cast

from pyconsul.serf.settings import META_BYTES_MAX
from pyconsul.types import gomsgpack
from pyconsul.types.errors import TooLargeError

MAGIC: Final = 255


def encode_tags(tags: Mapping[str, str]) -> bytes:
    """Encode tags as node metadata; raise ``TooLargeError`` above 512 bytes."""
    meta = bytes((MAGIC,)) + gomsgpack.pack(dict(sorted(tags.items())))
    if len(meta) > META_BYTES_MAX:
        raise TooLargeError(
            f"Encoded length of tags exceeds limit of {META_BYTES_MAX} bytes: "
            f"there are {len(meta)}"
        )
    return meta


def decode_tags(meta: bytes) -> Mapping[str, str]:
    """Decode memberlist node metadata into a map of Serf tags.

    Metadata that does not start with the byte 255 is returned whole as the ``role``
    tag. Malformed metadata yields no tags. To save memory, equal keys and values reuse
    one string object across members.
    """
    if not meta or meta[0] != MAGIC:
        return {"role": meta.decode("utf-8", "surrogateescape")}
    try:
        plain: Any = gomsgpack.unpack(meta[1:])
    except (gomsgpack.MsgpackError, RecursionError):
        return {}
    if not isinstance(plain, dict):
        return {}
    return {
        _shared(key): _shared(value)
        for key, value in cast(dict[Any, Any], plain).items()
        if isinstance(key, str) and isinstance(value, str)
    }


@lru_cache(maxsize=256)
def _shared(text: str) -> str:
    """Return a cached string that equals ``text``, so that members share tag strings.

    This saves 1 kB per member. ``sys.intern`` is not used, because Python 3.12 never
    frees interned strings.
    """
    return text
