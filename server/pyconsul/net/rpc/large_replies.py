"""Replies with very many items: written and read by turns.

A reply has its items in one member, ``RpcMethod.many``. They cross the wire as in any
other reply; only nothing else waits until all of them are encoded or decoded.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from pyconsul.lib.timeslice import SlicedWork, run_sliced
from pyconsul.net.rpc.framing import RpcMethod, encode_pair
from pyconsul.types.gomsgpack import msgpack, pack
from pyconsul.types.messages import Reply

LONG = 500
"""Items up to which a reply is written or read at once."""

PIECE = 1 << 20
"""Bytes of a reply that are handed on together."""

_BATCH = 100  # items encoded or decoded between two looks at the time


def is_long(method: RpcMethod, items: object) -> bool:
    """Tell whether a reply has too many items to be dealt with at once."""
    return (
        bool(method.many)
        and isinstance(items, list)
        and len(cast("list[Any]", items)) > LONG
    )


def encode_long(
    header: Mapping[str, Any], method: RpcMethod, reply: Reply, args: Any
) -> SlicedWork[list[bytes]]:
    """Return what ``encode_pair`` would, in pieces."""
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
            # Without the head of an array, which has three bytes from 16 items on.
            part = pack(plain)[1 if len(some) < 16 else 3 :]
            parts.append(part)
            size += len(part)
            if size >= PIECE:
                pieces.append(b"".join(parts))
                parts, size = [], 0
            yield
    return [*pieces, b"".join(parts)]


def read_long(method: RpcMethod, plain: Any, args: Any) -> SlicedWork[Reply]:
    """Return what ``reply_from_plain`` would; raises ``ConsulError``."""
    items: list[Any] = plain[method.many]
    reply = method.reply_from_plain({**plain, method.many: None}, args)
    found: list[Any] = _Items()
    for at in range(0, len(items), _BATCH):
        some = {**plain, method.many: items[at : at + _BATCH]}
        found += method.reply_from_plain(some, args).value
        # Freed now: all at once would take long, too.
        items[at : at + _BATCH] = [None] * len(some[method.many])
        yield
    reply.value = found
    return reply


class _Items(list[Any]):
    """A long list that frees what it held by turns, too."""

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
    )
