"""Encode the bodies of RPC replies.

Each record (``Row`` object) caches its msgpack encoding, so encoding a list only
concatenates cached bytes. A long list is encoded in short steps, so that it does not
block the event loop. Replies that contain the same long list share one encoding. An
example is the replies to many blocking queries with different tokens.
"""

from __future__ import annotations

from asyncio import Future
from collections.abc import Hashable, Sequence
from functools import partial
from typing import Any, cast

from msgspec.structs import replace

from pyconsul.calls.cache import Cache, CacheEntry
from pyconsul.lib.futures import then, then_shielded
from pyconsul.lib.timeslice import SlicedWork, run_sliced
from pyconsul.net.rpc.codec.methods import RpcMethod
from pyconsul.net.rpc.framing import array_header, encode_value
from pyconsul.types.messages import Cell, Reply, Row
from pyconsul_support.limits import Limit

SHORT_LIST_ITEMS = 32
"""Lists with up to this many items are encoded in one step and are not shared."""
CHUNK_BYTES = 1 << 20
"""Approximate size in bytes of each chunk of an encoded list."""
SHARED_LISTS_BYTES = Limit(32 << 20, "rpc_shared_lists_bytes")
"""Encoded lists that a server shares among equal RPC replies; the oldest list is
evicted.
"""

_MAX_SHARED_ITEMS = 50_000  # Comparing longer lists would block the event loop.
_BATCH = 32  # Items encoded between time checks.
_NIL = b"\xc0"

Chunks = list[bytes]


class _SharedList(CacheEntry):
    """A cached list of reply items and its msgpack encoding, which replies share.

    The ``chunks`` attribute holds the encoding, or a future until the encoding is
    complete.
    """

    __slots__ = ("chunks", "items")

    def __init__(
        self, key: Hashable, items: list[Any], chunks: Chunks | Future[Chunks]
    ) -> None:
        size = 0 if isinstance(chunks, Future) else sum(map(len, chunks))
        super().__init__(key, size + 8 * len(items))
        self.items = items
        self.chunks = chunks


class ReplyEncoder:
    """Encodes the replies of one server."""

    def __init__(self) -> None:
        self._lists = Cache[_SharedList](max_bytes=SHARED_LISTS_BYTES)

    def encode(
        self, method: RpcMethod, reply: Reply, args: Any
    ) -> bytes | Chunks | Future[Chunks]:
        """Return a reply's body, in chunks if it contains a long list.

        The bytes equal the msgpack of ``method.reply_to_plain(reply, args)``. Raises
        ``ConsulError`` if the reply cannot be encoded.
        """
        rows = method.rows
        value: Any = reply.value if rows is None else rows.rows_of(reply.value)
        is_list = method.many and isinstance(value, list)
        items = cast("list[Any]", value if is_list else [])
        is_short = len(items) <= (1 if method.has_large_items else SHORT_LIST_ITEMS)
        if not items or (is_short and rows is None):
            return encode_value(method.reply_to_plain(reply, args))
        nothing: Any = [] if rows is None else rows.with_rows(reply.value, [])
        plain = method.reply_to_plain(replace(reply, value=nothing), args)
        plain[method.many] = None
        # Only query metadata follows the list, so the last match is the right one.
        name = encode_value(method.many)
        head, _, tail = encode_value(plain).rpartition(name + _NIL)
        head += name + array_header(len(items))
        if is_short:
            return head + _encode_items(method, items, args) + tail
        chunks = self._encode_shared(method, items, args, reply.cells)
        return then(chunks, lambda chunks: [head, *chunks, tail])

    def _encode_shared(
        self, method: RpcMethod, items: list[Any], args: Any, cells: Sequence[Cell]
    ) -> Chunks | Future[Chunks]:
        if len(items) > _MAX_SHARED_ITEMS:
            return run_sliced(_encode_list(method, items, args))
        # Items are immutable, so the comparison decides whether an entry is valid. The
        # cells only release its memory early.
        key = id(method), len(items), id(items[0]), id(items[-1])
        shared = self._lists.entries.get(key)
        if shared is None or shared.items != items:
            items = items.copy()
            chunks = run_sliced(_encode_list(method, items, args))
            shared = _SharedList(key, items, chunks)
            self._add(shared, cells)
            if isinstance(chunks, Future):
                chunks.add_done_callback(partial(self._on_encoded, shared, cells))
        if isinstance(shared.chunks, Future):
            # One client's cancellation must not stop the work for the others.
            return then_shielded(shared.chunks, lambda chunks: chunks)
        return shared.chunks

    def _on_encoded(
        self, pending: _SharedList, cells: Sequence[Cell], done: Future[Chunks]
    ) -> None:
        is_cached = pending.cache is not None
        self._lists.drop(pending)
        if is_cached and not done.cancelled() and done.exception() is None:
            self._add(_SharedList(pending.key, pending.items, done.result()), cells)

    def _add(self, shared: _SharedList, cells: Sequence[Cell]) -> None:
        self._lists.add(shared, cells)


def _encode_list(method: RpcMethod, items: list[Any], args: Any) -> SlicedWork[Chunks]:
    chunks: Chunks = []
    parts: list[bytes] = []
    size = 0
    batch = 1 if method.has_large_items else _BATCH
    for at in range(0, len(items), batch):
        parts.append(_encode_items(method, items[at : at + batch], args))
        size += len(parts[-1])
        if size >= CHUNK_BYTES:
            chunks.append(b"".join(parts))
            parts, size = [], 0
        yield
    return [*chunks, b"".join(parts)] if parts else chunks


def _encode_items(method: RpcMethod, items: list[Any], args: Any) -> bytes:
    """Return the msgpack of each item, without an array header."""
    if method.rows is None:
        plain = method.reply_to_plain(Reply(items), args)[method.many]
        return encode_value(plain)[len(array_header(len(items))) :]
    write = method.rows.write

    def encode(record: Any) -> bytes:
        return encode_value(write(record))

    return b"".join([row.msgpack(encode) for row in cast("list[Row]", items)])
