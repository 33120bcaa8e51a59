"""Split ``state.bin`` into its header and records, without decoding the records.

Records that pyconsul does not use must be copied unchanged into later snapshots. Some
of those records cannot be decoded into Python dicts, because they contain maps whose
keys are also maps.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, cast

from pyconsul.types.gomsgpack import MsgpackError, Plain, msgpack, split_values, unpack

RECORD_LIMIT = 64 << 20
"""The maximum size of one snapshot record in bytes."""

_NIL = b"\xc0"
_TYPE_MAX = 0x7F

RawRecord = tuple[int, bytes]
"""The type byte of a snapshot record, and its encoded body."""


def split_state(chunks: Iterable[bytes]) -> tuple[Plain, int, Iterator[RawRecord]]:
    """Return the header of a ``state.bin``, the header's size, and the records.

    Both this function and the iterator raise ``MsgpackError`` for corrupt data.
    """
    values = split_values(chunks, RECORD_LIMIT)
    packed = next(values, _NIL)
    header = unpack(packed)
    if not isinstance(header, dict):
        raise MsgpackError("snapshot has no header")
    return cast(Plain, header), len(packed), _pairs(values)


def _pairs(values: Iterator[bytes]) -> Iterator[RawRecord]:
    for number in values:
        body = next(values, _NIL)
        if number[0] > _TYPE_MAX or body == _NIL:
            raise MsgpackError("snapshot record without a type or a body")
        yield number[0], body


def unpack_for_display(packed: bytes) -> Any:
    """Decode a msgpack value for display, even if a dict cannot hold its map keys.

    A map key that is itself a map or a list is replaced by its ``repr`` string.
    """
    try:
        return unpack(packed)
    except MsgpackError as error:
        try:
            return msgpack.unpackb(
                packed,
                unicode_errors="surrogateescape",
                strict_map_key=False,
                object_pairs_hook=_with_hashable_keys,
            )
        except ValueError, TypeError, msgpack.exceptions.UnpackException:
            raise error from None


def _with_hashable_keys(pairs: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    return {
        repr(cast(Any, key)) if isinstance(key, dict | list) else key: value
        for key, value in pairs
    }
