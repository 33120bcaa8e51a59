"""Encode and decode RPC replies that have very many items, a few items at a time.

Pausing between the steps keeps the work from blocking the event loop. The wire format
is the same as for any other reply.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from pyconsul.lib.timeslice import SlicedWork, run_sliced
from pyconsul.net.rpc.framing import RpcMethod, encode_pair
from pyconsul.types.gomsgpack import msgpack, pack
from pyconsul.types.messages import Reply

LARGE_REPLY_ITEMS = 500
"""Replies with up to this many items are encoded or decoded in one step."""

CHUNK_BYTES = 1 << 20
"""Approximate size in bytes of each chunk of an encoded reply."""

_BATCH = 100  # Items encoded or decoded between time checks.


def is_large(method: RpcMethod, items: object) -> bool:
    """Return whether an RPC reply is a list of more than ``LARGE_REPLY_ITEMS`` items.

    Such a reply is encoded and decoded in steps, so that it does not block the event
    loop.
    """
    return (
        bool(method.many)
        and isinstance(items, list)
        and len(cast("list[Any]", items)) > LARGE_REPLY_ITEMS
    )


def encode_large(
    header: Mapping[str, Any], method: RpcMethod, reply: Reply, args: Any
) -> SlicedWork[list[bytes]]:
    """Encode a large reply in steps that yield to the event loop; return byte chunks.

    The concatenated chunks equal the output of ``encode_pair`` for the same reply.
    """
    items: list[Any] = reply.value
    empty = method.reply_to_plain(_with(reply, items[:0]), args)
    packer = msgpack.Packer()
    parts = [encode_pair(header, None)[:-1], packer.pack_map_header(len(empty))]
    pieces: list[bytes] = []
    size = 0
    for name, value in empty.items():
        if name != method.many:
            parts += pack(name), pack(value)
            continue
        parts += pack(name), packer.pack_array_header(len(items))
        for at in range(0, len(items), _BATCH):
            some = items[at : at + _BATCH]
            plain = method.reply_to_plain(_with(reply, some), args)[name]
            # Strip the array header: one byte below 16 items, else three bytes.
            part = pack(plain)[1 if len(some) < 16 else 3 :]
            parts.append(part)
            size += len(part)
            if size >= CHUNK_BYTES:
                pieces.append(b"".join(parts))
                parts, size = [], 0
            yield
    return [*pieces, b"".join(parts)]


def decode_large(method: RpcMethod, plain: Any, args: Any) -> SlicedWork[Reply]:
    """Decode a large RPC reply in steps that yield to the event loop.

    Raises ``ConsulError`` if the reply is malformed.
    """
    items: list[Any] = plain[method.many]
    reply = method.reply_from_plain({**plain, method.many: None}, args)
    found: list[Any] = _Items()
    for at in range(0, len(items), _BATCH):
        some = {**plain, method.many: items[at : at + _BATCH]}
        found += method.reply_from_plain(some, args).value
        # Free the items now, because freeing all at the end would also block.
        items[at : at + _BATCH] = [None] * len(some[method.many])
        yield
    reply.value = found
    return reply


class _Items(list[Any]):
    """The list of items in a large RPC reply.

    When the list is discarded, its items are freed a few at a time, so that freeing
    them does not block the event loop.
    """

    def __del__(self) -> None:
        run_sliced(_free(self[:]))


def _free(items: list[Any]) -> SlicedWork[None]:
    while items:
        del items[-_BATCH:]
        yield


def _with(reply: Reply, value: list[Any]) -> Reply:
    return Reply(
        value,
        reply.index,
        known_leader=reply.known_leader,
        last_contact_ms=reply.last_contact_ms,
        consistency=reply.consistency,
        filtered=reply.filtered,
    )
